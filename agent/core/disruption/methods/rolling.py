"""The algorithm of the methods that replace nodes a few at a time, within the pool's disruption budgets, such as drift.

The *affected* nodes are those that the method's reason applies to. A gang is a group of pods that can only start
together (a PodGroup). Its affected nodes are disrupted together or not at all, so that it restarts only once.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, override

from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.node_selection import Selection, select_voluntary
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.running_gangs import (
    as_group_blocker,
    blocked_by_gang_backoff,
    blocked_by_other_gang_node,
    blocked_by_pool_budgets,
    group_by_shared_gangs,
)
from agent.core.state.cluster import ClusterState
from agent.model.names import ClaimName, NodeName

_MAX_FAILED_GANG_SIMULATIONS: Final = 8
"""After this many gangs whose pods fit nowhere else, no further gang is simulated in the same cycle."""


class _AfterGangs(NamedTuple):
    """The affected nodes that were not disrupted with a gang."""

    blockers: dict[ClaimName, DisruptionBlocker]
    """For each blocked node, its own blocker, or else that of its gang."""
    unblocked: list[Candidate]


class RollingMethod(DisruptionMethod):
    """A subclass implements ``why_disrupt``. A node is drained only when its replacement is ready."""

    def excluded_targets(self, cluster: ClusterState, affected: Sequence[Candidate]) -> set[str]:
        """Return the names of the ``affected`` nodes that must get no pods from the others, even as a last resort."""
        del cluster, affected
        return set()

    @override
    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Disrupt whole gangs, which have the first claim on the budgets, and then the other nodes."""
        messages = self._messages_by_claim(plan.cluster, candidates)
        affected = sorted((c for c in candidates if c.claim.name in messages), key=_disruption_order)
        rest = self._disrupt_gangs(plan, affected, messages)
        for candidate in affected:
            if blocker := rest.blockers.get(candidate.claim.name):
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)
        self._disrupt_single_nodes(plan, rest.unblocked, messages, self.excluded_targets(plan.cluster, affected))

    def _disrupt_gangs(
        self, plan: DisruptionPlanBuilder, affected: Sequence[Candidate], messages: Mapping[ClaimName, str]
    ) -> _AfterGangs:
        """Disrupt the gangs that have several affected nodes, if nothing blocks them. Return the other nodes."""
        own_blockers = self._blockers_by_claim(plan.cluster, affected)
        candidate_names = {c.node.name for c in plan.candidates}
        gang_blockers: dict[ClaimName, DisruptionBlocker] = {}
        failed_simulations = 0
        for group in group_by_shared_gangs(affected):
            blocker = _gang_blocker(plan.cluster, group, own_blockers, candidate_names)
            if blocker is None and len(group) == 1:
                continue  # disrupted like a node without a gang
            blocker = blocker or self._limit_blocker(plan, group, failed_simulations)
            if blocker is None:
                simulation = plan.simulate(group, self.reason, excluded_targets={c.node.name for c in affected})
                if not simulation.stuck:
                    plan.disrupt(group, self.reason, messages, simulation)
                    continue
                failed_simulations += 1
                blocker = as_group_blocker(group, simulation.first_blocker())
            gang_blockers |= {c.claim.name: blocker for c in group}

        blockers = gang_blockers | own_blockers
        unblocked = [c for c in affected if c.claim.name not in blockers and c.claim.name not in plan.disrupted]
        return _AfterGangs(blockers, unblocked)

    def _limit_blocker(
        self, plan: DisruptionPlanBuilder, group: Sequence[Candidate], failed_simulations: int
    ) -> DisruptionBlocker | None:
        """Return a blocker if the group exceeds a disruption budget, or too many simulations have failed."""
        if blocker := blocked_by_pool_budgets(plan.cluster, plan.budgets, group, self.reason):
            return blocker
        if failed_simulations < _MAX_FAILED_GANG_SIMULATIONS:
            return None
        blocker = DisruptionBlocker(f"Node {group[0].node.name}", "other gangs were checked first", BlockerKind.GANG)
        return as_group_blocker(group, blocker)

    def _disrupt_single_nodes(
        self,
        plan: DisruptionPlanBuilder,
        unblocked: Sequence[Candidate],
        messages: Mapping[ClaimName, str],
        excluded_targets: set[str],
    ) -> None:
        """Disrupt the nodes that can be replaced within the budgets, and record why the others wait."""
        selection = self._select_avoiding_next_in_line(plan, unblocked, excluded_targets)
        plan.disrupt(selection.chosen, self.reason, messages, selection.simulation)
        waiting = [c for c in unblocked if c.claim.name not in plan.disrupted]
        for candidate in waiting:
            # The chosen nodes may have used up the budgets, which now block the others.
            blocker = selection.blockers.get(candidate.claim.name)
            if blocker := blocker or plan.budgets.find_blocker(candidate.pool, self.reason):
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)

    def _select_avoiding_next_in_line(
        self, plan: DisruptionPlanBuilder, unblocked: Sequence[Candidate], excluded_targets: set[str]
    ) -> Selection:
        """Call ``select_voluntary``. If possible, pods avoid the nodes that only wait for their pool's budget.

        Those nodes are disrupted next, so a pod that moved there would be evicted twice.
        """
        next_in_line: set[str] = set()
        if len(plan.budgets.select_within_budgets(unblocked, self.reason)) < len(unblocked):
            next_in_line = {c.node.name for c in unblocked}  # the nodes that get chosen take no pods anyway
        selection = select_voluntary(plan, self.reason, unblocked, next_in_line | excluded_targets)
        if next_in_line and selection.blockers and not selection.chosen:
            # No node can be launched for the pods, so they may use the nodes that are next in line after all.
            return select_voluntary(plan, self.reason, unblocked, excluded_targets)
        return selection


def _gang_blocker(
    cluster: ClusterState,
    group: Sequence[Candidate],
    own_blockers: Mapping[ClaimName, DisruptionBlocker],
    candidate_names: set[NodeName],
) -> DisruptionBlocker | None:
    """Return what blocks the whole group: one of its nodes, a back-off, or another node of its gangs. Else None."""
    for candidate in group:
        if blocker := own_blockers.get(candidate.claim.name):
            return as_group_blocker(group, blocker)
    return blocked_by_gang_backoff(cluster, group) or blocked_by_other_gang_node(cluster, group, candidate_names)


def _disruption_order(candidate: Candidate) -> tuple[bool, float, float, ClaimName]:
    """Return a sort key: empty nodes come first, nodes with Job pods last, and otherwise the oldest node first."""
    created_at = candidate.claim.meta.created_at
    created_timestamp = created_at.timestamp() if created_at is not None else 0.0
    return bool(candidate.pods), candidate.job_rank, created_timestamp, candidate.claim.name
