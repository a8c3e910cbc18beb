"""Collects the disruptions of one cycle, so that each method decides as if the earlier decisions were carried out.

Without that, two methods could count on the same free capacity, or one could move pods to a node that another removes.
So all methods share one ``DisruptionPlanBuilder``. A method calls ``simulate`` to see where the pods of some nodes
would run, and then ``disrupt`` to commit to that result. If a node has to wait, it records the cause in ``findings``.

Sets of names here mix Node names and NodeClaim names, because a NodeClaim has no Node until its instance has joined.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime
from typing import Final

import msgspec

from agent.core.consolidation.savings import Replacement
from agent.core.disruption.disrupt_actions import DisruptActionFactory, with_shared_replacements
from agent.core.disruption.findings import Findings
from agent.core.disruption.nodes_awaiting_pods import find_reserved_nodes
from agent.core.disruption.simulation.removal import RemovalSimulation, simulate
from agent.core.disruption_blockers.budget_tracker import BudgetTracker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.running_gangs import blockers_for_pending_gangs, group_by_shared_gangs
from agent.core.draining.workloads.awaited_replacements import consolidation_paused_until
from agent.core.provisioning.provisioner import may_launch
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.core.verification.pod_moves import check_pods_rescheduled
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Node, NodeClaim, NodePool, Pod
from agent.model.names import ClaimName
from agent.model.reasons import ReasonCode


class DisruptionPlanBuilder:
    """The disruptions decided so far in this cycle, with methods to simulate and add more."""

    def __init__(
        self,
        cluster: ClusterState,
        candidates: Sequence[Candidate],
        pods: Iterable[Pod],
        scheduled: SchedulingResult,
        pod_event_times: Mapping[str, datetime],
    ) -> None:
        """Start a plan without disruptions, from the ``pods`` that provisioning has just ``scheduled``."""
        self._pods_to_schedule = tuple(pods)
        self._scheduled = scheduled
        self._actions: list[DisruptNode] = []
        self._disrupted: set[str] = set()
        self._counted_in_budgets: set[tuple[ClaimName, ReasonCode]] = set()

        self.cluster: Final = cluster
        self.candidates: Final = candidates
        """The nodes that may be considered for disruption."""
        self.pod_event_times: Final = pod_event_times
        """When a pod arrived on a node or left it, by NodeClaim name. Has only this cycle's events."""
        self.gang_blockers: Final = blockers_for_pending_gangs(cluster, self._pods_to_schedule)
        """A blocker, by NodeClaim name, for each unused node whose gang (PodGroup) still waits for its other nodes."""
        self.reserved_nodes: Final = find_reserved_nodes(cluster, scheduled)
        """The names of the nodes and NodeClaims whose free capacity is meant for evicted or preempting pods."""
        self.budgets: Final = BudgetTracker(cluster)
        self.findings: Final = Findings()
        if consolidation_resumes_at := cluster.once(consolidation_paused_until):
            self.findings.recheck_times.append(consolidation_resumes_at)

    @property
    def actions(self) -> Sequence[DisruptNode]:
        """The disruptions, in the order in which they were decided."""
        return self._actions

    @property
    def disrupted(self) -> AbstractSet[str]:
        """The names of the nodes and NodeClaims in ``actions``."""
        return self._disrupted

    @property
    def pods_to_schedule(self) -> tuple[Pod, ...]:
        """The pods from provisioning, and those of the nodes that were passed to ``disrupt``."""
        return self._pods_to_schedule

    @property
    def scheduled(self) -> SchedulingResult:
        """The placements, launches and failures for ``pods_to_schedule``."""
        return self._scheduled

    def simulate(
        self,
        candidates: Sequence[Candidate],
        reason: ReasonCode,
        *,
        launch: bool = True,
        excluded_targets: Collection[str] = (),
        apply_limits: bool = True,
        use_reserved: bool = False,
    ) -> RemovalSimulation:
        """Simulate the removal of these nodes. Return where their pods would run, and which nodes would be launched.

        This changes no decision. Pods that would not even fit on a new node are added to
        ``findings.unschedulable_pods``, unless launches are ruled out or the reason is an optional consolidation.

        Args:
            candidates: The nodes to remove.
            reason: Why they are removed.
            launch: Whether new nodes may be launched. While launches are suspended, none is in any case.
            excluded_targets: The names of nodes that must not receive pods.
            apply_limits: Whether the settings maxNodes, maxPricePerHour and launchesPerMinute apply.
            use_reserved: Whether the pods may move to ``reserved_nodes``. Forceful methods allow that.
        """
        if not candidates:
            return self.empty_simulation()
        removed = set(self.disrupted)
        for candidate in candidates:
            removed.update((candidate.claim.name, candidate.node.name))
        inputs = build_scheduling_input(
            self.cluster,
            self.with_pods_of(candidates),
            removed_nodes=removed,
            excluded_nodes=set(excluded_targets) if use_reserved else {*excluded_targets, *self.reserved_nodes},
            may_launch=launch and may_launch(self.cluster.snapshot),
        )
        simulation = simulate(self.cluster, inputs, self.scheduled, candidates, reason, apply_limits=apply_limits)
        if inputs.may_launch and not policy_of(reason).is_consolidation:
            self.findings.unschedulable_pods |= simulation.unschedulable_pods
        return simulation

    def empty_simulation(self) -> RemovalSimulation:
        """Return a simulation in which no pod moves and nothing is launched."""
        return RemovalSimulation(self.scheduled, Replacement(self.scheduled, ()))

    def with_pods_of(self, candidates: Iterable[Candidate]) -> tuple[Pod, ...]:
        """Return the pods scheduled so far in this plan, together with the pods of these nodes."""
        pods_by_key = {pod.key: pod for pod in self.pods_to_schedule}
        for candidate in candidates:
            for pod in candidate.pods:
                pods_by_key[pod.key] = pod
        return tuple(pods_by_key.values())

    def use_budget(self, candidate: Candidate, reason: ReasonCode) -> None:
        """Count the node's disruption against its pool's budgets, if the reason has a budget. A repeat has no effect.

        ``disrupt`` does this. Call it earlier if the choice of the next node depends on the remaining budget.
        """
        disruption = (candidate.claim.name, reason)
        if policy_of(reason).budget_reason and disruption not in self._counted_in_budgets:
            self._counted_in_budgets.add(disruption)
            self.budgets.count_disruption(candidate.pool)

    def disrupt(
        self,
        candidates: Sequence[Candidate],
        reason: ReasonCode,
        messages: Mapping[ClaimName, str],
        simulation: RemovalSimulation | None = None,
        *,
        immediately: bool = False,
    ) -> None:
        """Add the disruption of these nodes to the plan, with their replacements, and count it in ``budgets``.

        Args:
            candidates: The nodes to disrupt.
            reason: Why they are disrupted.
            messages: The explanation for each node, by NodeClaim name.
            simulation: The result of ``simulate`` for these nodes. None if nothing is scheduled or launched for them.
            immediately: Drain the nodes now, and do not verify the new placements. Otherwise a node is drained only
                when its replacements are ready.

        Raises:
            PlanInvalid: A pod of these nodes would not fit on its new node. The plan is then unchanged.
        """
        if simulation is None:
            simulation = self.empty_simulation()
        assert simulation.based_on == self.scheduled, "the plan has changed since the simulation"
        result = simulation.replacement.result
        if not immediately:
            node_names = {c.node.name for c in candidates}
            check_pods_rescheduled(self.cluster, node_names, result, simulation.unschedulable_pods)

        factory = DisruptActionFactory(self.cluster, candidates, self.scheduled, simulation.replacement)
        actions: dict[ClaimName, DisruptNode] = {}
        for candidate in candidates:
            name = candidate.claim.name
            self._disrupted |= {name, candidate.node.name}
            actions[name] = factory.create(candidate, reason, messages[name], immediately=immediately)
        if not immediately:
            # A gang restarts as a whole, so none of its nodes is drained before all replacements are ready.
            for group in group_by_shared_gangs(candidates):
                actions |= with_shared_replacements({c.claim.name: actions[c.claim.name] for c in group})

        self._actions += actions.values()
        self._pods_to_schedule = self.with_pods_of(candidates)
        self._scheduled = msgspec.structs.replace(result, failures=(*result.failures, *simulation.failures))
        for candidate in candidates:
            self.use_budget(candidate, reason)

    def disrupt_without_simulation(self, action: DisruptNode, *, uses_budget_of: NodePool | None) -> None:
        """Add a disruption for which this plan schedules no pod, such as that of a NodeClaim without a Node."""
        self._actions.append(action)
        self._disrupted.add(action.claim.name)
        if action.node is not None:
            self._disrupted.add(action.node.name)
        if uses_budget_of is not None:
            self.budgets.count_disruption(uses_budget_of)

    def taintable_nodes(self) -> Iterator[tuple[NodeClaim, Node]]:
        """Yield the nodes that are not being removed, and whose NodeClaim has no action in progress."""
        snapshot = self.cluster.snapshot
        for claim in snapshot.claims:
            node = self.cluster.node_of(claim)
            is_disrupted = claim.is_being_removed or claim.name in self.disrupted
            if node is not None and not is_disrupted and claim.name not in snapshot.busy:
                yield claim, node
