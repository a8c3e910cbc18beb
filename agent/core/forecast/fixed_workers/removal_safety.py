"""Decides whether a given set of fixed workers can be removed together, whatever that costs.

A fixed worker is a node that Joinery did not launch. ``removable_workers`` asks this for many sets. Each answer needs
a full decision of the daemon (``pod_destinations``), so ``Forecaster`` caches those. ``SafetyCheck`` adds what that
decision does not consider. Messages have no capital letter or period, because reports embed them in sentences.
"""

from collections.abc import Callable, Collection
from typing import Final

import msgspec

from agent.core.forecast.fixed_workers.cpu_check import describe_cpu_shortage
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.keep_reasons import KeepCause, KeepReason
from agent.core.forecast.fixed_workers.memory_check import why_short_of_memory
from agent.core.forecast.fixed_workers.nodes_for_replicas import launches_for_replicas
from agent.core.forecast.fixed_workers.placement_simulation import FreeCapacity, Simulation
from agent.core.forecast.fixed_workers.pod_destinations import PodDestinations, predict_destinations
from agent.core.forecast.fixed_workers.replacement_blockers import load_balancer_blockers
from agent.core.forecast.fixed_workers.spread_check import why_spread_is_lost
from agent.core.forecast.scaled_to_zero_workloads import warn_of_stranded_workloads
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot

_ONLY_TEMPORARY_NODES: Final = KeepReason(
    KeepCause.UNKNOWN,
    (
        "pods fit only on nodes that Joinery may have launched for a temporary load peak; run this command again at "
        "a quiet hour, or in a day"
    ),
)


class RemovalForecast(PodDestinations, frozen=True):
    """Where the pods would run, and what else depends only on the snapshot and the removed nodes."""

    load_balancer_blockers: dict[str, str]
    """A message for each node whose pods might be rescheduled to where their load balancer does not reach them."""
    replica_launches: tuple[Launch, ...]
    """The nodes that Joinery would launch afterwards to separate replicas."""

    @property
    def all_launches(self) -> tuple[Launch, ...]:
        return (*self.launches, *self.replica_launches)


ForecastCache = list[tuple[Snapshot, dict[frozenset[str], RemovalForecast]]]
"""A cache that searches share. For each snapshot, it has the forecasts by the set of removed nodes.

Searches with different ``FixedWorkerFacts`` share entries, so a forecast must depend on nothing but the snapshot.
"""


class Forecaster:
    """Predicts where the pods of removed nodes would run. This is the expensive step, so its results are cached."""

    def __init__(self, snapshot: Snapshot, cache: ForecastCache, on_progress: Callable[[], None]) -> None:
        self.snapshot = snapshot
        self.cluster = ClusterState.of(with_used_memory(snapshot))
        self._on_progress = on_progress
        self._forecasts = _find_or_add_entry(cache, snapshot)

    def forecast(self, nodes: frozenset[str]) -> RemovalForecast:
        """Return the forecast for removing these nodes together."""
        if nodes not in self._forecasts:
            self._on_progress()
            destinations = predict_destinations(self.cluster, nodes)
            self._forecasts[nodes] = RemovalForecast(
                **msgspec.structs.asdict(destinations),
                load_balancer_blockers=load_balancer_blockers(self.cluster, nodes),
                replica_launches=launches_for_replicas(self.cluster, nodes, destinations),
            )
        return self._forecasts[nodes]


def _find_or_add_entry(cache: ForecastCache, snapshot: Snapshot) -> dict[frozenset[str], RemovalForecast]:
    for cached_snapshot, forecasts in cache:
        if cached_snapshot == snapshot:
            return forecasts
    nothing_moves = RemovalForecast(
        ready_targets={},
        awaited_targets={},
        unschedulable=(),
        missing_information="",
        placements=(),
        launches=(),
        load_balancer_blockers={},
        replica_launches=(),
    )
    new_forecasts: dict[frozenset[str], RemovalForecast] = {frozenset(): nothing_moves}
    cache.append((snapshot, new_forecasts))
    return new_forecasts


class SafetyCheck:
    """Decides whether a set of fixed nodes can be removed together, whatever that costs."""

    def __init__(
        self, forecaster: Forecaster, facts: FixedWorkerFacts, snapshot_with_temporary_nodes: Snapshot
    ) -> None:
        """The forecaster's snapshot lacks the nodes launched for a burst. The other only serves to explain a "no"."""
        self._forecaster = forecaster
        self._cluster = forecaster.cluster
        self._facts = facts
        self._snapshot_with_temporary_nodes = snapshot_with_temporary_nodes
        self._free_capacity = FreeCapacity(forecaster.snapshot, facts.measured)

    def why_not_removable(self, nodes: frozenset[str]) -> KeepReason | None:
        """Return why these nodes cannot be removed together, or None if they can."""
        if message := next(warn_of_stranded_workloads(self._cluster, nodes, self._facts.idle_workloads), ""):
            return KeepReason(KeepCause.NEEDED_BY_IDLE_WORKLOAD, message)
        forecast = self._forecaster.forecast(nodes)
        if forecast.missing_information:
            return KeepReason(KeepCause.UNKNOWN, forecast.missing_information)
        if forecast.load_balancer_blockers:
            return KeepReason(KeepCause.PODS, next(iter(forecast.load_balancer_blockers.values())))
        if forecast.unschedulable:
            return self._why_unschedulable(nodes, forecast)
        if message := why_unsafe(self._free_capacity, nodes, forecast):
            return KeepReason(KeepCause.MEMORY_OR_SPREAD, message)
        message = describe_cpu_shortage(self._cluster, nodes, forecast, self._facts.measured)
        return KeepReason(KeepCause.CPU, message) if message else None

    def _why_unschedulable(self, nodes: frozenset[str], forecast: RemovalForecast) -> KeepReason:
        """Return the reason for keeping nodes, some of whose pods the forecast could not schedule."""
        if not self._cluster.snapshot.pools:
            return KeepReason(KeepCause.PODS, "pods would fit on no remaining node, and there is no NodePool")
        if self._fits_with_temporary_nodes(nodes):
            return _ONLY_TEMPORARY_NODES
        return KeepReason(KeepCause.PODS, f"pod {forecast.unschedulable[0].pod} would be unschedulable")

    def _fits_with_temporary_nodes(self, nodes: frozenset[str]) -> bool:
        """Return whether all pods of these nodes could be rescheduled if Joinery's temporary nodes counted too."""
        snapshot = self._snapshot_with_temporary_nodes
        if not snapshot.claims:
            return False
        cluster = ClusterState.of(with_used_memory(snapshot))
        return not predict_destinations(cluster, nodes).unschedulable


def why_unsafe(free_capacity: FreeCapacity, removed_nodes: Collection[str], forecast: PodDestinations) -> str:
    """Return a message if a node could run out of memory or a workload lose its spread, else ""."""
    simulation = Simulation(free_capacity, removed_nodes, forecast)
    return why_short_of_memory(simulation) or why_spread_is_lost(simulation, removed_nodes)
