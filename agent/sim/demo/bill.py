"""The cost of the instances that the demo launches, billed per second at the list price, for at least a minute."""

from collections.abc import Container
from typing import Final

import msgspec

from agent.sim.aws.prices import price
from agent.sim.aws.subprocess_client import REGION, ListedInstance

NANO: Final = 10**9
LEAST_SECONDS: Final = 60
"""EC2 bills Linux instances by the second, with this minimum."""
HOURS_PER_MONTH: Final = 730


class BilledInstance(msgspec.Struct):
    """One instance on the bill, with the monotonic times at which it was first seen alive and seen ended."""

    instance: ListedInstance
    began: float
    ended: float | None = None

    def seconds(self, now: float) -> float:
        """Return how many seconds the instance ran, or has run until ``now``."""
        return (now if self.ended is None else self.ended) - self.began

    @property
    def hourly_nano(self) -> int:
        """The instance's price in nano-dollars per hour."""
        return price(REGION, self.instance.type, self.instance.zone, self.instance.capacity_type)

    def nano(self, now: float) -> int:
        """Return the instance's cost so far, in nano-dollars."""
        return round(self.hourly_nano * max(LEAST_SECONDS, self.seconds(now)) / 3600)


class Bill:
    """The running cost of the launched instances, updated by polling EC2."""

    def __init__(self) -> None:
        self.entries: dict[str, BilledInstance] = {}

    def update(self, bought: list[ListedInstance], now: float) -> list[BilledInstance]:
        """Update the bill from a list of instances, and return the entries that have ended since the last call.

        ``now`` is a monotonic time in seconds.
        """
        ended = []
        for instance in bought:
            if instance.alive and instance.id not in self.entries:
                self.entries[instance.id] = BilledInstance(instance, now)
            entry = self.entries.get(instance.id)
            if entry is not None and not instance.alive and entry.ended is None:
                entry.ended = now
                ended.append(entry)
        return ended

    def nano(self, now: float) -> int:
        """Return the total cost so far, in nano-dollars."""
        return sum(e.nano(now) for e in self.entries.values())

    def hourly_nano(self, instances: Container[str]) -> int:
        """Return the combined price of the instances with these IDs, ended or not, in nano-dollars per hour."""
        return sum(entry.hourly_nano for instance, entry in self.entries.items() if instance in instances)


def dollars(nano: int, digits: int = 4) -> str:
    """Format nano-dollars as dollars, such as ``$0.0520``."""
    return f"${nano / NANO:,.{digits}f}"
