"""The algorithm of the methods that replace nodes a few at a time, within the pool's disruption budgets, such as drift.

The *affected* nodes are those that the method's reason applies to. A gang is a group of pods that can only start
together (a PodGroup). Its affected nodes are disrupted together or not at all, so that it restarts only once. They form
a *group*, which also has the affected nodes of any gang that shares one of them.
"""

from collections.abc import Mapping, Sequence
from typing import Final, override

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


class RollingMethod(DisruptionMethod):
    """Drains each affected node only when its replacement is ready.

    A subclass implements ``why_disrupt``, which returns a message for an affected node and None for any other. The
    inherited ``_messages_by_claim`` and ``_blockers_by_claim`` collect the results of that and of ``find_blocker``.
    """

    def excluded_targets(self, cluster: ClusterState, affected: Sequence[Candidate]) -> set[str]:
        """Return the names of the ``affected`` nodes that must get no pods from the others, even as a last resort."""
        del cluster, affected
        return set()

    @override
    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Disrupt whole gangs, which have the first claim on the budgets, and then the other nodes."""
        messages = self._messages_by_claim(plan.cluster, candidates)
        affected = sorted((c for c in candidates if c.claim.name in messages), key=_disruption_order)
        groups = group_by_shared_gangs(affected)  # leaves out the nodes without a gang
        blockers = _with_gang_blockers(plan, groups, self._blockers_by_claim(plan.cluster, affected))

        # A group of one node is left to `_disrupt_single_nodes`.
        unblocked_groups = []
        for group in groups:
            if len(group) > 1 and not any(c.claim.name in blockers for c in group):
                unblocked_groups.append(group)
        blockers |= self._disrupt_groups(plan, unblocked_groups, messages, affected)
        for candidate in affected:
            if blocker := blockers.get(candidate.claim.name):
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)

        single_nodes = [c for c in affected if c.claim.name not in blockers and c.claim.name not in plan.disrupted]
        self._disrupt_single_nodes(plan, single_nodes, messages, self.excluded_targets(plan.cluster, affected))

    def _disrupt_groups(
        self,
        plan: DisruptionPlanBuilder,
        groups: Sequence[Sequence[Candidate]],
        messages: Mapping[ClaimName, str],
        affected: Sequence[Candidate],
    ) -> dict[ClaimName, DisruptionBlocker]:
        """Disrupt each group that can be replaced within the budgets. Return a blocker for each node of the others."""
        # A gang that moved to any affected node would have to restart again.
        affected_names = {c.node.name for c in affected}
        blockers: dict[ClaimName, DisruptionBlocker] = {}
        failed_simulations = 0
        for group in groups:
            claim_names = [c.claim.name for c in group]
            if limit_blocker := self._limit_blocker(plan, group, failed_simulations):
                blockers |= dict.fromkeys(claim_names, limit_blocker)
                continue
            simulation = plan.simulate(group, self.reason, excluded_targets=affected_names)
            if simulation.stuck:
                failed_simulations += 1
                blockers |= dict.fromkeys(claim_names, as_group_blocker(group, simulation.first_blocker()))
            else:
                plan.disrupt(group, self.reason, messages, simulation)
        return blockers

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
            rejection = selection.blockers.get(candidate.claim.name)
            blocker = rejection or plan.budgets.find_blocker(candidate.pool, self.reason)
            if blocker is not None:
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)

    def _select_avoiding_next_in_line(
        self, plan: DisruptionPlanBuilder, unblocked: Sequence[Candidate], excluded_targets: set[str]
    ) -> Selection:
        """Call ``select_voluntary``. If possible, pods avoid the nodes that only wait for their pool's budget.

        Those nodes are disrupted next, so a pod that moved there would be evicted twice.
        """
        exceeds_budgets = len(plan.budgets.select_within_budgets(unblocked, self.reason)) != len(unblocked)
        if exceeds_budgets:
            next_in_line = {c.node.name for c in unblocked}  # the nodes that get chosen take no pods anyway
            selection = select_voluntary(plan, self.reason, unblocked, next_in_line | excluded_targets)
            if selection.chosen or not selection.blockers:  # else they are needed as targets after all
                return selection
        return select_voluntary(plan, self.reason, unblocked, excluded_targets)


def _with_gang_blockers(
    plan: DisruptionPlanBuilder,
    groups: Sequence[Sequence[Candidate]],
    own_blockers: Mapping[ClaimName, DisruptionBlocker],
) -> dict[ClaimName, DisruptionBlocker]:
    """Return, for each blocked node, its own blocker, or else that of its group."""
    blockers = dict(own_blockers)
    candidate_names = {c.node.name for c in plan.candidates}
    for group in groups:
        if blocker := _gang_blocker(plan.cluster, group, own_blockers, candidate_names):
            for candidate in group:
                blockers.setdefault(candidate.claim.name, blocker)
    return blockers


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
