"""The algorithm of the methods that ignore the pool's disruption budgets, such as expiration.

A gang is a group of pods that can only start together (a PodGroup).
"""

from collections.abc import Sequence
from functools import partial
from typing import override

from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.node_selection import Selection, select_forceful
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.removal import RemovalSimulation
from agent.core.disruption.simulation.stuck_nodes import Outlook
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.state.disruption_policies import Urgency, policy_of
from agent.model.names import ClaimName


class ForcefulMethod(DisruptionMethod):
    """Disrupts all nodes that its reason applies to at once.

    A subclass implements ``why_disrupt``, and may override ``_affected_nodes`` and ``_simulate``.
    """

    @property
    def drains_immediately(self) -> bool:
        """Whether the drain begins before the replacement is ready."""
        return policy_of(self.reason).urgency is Urgency.FORCED

    @override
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
            selection = self._select_or_record_blockers(plan, affected)
            chosen, simulation = selection.chosen, selection.simulation

        # The message is stored on the NodeClaim, so it names only permanent obstacles. The drain reports the others.
        for name, obstacle in simulation.stuck.items():
            if obstacle.outlook is Outlook.PERMANENT:
                messages[name] = f"{messages[name]}; it is removed even though {obstacle.blocker.message}"
        plan.disrupt(chosen, self.reason, messages, simulation, immediately=self.drains_immediately)

    @override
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
        own_blockers = self._blockers_by_claim(plan.cluster, affected)
        selection = select_forceful(plan.cluster, partial(self._simulate, plan), affected, own_blockers)
        for candidate in affected:
            if (blocker := selection.blockers.get(candidate.claim.name)) is not None:
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)
        return selection
