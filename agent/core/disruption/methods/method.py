"""Defines ``DisruptionMethod``, the interface of one reason to disrupt nodes, such as drift.

``why_disrupt`` says whether the reason applies to a node, and ``disrupt`` adds such nodes to the plan. A method either
implements ``disrupt`` itself, or inherits it from ``rolling`` or ``forceful``. `joinery explain` asks the same objects,
so it agrees with the plan. ``run_in_order`` lists the methods in the order they run.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple, final

from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_first_blocker
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import Urgency, policy_of
from agent.model.names import ClaimName
from agent.model.reasons import ReasonCode


class Applicability(NamedTuple):
    """Whether a method's reason applies to a node."""

    applies: bool
    why_not: str | None = None
    """Why it does not apply, if that is worth reporting."""


class DisruptionMethod(ABC):
    """A reason for disrupting nodes, such as drift."""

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
        if self.why_disrupt(cluster, candidate):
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

    @abstractmethod
    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Add to the plan each node that can be disrupted now for this reason, and record what blocks the others.

        ``candidates`` are the ``plan.candidates`` that no earlier method has disrupted. Consolidation also gets none
        that a forceful method applies to. Later steps, such as ``terminate_first`` and the warnings, find their nodes
        by the blockers in ``plan.findings``.
        """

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

    def _blockers_by_claim(
        self, cluster: ClusterState, candidates: Sequence[Candidate]
    ) -> dict[ClaimName, DisruptionBlocker]:
        """Return the result of ``find_blocker`` for each blocked node, by NodeClaim name."""
        blockers: dict[ClaimName, DisruptionBlocker] = {}
        for candidate in candidates:
            if blocker := self.find_blocker(cluster, candidate):
                blockers[candidate.claim.name] = blocker
        return blockers
