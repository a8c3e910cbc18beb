"""The base classes of the disruption methods, and the algorithm that most of them share.

A method is one reason to disrupt nodes, such as drift. Most subclasses only implement ``why_disrupt``, which says
whether the reason applies to a node. The inherited ``disrupt`` then skips the nodes that are blocked, simulates the
removal of the others, and adds those that can be replaced (``node_selection``) to the plan. `joinery explain` asks the
same objects, so it agrees with the plan. ``run_in_order`` lists the methods in the order they run.

A gang is a group of pods that can only start together (a PodGroup). Its nodes are disrupted together or not at all, so
that it restarts only once.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple, final

from agent.core.disruption.node_selection import Selection, select_forceful, select_voluntary
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.removal import RemovalSimulation
from agent.core.disruption.simulation.stuck_nodes import Outlook
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_first_blocker
from agent.core.disruption_blockers.running_gangs import (
    as_group_blocker,
    blocked_by_gang_backoff,
    blocked_by_other_gang_node,
    blocked_by_pool_budgets,
    group_by_shared_gangs,
)
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import Urgency, policy_of
from agent.model.names import ClaimName
from agent.model.reasons import ReasonCode

_MAX_FAILED_GANG_SIMULATIONS: Final = 8
"""After this many gangs whose pods fit nowhere else, no further gang is simulated in the same cycle."""


class Applicability(NamedTuple):
    """Whether a method's reason applies to a node."""

    applies: bool
    why_not: str | None = None
    """Why it does not apply, if that is worth reporting."""


class DisruptionMethod(ABC):
    """A reason for disrupting nodes, such as drift.

    By default the reason is voluntary: budgets, pods and annotations can block it, and a node is drained only when its
    replacement is ready.
    """

    reason: ReasonCode
    """The key of the method's row in ``disruption_policies.POLICIES_BY_REASON``, which sets its urgency and budget."""
    waits_for_jobs = True
    """Whether ``waiting_for_jobs`` taints a node for this reason while the node's run-once pods finish."""

    @property
    def is_voluntary(self) -> bool:
        """Whether it uses the pool's disruption budgets. At most one voluntary method acts in a plan."""
        return bool(policy_of(self.reason).budget_reason)

    @property
    def heeds_pause(self) -> bool:
        """Whether it is skipped while Joinery is paused or EC2 cannot be read."""
        return policy_of(self.reason).urgency is not Urgency.FORCED

    @abstractmethod
    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return why the node should be disrupted, or None if this reason does not apply to it."""

    @final
    def applicability(self, cluster: ClusterState, candidate: Candidate) -> Applicability:
        """Return whether this reason applies to the node, and if not, why. For `joinery explain`."""
        if self.why_disrupt(cluster, candidate) is not None:
            return Applicability(applies=True)
        return Applicability(applies=False, why_not=self._why_inapplicable(cluster, candidate))

    def _why_inapplicable(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return why ``why_disrupt`` has returned None for the node, or None if that is not worth reporting."""
        del cluster, candidate
        return None

    def due_at(self, candidate: Candidate) -> datetime | None:
        """Return when this reason will start to apply just because time has passed, or None if it has no such time."""
        del candidate
        return None

    def find_blocker(self, cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
        """Return what blocks the node's disruption for this reason, or None.

        Does not check the pool's disruption budgets, nor whether the pods fit elsewhere.
        """
        return find_first_blocker(cluster, candidate, self.reason)

    def excluded_targets(self, cluster: ClusterState, affected: Sequence[Candidate]) -> set[str]:
        """Return the names of the ``affected`` nodes that must get no pods from the others, even as a last resort.

        Only the default ``disrupt`` asks this, and not for a group of gang nodes, whose pods avoid all affected nodes.
        """
        del cluster, affected
        return set()

    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Add to the plan each node that can be disrupted now for this reason, and record what blocks the others.

        ``candidates`` is the part of ``plan.candidates`` that is still open to this method. An override must record
        blockers too: later steps, such as ``terminate_first`` and the warnings, find their nodes in ``plan.findings``.
        """
        messages = self._messages_by_claim(plan.cluster, candidates)
        affected = sorted((c for c in candidates if c.claim.name in messages), key=_disruption_order)
        blockers = {c.claim.name: self.find_blocker(plan.cluster, c) for c in affected}
        # Gangs go first, so they have the first claim on the budgets. This already adds their nodes to the plan.
        blockers |= self._disrupt_gangs(plan, affected, messages, blockers)
        for candidate in affected:
            blocker = blockers[candidate.claim.name]
            if blocker is not None:
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)

        unblocked = [c for c in affected if blockers[c.claim.name] is None and c.claim.name not in plan.disrupted]
        excluded = self.excluded_targets(plan.cluster, affected)
        selection = self._select_avoiding_next_in_line(plan, unblocked, excluded)
        plan.disrupt(selection.chosen, self.reason, messages, selection.simulation)

        # The chosen nodes may have used up the budgets, which now block the others.
        for candidate in unblocked:
            blocker = selection.blockers.get(candidate.claim.name)
            if blocker is None:
                blocker = plan.budgets.find_blocker(candidate.pool, self.reason)
            if blocker is not None and candidate.claim.name not in plan.disrupted:
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)

    def fall_back(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Handle an exception in ``disrupt``. By default nothing is done, and the next cycle tries again."""
        del plan, candidates

    def _messages_by_claim(self, cluster: ClusterState, candidates: Sequence[Candidate]) -> dict[ClaimName, str]:
        """Return the result of ``why_disrupt`` for each node that this reason applies to, by NodeClaim name."""
        messages: dict[ClaimName, str] = {}
        for candidate in candidates:
            if message := self.why_disrupt(cluster, candidate):
                messages[candidate.claim.name] = message
        return messages

    def _disrupt_gangs(
        self,
        plan: DisruptionPlanBuilder,
        affected: Sequence[Candidate],
        messages: Mapping[ClaimName, str],
        node_blockers: Mapping[ClaimName, DisruptionBlocker | None],
    ) -> dict[ClaimName, DisruptionBlocker]:
        """Disrupt all ``affected`` nodes of each gang at once, or none of them.

        Returns a blocker, by NodeClaim name, for each node of a gang that cannot be disrupted. If a gang has just one
        affected node and nothing blocks it, that node is left to the caller.
        """
        cluster = plan.cluster
        candidate_names = {c.node.name for c in plan.candidates}
        failed_simulations = 0
        blockers: dict[ClaimName, DisruptionBlocker] = {}
        for group in group_by_shared_gangs(affected):
            blocker = (
                _first_member_blocker(group, node_blockers)
                or blocked_by_gang_backoff(cluster, group)
                or blocked_by_other_gang_node(cluster, group, candidate_names)
            )
            if blocker is None and len(group) == 1:
                continue  # disrupted like a node without a gang
            if blocker is None:
                blocker = blocked_by_pool_budgets(cluster, plan.budgets, group, self.reason)
            if blocker is None and failed_simulations >= _MAX_FAILED_GANG_SIMULATIONS:
                blocker = _not_simulated_blocker(group)
            if blocker is None:
                simulation = plan.simulate(group, self.reason, excluded_targets={c.node.name for c in affected})
                if not simulation.stuck:
                    plan.disrupt(group, self.reason, messages, simulation)
                    continue
                failed_simulations += 1
                blocker = as_group_blocker(group, simulation.first_blocker())
            for candidate in group:
                blockers[candidate.claim.name] = node_blockers[candidate.claim.name] or blocker
        return blockers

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


class ForcefulMethod(DisruptionMethod):
    """A reason that disrupts nodes regardless of the pool's disruption budgets."""

    @property
    def drains_immediately(self) -> bool:
        """Whether the drain begins before the replacement is ready. True only for ``Urgency.FORCED``."""
        return not self.heeds_pause

    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Disrupt every node that this reason applies to, and schedule its pods elsewhere.

        Unless ``drains_immediately`` is set, a node waits while it is blocked, or while its pods need a replacement
        that cannot be launched. The other nodes of its gang then wait too.
        """
        affected, messages = self._affected_nodes(plan, candidates)
        if self.drains_immediately:
            chosen = affected
            simulation = self._simulate(plan, chosen)
        else:
            chosen, simulation, _ = self._select_or_record_blockers(plan, affected)

        # The message is stored on the NodeClaim, so it names only permanent obstacles. The drain reports the others.
        for name, obstacle in simulation.stuck.items():
            if obstacle.outlook is Outlook.PERMANENT:
                messages[name] = f"{messages[name]}; {obstacle.blocker.message}"
        plan.disrupt(chosen, self.reason, messages, simulation, immediately=self.drains_immediately)

    def fall_back(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Handle an exception in ``disrupt``: drain the nodes without replacements, so that their pods become pending.

        Does nothing unless ``drains_immediately`` is set.
        """
        if self.drains_immediately:
            affected, messages = self._affected_nodes(plan, candidates)
            plan.disrupt(affected, self.reason, messages, immediately=True)

    def _affected_nodes(
        self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]
    ) -> tuple[list[Candidate], dict[ClaimName, str]]:
        """Return the nodes that this reason applies to, and the message for each by NodeClaim name."""
        messages = self._messages_by_claim(plan.cluster, candidates)
        return [c for c in candidates if c.claim.name in messages], messages

    def _simulate(self, plan: DisruptionPlanBuilder, nodes: Sequence[Candidate]) -> RemovalSimulation:
        """Simulate the removal of the nodes. Their pods may use nodes that were launched for other pods."""
        return plan.simulate(nodes, self.reason, use_reserved=True)

    def _select_or_record_blockers(self, plan: DisruptionPlanBuilder, affected: Sequence[Candidate]) -> Selection:
        """Choose the nodes that can be disrupted now, and record in the plan what blocks the others."""
        own_blockers: dict[ClaimName, DisruptionBlocker] = {}
        for candidate in affected:
            if (blocker := self.find_blocker(plan.cluster, candidate)) is not None:
                own_blockers[candidate.claim.name] = blocker
        selection = select_forceful(plan.cluster, partial(self._simulate, plan), affected, own_blockers)
        for candidate in affected:
            if (blocker := selection.blockers.get(candidate.claim.name)) is not None:
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)
        return selection


def _first_member_blocker(
    group: Sequence[Candidate], node_blockers: Mapping[ClaimName, DisruptionBlocker | None]
) -> DisruptionBlocker | None:
    """Return the blocker of the group's first blocked node, reworded for the whole group. None if none is blocked."""
    for candidate in group:
        if blocker := node_blockers[candidate.claim.name]:
            return as_group_blocker(group, blocker)
    return None


def _not_simulated_blocker(group: Sequence[Candidate]) -> DisruptionBlocker:
    blocker = DisruptionBlocker(f"Node {group[0].node.name}", "other gangs were checked first", kind=BlockerKind.GANG)
    return as_group_blocker(group, blocker)


def _disruption_order(candidate: Candidate) -> tuple[bool, float, float, ClaimName]:
    """Return a sort key: empty nodes come first, nodes with Job pods last, and otherwise the oldest node first."""
    created_at = candidate.claim.meta.created_at
    created_timestamp = created_at.timestamp() if created_at is not None else 0.0
    return bool(candidate.pods), candidate.job_rank, created_timestamp, candidate.claim.name
