"""What a replay of recorded pods reads and returns (see ``replay``)."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from itertools import pairwise
from statistics import median

import msgspec

from agent.core.forecast.history_replay.start_times import NOT_MEASURED, StartTimes
from agent.model.kubernetes import Pod
from agent.model.pod_wait_times import PodWaitStats


class PodLifetime(msgspec.Struct, frozen=True):
    """The recorded lifetime of one pod."""

    pod: Pod
    """The pod's requests and constraints. Its name is not recorded."""
    created_at: datetime
    """When it was created."""
    scheduled_at: datetime | None = None
    """When it got its node, or None if it never did."""
    ended_at: datetime | None = None
    """When it ended, or None if it still existed at the end of the record."""


class PodArrival(msgspec.Struct, frozen=True):
    """What happened to a pod that was created during the replayed period."""

    lifetime: PodLifetime
    waited_seconds: float
    """How long it waited for a node."""
    pool: str | None
    """The pool of its first node: "" for a fixed node, and None if it never got a node."""


class ReplayResult(msgspec.Struct, frozen=True):
    """The result of a replay."""

    began: datetime
    ended: datetime
    daily_costs: tuple[tuple[datetime, int], ...]
    """The start of each day in UTC, with what Joinery's nodes cost on that day, in nano-dollars."""
    launch_count: int
    """The number of nodes that were launched."""
    eviction_count: int
    """The number of times that a pod was evicted."""
    arrivals: tuple[PodArrival, ...]
    pending_count: int
    """The number of pods still without a node at the end."""
    price_changes: tuple[tuple[datetime, int], ...]
    """Each change of the total price: its time, and the new price in nano-dollars per hour."""
    start_times: StartTimes = NOT_MEASURED
    """How long new nodes took to become ready."""

    @property
    def nano_usd(self) -> int:
        """The total cost of all days, in nano-dollars."""
        return sum(cost for _, cost in self.daily_costs)

    @property
    def waits(self) -> tuple[float, ...]:
        """The seconds that each new pod waited. Pods that never got a node are left out."""
        return tuple(arrival.waited_seconds for arrival in self.arrivals if arrival.pool is not None)

    @property
    def wait_stats(self) -> PodWaitStats:
        """Statistics of the waits of all new pods, including those that never got a node."""
        return PodWaitStats.of([arrival.waited_seconds for arrival in self.arrivals])

    @property
    def median_wait(self) -> float:
        """The median of ``waits`` in seconds, or 0 if there are none."""
        return median(self.waits) if self.waits else 0.0


def cost_by_day(price_changes: Sequence[tuple[datetime, int]], ended: datetime) -> Iterator[tuple[datetime, int]]:
    """Yield each UTC day with its cost in nano-dollars, given the times at which the hourly price changed."""
    costs: dict[datetime, float] = {}
    for (valid_from, price), (valid_until, _) in pairwise([*price_changes, (ended, 0)]):
        # A price may be valid for several days, so split its period at each midnight.
        start = valid_from
        while start < valid_until:
            day = start.replace(hour=0, minute=0, second=0, microsecond=0)
            end = min(valid_until, day + timedelta(days=1))
            hours = (end - start) / timedelta(hours=1)
            costs[day] = costs.get(day, 0.0) + price * hours
            start = end
    return ((day, round(cost)) for day, cost in costs.items())
