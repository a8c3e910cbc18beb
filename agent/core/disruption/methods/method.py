"""The base classes of the disruption methods, and the algorithm that most of them share.

A method is one reason to disrupt nodes, such as drift. Most subclasses only implement ``why_disrupt``, which says
whether the reason applies to a node. The inherited ``disrupt`` then skips the nodes that are blocked, simulates the
removal of the others, and adds those that can be replaced to the plan. `joinery explain` asks the same objects, so it
agrees with the plan. ``disrupt.METHODS`` lists the methods in the order they run.

A gang is a group of pods that can only start together (a PodGroup). Its nodes are disrupted together or not at all, so
that it restarts only once.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Final, NamedTuple, final

from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation import NoPlacement, RemovalSimulation
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.blocking_rules import find_first_blocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.running_gangs import (
    as_group_blocker,
    blocked_by_gang_backoff,
    blocked_by_other_gang_node,
    blocked_by_pool_budgets,
    extend_blockers_to_gangs,
    group_by_shared_gangs,
)
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import Urgency, policy_of
from agent.model.names import ClaimName
from agent.model.reasons import ReasonCode

_MAX_FAILED_GANG_SIMULATIONS: Final = 8
"""After this many gangs whose pods fit nowhere else, no further gang is simulated in the same cycle."""
_MAX_SINGLE_NODE_TRIES: Final = 3
"""If the preferred nodes cannot be replaced, this many others are simulated one by one, smallest pod requests first."""


class _Selection(NamedTuple):
    """The nodes that can be replaced now, and why the others cannot."""

    chosen: list[Candidate]
    simulation: RemovalSimulation
    """The simulated removal of the chosen nodes."""
    stuck: dict[ClaimName, NoPlacement]
    """Why nodes could not be replaced in other simulations. This may include a node that was chosen in the end."""


class DisruptionMethod(ABC):
    """A reason for disrupting nodes, such as drift.

    By default the reason is voluntary: budgets, pods and annotations can block it, and a node is drained only when its
    replacement is ready.
    """

    reason: ReasonCode
    """The key of the method's row in ``node_disruptions.POLICIES_BY_REASON``, which sets its urgency and its budget."""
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
    def why_not_disrupt(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return "" if this reason applies to the node, and otherwise ``_why_inapplicable``. For `joinery explain`."""
        if self.why_disrupt(cluster, candidate) is not None:
            return ""
        return self._why_inapplicable(cluster, candidate)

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
        """Return the names of the ``affected`` nodes that must get no pods from the others, even as a last resort."""
        del cluster, affected
        return set()

    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Add to the plan each node that can be disrupted now for this reason, and record what blocks the others."""
        messages = self._messages_by_claim(plan.cluster, candidates)
        affected = sorted((c for c in candidates if c.claim.name in messages), key=_disruption_order)
        blockers = {c.claim.name: self.find_blocker(plan.cluster, c) for c in affected}
        blockers |= self._disrupt_gangs(plan, affected, messages, blockers)
        for candidate in affected:
            blocker = blockers[candidate.claim.name]
            if blocker is not None:
                plan.record_blocker(candidate.node.name, blocker, self.reason)

        unblocked = [c for c in affected if blockers[c.claim.name] is None and c.claim.name not in plan.disrupted]
        excluded = self.excluded_targets(plan.cluster, affected)
        chosen, simulation, stuck = self._select_avoiding_next_in_line(plan, unblocked, excluded)
        self._disrupt_and_count(plan, chosen, messages, simulation)

        # The chosen nodes may have used up the budgets, which now block the others.
        for candidate in unblocked:
            if candidate.claim.name in stuck:
                blocker = stuck[candidate.claim.name].blocker
            else:
                blocker = plan.budgets.find_blocker(candidate.pool, self.reason)
            if blocker is not None and candidate.claim.name not in plan.disrupted:
                plan.record_blocker(candidate.node.name, blocker, self.reason)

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

    def _disrupt_and_count(
        self,
        plan: DisruptionPlanBuilder,
        nodes: Sequence[Candidate],
        messages: Mapping[ClaimName, str],
        simulation: RemovalSimulation,
    ) -> None:
        """Add the nodes' disruption to the plan, and count it against their pools' budgets."""
        plan.disrupt(nodes, self.reason, messages, simulation)
        for candidate in nodes:
            plan.budgets.count_disruption(candidate.pool)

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
                    self._disrupt_and_count(plan, group, messages, simulation)
                    continue
                failed_simulations += 1
                blocker = as_group_blocker(group, simulation.first_blocker())
            for candidate in group:
                blockers[candidate.claim.name] = node_blockers[candidate.claim.name] or blocker
        return blockers

    def _select_avoiding_next_in_line(
        self, plan: DisruptionPlanBuilder, unblocked: Sequence[Candidate], excluded_targets: set[str]
    ) -> _Selection:
        """Call ``_select_replaceable``. If possible, pods avoid the nodes that only wait for their pool's budget."""
        next_in_line: set[str] = set()
        if len(plan.budgets.select_within_budgets(unblocked, self.reason)) < len(unblocked):
            next_in_line = {c.node.name for c in unblocked}
        selection = self._select_replaceable(plan, unblocked, next_in_line | excluded_targets)
        if next_in_line and selection.stuck and not selection.chosen:
            # No node can be launched for the pods, so they have to use those nodes, and move again later.
            return self._select_replaceable(plan, unblocked, excluded_targets)
        return selection

    def _select_replaceable(
        self, plan: DisruptionPlanBuilder, unblocked: Sequence[Candidate], excluded_targets: Collection[str] = ()
    ) -> _Selection:
        """Choose as many of the ``unblocked`` nodes as the budgets allow and as can be replaced, earlier ones first.

        One irreplaceable node does not block the others. If a launch limit is in the way, fewer nodes are chosen. No
        pods are moved to the nodes named in ``excluded_targets``.
        """
        chosen = plan.budgets.select_within_budgets(unblocked, self.reason)
        simulation = plan.simulate(chosen, self.reason, excluded_targets=excluded_targets)
        if not simulation.stuck:
            return _Selection(chosen, simulation, {})
        return self._select_around_stuck_nodes(plan, unblocked, excluded_targets)

    def _select_around_stuck_nodes(
        self, plan: DisruptionPlanBuilder, unblocked: Sequence[Candidate], excluded_targets: Collection[str]
    ) -> _Selection:
        """Choose other or fewer of the ``unblocked`` nodes, because the preferred ones cannot all be replaced."""
        # One simulation of all nodes without the launch limits shows which of them cannot be replaced at all. A node
        # that is only temporarily stuck is still tried, but last: perhaps only all nodes together need too much.
        stuck = plan.simulate(unblocked, self.reason, apply_limits=False).stuck
        viable = [c for c in unblocked if c.claim.name not in stuck or stuck[c.claim.name].may_be_temporary]
        chosen = plan.budgets.select_within_budgets(sorted(viable, key=lambda c: c.claim.name in stuck), self.reason)
        # The first chosen node is left out, because the halving below ends with it.
        alternatives = [
            c for c in viable if c not in chosen[:1] and plan.budgets.find_blocker(c.pool, self.reason) is None
        ]
        single_tries = sorted(alternatives, key=lambda c: c.disturbance)[:_MAX_SINGLE_NODE_TRIES]

        # Drop the stuck nodes. If all are stuck, try half as many, and finally a few others one by one. The loop ends
        # at the latest when no node is left, because nothing is stuck in an empty simulation.
        simulation = plan.simulate(chosen, self.reason, excluded_targets=excluded_targets)
        while simulation.stuck:
            not_stuck = [c for c in chosen if c.claim.name not in simulation.stuck]
            chosen = not_stuck or chosen[: len(chosen) // 2]
            if not chosen:
                stuck |= simulation.stuck
                chosen = [single_tries.pop(0)] if single_tries else []
            simulation = plan.simulate(chosen, self.reason, excluded_targets=excluded_targets)

        if not chosen:
            for candidate in alternatives:
                message = "other nodes were checked first, and none of them can be replaced"
                blocker = DisruptionBlocker(f"NodePool {candidate.pool.name}", message, kind=BlockerKind.NO_REPLACEMENT)
                stuck.setdefault(candidate.claim.name, NoPlacement(blocker, may_be_temporary=True))
        return _Selection(chosen, simulation, stuck)


class ForcefulMethod(DisruptionMethod):
    """A reason that disrupts nodes regardless of the pool's disruption budgets."""

    @property
    def drains_immediately(self) -> bool:
        """Whether the drain begins before the replacement is ready. A reason that no pause stops is that urgent."""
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
            chosen, simulation = self._select_or_record_blockers(plan, affected)

        # The message is stored, so it gets only what stays true. The drain reports pods that are unschedulable for now.
        for name, stuck in simulation.stuck.items():
            if stuck.is_permanent:
                messages[name] = f"{messages[name]}; {stuck.blocker.message}"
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

    def _select_or_record_blockers(
        self, plan: DisruptionPlanBuilder, affected: Sequence[Candidate]
    ) -> tuple[list[Candidate], RemovalSimulation]:
        """Return the nodes that can be disrupted now, with the simulation of their removal.

        Records in the plan what blocks the others.
        """
        own_blockers: dict[ClaimName, DisruptionBlocker] = {}
        for candidate in affected:
            if (blocker := self.find_blocker(plan.cluster, candidate)) is not None:
                own_blockers[candidate.claim.name] = blocker
        chosen, simulation, all_blockers = self._drop_blocked_and_stuck(plan, affected, own_blockers)

        unblocked = [c for c in affected if c.claim.name not in own_blockers]
        if not chosen and len(unblocked) > 1:
            # Nodes that compete for the capacity under a limit can all get stuck, although one alone would fit.
            without_gang = [c for c in unblocked if not c.gangs]
            for candidate in sorted(without_gang, key=lambda c: c.disturbance)[:_MAX_SINGLE_NODE_TRIES]:
                chosen, simulation, _ = self._drop_blocked_and_stuck(plan, [candidate], {})
                if chosen:
                    del all_blockers[candidate.claim.name]
                    break

        for candidate in affected:
            if candidate.claim.name in all_blockers:
                plan.record_blocker(candidate.node.name, all_blockers[candidate.claim.name], self.reason)
        return chosen, simulation

    def _drop_blocked_and_stuck(
        self,
        plan: DisruptionPlanBuilder,
        nodes: Sequence[Candidate],
        new_blockers: Mapping[ClaimName, DisruptionBlocker],
    ) -> tuple[list[Candidate], RemovalSimulation, dict[ClaimName, DisruptionBlocker]]:
        """Drop the nodes in ``new_blockers``, then those that cannot be replaced, each with the rest of its gang.

        Returns (remaining nodes, simulation of their removal, blockers of the dropped nodes by NodeClaim name).
        """
        all_blockers: dict[ClaimName, DisruptionBlocker] = {}
        while True:
            all_blockers |= extend_blockers_to_gangs(plan.cluster, nodes, new_blockers)
            nodes = [c for c in nodes if c.claim.name not in all_blockers]
            simulation = self._simulate(plan, nodes)
            # If no new node would ever help, waiting is pointless, so the node is disrupted anyway.
            new_blockers = {name: stuck.blocker for name, stuck in simulation.stuck.items() if not stuck.is_permanent}
            if not new_blockers:
                return nodes, simulation, all_blockers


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
