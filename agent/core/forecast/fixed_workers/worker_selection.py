"""Grows and prunes a set of fixed workers (nodes that Joinery did not launch) that is safe to remove.

These are the two moves of the greedy search in ``removable_workers``. Each new set costs a full decision of the
daemon, which ``Forecaster`` caches, so both try few. Prices are in nano-dollars per hour. Commitments are Reserved
Instances and Savings Plans.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.keep_reasons import KeepCause, KeepReason
from agent.core.forecast.fixed_workers.removal_safety import Forecaster, RemovalForecast, SafetyCheck
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.names import NodeName

_ENOUGH_PROFITABLE_PER_PRICE: Final = 3
"""Once this many workers of one group and price have proved worth removing, the others are assumed to be too."""

_NO_SAVING: Final = KeepReason(KeepCause.NO_SAVING, "its pods would cost no less on Joinery's nodes")
PAID_BY_COMMITMENTS: Final = KeepReason(KeepCause.PAID_BY_COMMITMENTS, "Reserved Instances or Savings Plans pay for it")

type Group = Sequence[str]
"""The names of the candidates that have the same taints, the most expensive first."""


class WorkerSelection:
    """The fixed nodes to remove, and why the others are kept. At all times, it is safe to remove ``selected``."""

    def __init__(
        self, forecaster: Forecaster, safety: SafetyCheck, facts: FixedWorkerFacts, keep_reasons: dict[str, KeepReason]
    ) -> None:
        self._forecaster = forecaster
        self._cluster = forecaster.cluster
        self._safety = safety
        self._facts = facts
        self.keep_reasons = dict(keep_reasons)
        self.selected: frozenset[str] = frozenset()

    def select(self, groups: Iterable[Group], batch_size: int = 1) -> None:
        """Add as many of these nodes to the selection as can be removed safely.

        If not all can, the list of groups is bisected, and then each group, down to ``batch_size`` nodes. All nodes
        of a batch that cannot be removed get the same reason, even if only one of them is the cause.
        """
        untried_groups: list[list[str]] = []
        for group in groups:
            if unselected := [name for name in group if name not in self.selected]:
                untried_groups.append(unselected)
        if not untried_groups:
            return

        selection = self.selected.union(*untried_groups)
        keep_reason = self._safety.why_not_removable(selection)
        first_group = untried_groups[0]
        if keep_reason is None:
            self.selected = selection
            self.keep_reasons = {name: reason for name, reason in self.keep_reasons.items() if name not in selection}
        elif len(untried_groups) > 1:
            middle = len(untried_groups) // 2
            self.select(untried_groups[:middle], batch_size)
            self.select(untried_groups[middle:], batch_size)
        elif len(first_group) > batch_size:
            middle = len(first_group) // 2
            self.select([first_group[:middle]], batch_size)
            self.select([first_group[middle:]], batch_size)
        else:
            self.keep_reasons |= dict.fromkeys(first_group, keep_reason)

    def deselect_unprofitable(self, groups: Collection[Group]) -> None:
        """Deselect what adds nothing to the saving: first single nodes, then whole groups, then everything."""
        for group in groups:
            self._deselect_unprofitable_nodes(group)
        for group in groups:
            self._deselect_if_unprofitable(self.selected.intersection(group))
        self._deselect_if_unprofitable(self.selected)

    def _deselect_unprofitable_nodes(self, group: Group) -> None:
        """Deselect each single node of the group that adds nothing to the saving. The fullest is tried first."""
        profitable_by_price: Counter[int] = Counter()
        fullest_first = sorted(
            self.selected.intersection(group), key=lambda name: (-requested_bytes(self._cluster, name), name)
        )
        for name in fullest_first:
            price = self._facts.prices[name]
            if profitable_by_price[price] >= _ENOUGH_PROFITABLE_PER_PRICE:
                continue
            self._deselect_if_unprofitable(frozenset({name}))
            if name in self.selected:
                profitable_by_price[price] += 1

    def _deselect_if_unprofitable(self, nodes: frozenset[str]) -> None:
        """Deselect these nodes together, if the remaining selection saves as much without them and is still safe."""
        forecast = self._forecaster.forecast(self.selected)
        covered_price = self._covered_price(nodes, forecast.all_launches)
        uncovered_price = self._facts.price_of_nodes(nodes) - covered_price
        if not nodes or uncovered_price > self._max_avoidable_cost(nodes, forecast):
            return  # profitable for certain, so no further forecast is needed
        remaining = self.selected - nodes
        # Removing fewer nodes changes the launches and placements, so safety has to be checked again.
        if self._saving(remaining) >= self._saving(self.selected) and self._safety.why_not_removable(remaining) is None:
            self.selected = remaining
            self.keep_reasons |= dict.fromkeys(nodes, PAID_BY_COMMITMENTS if covered_price > 0 else _NO_SAVING)

    def _covered_price(self, nodes: frozenset[str], launches: Sequence[Launch]) -> int:
        """Return the part of these selected nodes' price that commitments pay for, with the launches unchanged."""
        coverage_lost_by = self._facts.coverage_lost_by
        return coverage_lost_by(self.selected, launches) - coverage_lost_by(self.selected - nodes, launches)

    def _max_avoidable_cost(self, nodes: frozenset[str], forecast: RemovalForecast) -> int:
        """Return the most that keeping these nodes could avoid: all launches in the pools that would get their pods."""
        pod_keys: set[str] = set()
        for name in nodes:
            pod_keys.update(pod.key for pod in self._cluster.pods_by_node.get(NodeName(name), ()))
        launches = forecast.all_launches
        pools = {launch.draft.pool for launch in launches if pod_keys.intersection(launch.pods)}
        # Any worker that is kept may have the free capacity that makes a launch for replicas unnecessary.
        pools |= {launch.draft.pool for launch in forecast.replica_launches}
        return self._facts.price_of_launches(launch for launch in launches if launch.draft.pool in pools)

    def _saving(self, nodes: frozenset[str]) -> int:
        """Return what removing these nodes saves, with disks and addresses, less lost coverage. It may be negative."""
        launches = self._forecaster.forecast(nodes).all_launches
        return (
            self._facts.price_of_nodes(nodes)
            - self._facts.price_of_launches(launches)
            - self._facts.coverage_lost_by(nodes, launches)
        )


def requested_bytes(cluster: ClusterState, node_name: str) -> int:
    """Return the memory that the node's pods request."""
    return sum(pod.requests.memory_bytes for pod in cluster.pods_by_node.get(NodeName(node_name), ()))
