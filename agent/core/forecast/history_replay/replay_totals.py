"""Collects what a replay of recorded pods reports (see ``replay``): launches, evictions, prices and waiting times."""

from collections.abc import Iterator, Mapping
from datetime import datetime

from agent.core.forecast.history_replay.replay_records import PodArrival, PodLifetime
from agent.core.forecast.history_replay.replayed_node import ReplayedNode
from agent.model.names import PodKey


class ReplayTotals:
    """What has happened so far. ``cluster_changes`` writes it."""

    def __init__(self, lifetimes: Mapping[PodKey, PodLifetime], began: datetime) -> None:
        self._lifetimes = lifetimes
        self._began = began
        self._arrivals: list[PodArrival] = []
        self.started_pods: set[PodKey] = set()
        """The pods that have had a node at some time."""
        self.launch_count = 0
        self.eviction_count = 0
        self.price_changes: list[tuple[datetime, int]] = [(began, 0)]

    def record_price(self, now: datetime, price: int) -> None:
        """Add the total price of the nodes to ``price_changes``, if it has changed."""
        _, last_price = self.price_changes[-1]
        if price != last_price:
            self.price_changes.append((now, price))

    def record_first_start(self, key: PodKey, node: ReplayedNode, starts_at: datetime) -> None:
        """Record that the pod has got a node and, if it was created during the replay, how long it has waited."""
        self.started_pods.add(key)
        lifetime = self._lifetimes[key]
        if lifetime.created_at >= self._began:
            waited_seconds = (starts_at - lifetime.created_at).total_seconds()
            pool = node.pool.name if node.pool else ""  # a node that Joinery did not launch has no pool
            self._arrivals.append(PodArrival(lifetime, waited_seconds, pool))

    def arrivals(self, ended: datetime) -> Iterator[PodArrival]:
        """Yield the wait of each pod that was created during the replay. ``pool`` is None if it never got a node."""
        yield from self._arrivals
        for key, lifetime in self._lifetimes.items():
            if key not in self.started_pods and self._began <= lifetime.created_at < ended:
                waited_until = min(lifetime.ended_at or ended, ended)
                yield PodArrival(lifetime, (waited_until - lifetime.created_at).total_seconds(), pool=None)
