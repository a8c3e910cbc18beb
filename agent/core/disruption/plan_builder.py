"""Collects the disruptions of one cycle, so that each method decides as if the earlier decisions were carried out.

Without that, two methods could count on the same free capacity, or one could move pods to a node that another removes.
So all methods share one ``DisruptionPlanBuilder`` object. A method calls ``simulate`` to see where the pods of some
nodes would run, then ``disrupt`` to commit to that result, or ``record_blocker`` to report why a node has to wait.

A few methods add to ``actions`` without ``disrupt``, such as for a NodeClaim that has no node. They must add to
``disrupted`` themselves, and count the node in ``budgets`` if those apply.

Sets of names here mix Node names and NodeClaim names, because a NodeClaim has no Node until its instance has joined.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Final

import msgspec

from agent.core.consolidation.savings import Replacement
from agent.core.disruption.disrupt_actions import DisruptActionFactory, with_shared_replacements
from agent.core.disruption.nodes_awaiting_pods import find_reserved_nodes
from agent.core.disruption.simulation import RemovalSimulation, simulate
from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.nodepool_budgets import BudgetTracker
from agent.core.disruption_blockers.running_gangs import blockers_for_pending_gangs, group_by_shared_gangs
from agent.core.draining.workloads.awaited_replacements import (
    consolidation_paused_until,
)
from agent.core.provisioning.provisioner import may_launch
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.core.verification.pod_moves import check_pods_rescheduled
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import ClaimName, PodKey
from agent.model.reasons import BlockedNode, ReasonCode


class ConsolidationFindings(msgspec.Struct, frozen=True):
    """What consolidation has found out in this cycle, apart from its disruptions. Empty if it has not run."""

    consolidatable: tuple[ClaimName, ...] = ()
    """The nodes that the consolidation search may consider."""
    excluded_targets: frozenset[str] = frozenset()
    """The names of the nodes and NodeClaims that consolidation must not move pods to."""
    unconsolidatable: tuple[BlockedNode, ...] = ()
    """The nodes whose consolidation is not worthwhile, each with the explanation."""
    finishing: tuple[ClaimName, ...] = ()
    """The nodes that consolidation would remove once their Jobs and other run-once pods have finished."""


class DisruptionPlanBuilder:
    """The disruptions decided so far in this cycle, with methods to simulate and add more."""

    def __init__(
        self,
        cluster: ClusterState,
        candidates: Sequence[Candidate],
        pods: Iterable[Pod],
        result: SchedulingResult,
        pod_event_times: Mapping[str, datetime],
    ) -> None:
        """Start a plan without disruptions.

        Args:
            cluster: The current state.
            candidates: The nodes that may be considered for disruption.
            pods: The pods that provisioning has just scheduled.
            result: Where it placed them.
            pod_event_times: When a pod arrived on a node or left it, by NodeClaim name; only this cycle's events.
        """
        # What the plan starts from.
        self.cluster: Final = cluster
        self.candidates: Final = candidates
        self.pod_event_times: Final = pod_event_times
        pods = tuple(pods)
        self.gang_blockers: Final = blockers_for_pending_gangs(cluster, pods)
        """A blocker, by NodeClaim name, for each unused node whose gang (PodGroup) still waits for its other nodes."""
        self.reserved_nodes: Final = find_reserved_nodes(cluster, result)
        """The names of the nodes and NodeClaims whose free capacity is meant for evicted or preempting pods."""

        # The decisions, which ``disrupt`` keeps consistent with each other.
        self.pods = pods
        """The pods that this plan schedules. ``disrupt`` adds those of the disrupted nodes."""
        self.result = result
        """The placements and launches for ``pods``."""
        self.budgets: Final = BudgetTracker(cluster)
        self._counted_in_budgets: set[tuple[ClaimName, ReasonCode]] = set()
        self.actions: list[DisruptNode] = []
        self.disrupted: set[str] = set()
        """The names of the nodes and NodeClaims that this plan disrupts."""

        # Findings, to which any step may add. They do not affect ``simulate`` or ``disrupt``.
        self.blocked: list[BlockedNode] = []
        """The nodes that a method would disrupt, each with what prevents it. A node can have an entry for each reason.

        Later steps read and rewrite the entries: ``terminate_first``, ``run_in_order`` and ``waiting_for_jobs``.
        """
        self.unschedulable_pods: set[PodKey] = set()
        """The pods that fit nowhere in some simulation that may launch nodes. Consolidation's do not count."""
        self.recheck_times: list[datetime] = []
        """The times at which the decision may change just because time has passed."""
        if consolidation_resumes_at := cluster.once(consolidation_paused_until):
            self.recheck_times.append(consolidation_resumes_at)
        self.consolidation = ConsolidationFindings()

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

        The only change to the plan is that pods which fit nowhere are added to ``unschedulable_pods``.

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
            launch=launch and may_launch(self.cluster.snapshot),
        )
        simulation = simulate(self.cluster, inputs, self.result, candidates, reason, apply_limits=apply_limits)
        if inputs.may_launch and not policy_of(reason).is_consolidation:
            self.unschedulable_pods |= simulation.unschedulable_pods
        return simulation

    def empty_simulation(self) -> RemovalSimulation:
        """Return a simulation in which no pod moves and nothing is launched."""
        return RemovalSimulation(Replacement(self.result, ()))

    def with_pods_of(self, candidates: Iterable[Candidate]) -> tuple[Pod, ...]:
        """Return the pods scheduled so far in this plan, together with the pods of these nodes."""
        pods_by_key = {pod.key: pod for pod in self.pods}
        for candidate in candidates:
            for pod in candidate.pods:
                pods_by_key[pod.key] = pod
        return tuple(pods_by_key.values())

    def record_blocker(self, node_name: str, blocker: DisruptionBlocker, reason: ReasonCode) -> None:
        """Record what blocks the node's disruption for this reason, and request a cycle for when that ends."""
        self.blocked.append(blocker.as_blocked_node(node_name, reason))
        if blocker.until is not None:
            self.recheck_times.append(blocker.until)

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
                It must be newer than the last call of ``disrupt``: its result replaces ``self.result``, so the
                placements and launches of a call in between would be lost.
            immediately: Drain the nodes now, and do not verify the new placements. Otherwise a node is drained only
                when its replacements are ready.

        Raises:
            PlanInvalid: A pod of these nodes would not fit on its new node.
        """
        if simulation is None:
            simulation = self.empty_simulation()
        result = simulation.replacement.result
        # This comes before any change to the plan, so that an invalid disruption leaves no trace.
        if not immediately:
            check_pods_rescheduled(
                self.cluster, {c.node.name for c in candidates}, result, simulation.unschedulable_pods
            )

        factory = DisruptActionFactory(self.cluster, candidates, self.result, simulation.replacement)
        actions: dict[ClaimName, DisruptNode] = {}
        for candidate in candidates:
            name = candidate.claim.name
            self.disrupted |= {name, candidate.node.name}
            actions[name] = factory.create(candidate, reason, messages[name], immediately=immediately)
        if not immediately:
            # A gang restarts as a whole, so none of its nodes is drained before all replacements are ready.
            for group in group_by_shared_gangs(candidates):
                actions |= with_shared_replacements({c.claim.name: actions[c.claim.name] for c in group})

        self.actions += actions.values()
        self.pods = self.with_pods_of(candidates)
        self.result = msgspec.structs.replace(result, failures=(*result.failures, *simulation.failures))
        for candidate in candidates:
            self.use_budget(candidate, reason)

    def nodes_expecting_pods(self) -> frozenset[str]:
        """Return the names of the nodes and NodeClaims whose free capacity is meant for pods that have not arrived."""
        expecting: set[str | None] = set()
        real_pods = {pod.key for pod in self.pods if pod.placeholder_for is None}
        for placement in self.result.placements:
            if placement.pod in real_pods:
                expecting.add(placement.node)
        for claim in self.cluster.snapshot.claims:
            if not claim.is_true("Initialized"):
                expecting.update((claim.name, claim.node_name))
        return self.reserved_nodes.union(name for name in expecting if name)

    def taintable_nodes(self) -> Iterator[tuple[NodeClaim, Node]]:
        """Yield the nodes that are not being removed, and whose NodeClaim has no action in progress."""
        snapshot = self.cluster.snapshot
        for claim in snapshot.claims:
            node = self.cluster.node_of(claim)
            is_disrupted = claim.is_being_removed or claim.name in self.disrupted
            if node is not None and not is_disrupted and claim.name not in snapshot.busy:
                yield claim, node
