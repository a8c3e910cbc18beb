"""Collects the disruptions of one cycle, so that each method decides as if the earlier decisions were carried out.

Without that, two methods could count on the same free capacity, or one could move pods to a node that another removes.
So all methods share one ``DisruptionPlanBuilder`` object. A method calls ``simulate`` to see where the pods of some
nodes would run, then ``disrupt`` to commit to that result, or ``record_blocker`` to report why a node has to wait.

A few methods add to ``actions`` without ``disrupt``, such as for a NodeClaim that has no node. They must add to
``disrupted`` themselves, and count the node in ``budgets`` if those apply.

Sets of names here mix Node names and NodeClaim names, because a NodeClaim has no Node until its instance has joined.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime

import msgspec

from agent.core.consolidation.savings import Replacement
from agent.core.disruption.simulation import RemovalSimulation, simulate
from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.blocking_rules import drain_deadline
from agent.core.disruption_blockers.candidates import STUCK_NODE_TIMEOUT, Candidate
from agent.core.disruption_blockers.nodepool_budgets import BudgetTracker
from agent.core.disruption_blockers.running_gangs import blockers_for_pending_gangs, group_by_shared_gangs
from agent.core.draining.eviction_order import deletion_requested_at
from agent.core.draining.workloads.awaited_replacements import (
    consolidation_paused_until,
    terminating_without_replacement,
)
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.provisioning.provisioner import build_scheduling_input, may_launch
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.pod_classification import find_preemptors, is_expendable, is_reschedulable, pods_launched_for
from agent.core.scheduling.unrepeatable_work import never_started
from agent.core.state.cluster import ClusterState, StateNode, object_ref
from agent.core.state.node_disruptions import NodeDisruption, Urgency, policy_of
from agent.core.verification.pod_moves import check_pods_rescheduled
from agent.model.actions import DisruptNode, Launch
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import ClaimName, NodeName, PodKey
from agent.model.reasons import BlockedNode, Reason, ReasonCode, format_duration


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
        self.cluster = cluster
        self.candidates = candidates
        self.pods = tuple(pods)
        """The pods that this plan schedules. ``disrupt`` adds those of the disrupted nodes."""
        self.result = result
        """The placements and launches for ``pods``."""
        self.budgets = BudgetTracker(cluster)
        self._counted_in_budgets: set[tuple[ClaimName, ReasonCode]] = set()
        self.actions: list[DisruptNode] = []
        self.disrupted: set[str] = set()
        """The names of the nodes and NodeClaims that this plan disrupts."""
        self.blocked: list[BlockedNode] = []
        """The nodes that a method would disrupt, each with what prevents it. A node can have an entry for each reason.

        Later steps read and rewrite the entries: ``terminate_first``, ``plan_disruption`` and ``waiting_for_jobs``.
        """
        self.unschedulable_pods: set[PodKey] = set()
        """The pods that fit nowhere in some simulation that may launch nodes. Consolidation's do not count."""
        self.recheck_times: list[datetime] = []
        """The times at which the decision may change just because time has passed."""
        if consolidation_resumes_at := cluster.once(consolidation_paused_until):
            self.recheck_times.append(consolidation_resumes_at)
        self.consolidation = ConsolidationFindings()
        self.gang_blockers = blockers_for_pending_gangs(cluster, self.pods)
        """A blocker, by NodeClaim name, for each unused node whose gang (PodGroup) still waits for its other nodes."""
        self.reserved_nodes = _reserved_replacements(cluster, result) | _nominated_nodes(cluster)
        """The names of the nodes and NodeClaims whose free capacity is meant for evicted or preempting pods."""
        self.pod_event_times = pod_event_times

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
        launches = simulation.replacement.launches
        result = simulation.replacement.result
        # This comes before any change to the plan, so that an invalid disruption leaves no trace.
        if not immediately:
            check_pods_rescheduled(
                self.cluster, {c.node.name for c in candidates}, result, simulation.unschedulable_pods
            )

        matcher = _ReplacementMatcher(self.cluster, self.result, simulation.replacement)
        old_price = sum(c.price for c in candidates) or 1  # an unknown price is 0, and this is a divisor
        new_price = sum(launch.price_nano_usd for launch in launches)
        actions: dict[ClaimName, DisruptNode] = {}
        for candidate in candidates:
            launch_ids, awaited_claims = matcher.assign(candidate)
            self.disrupted |= {candidate.claim.name, candidate.node.name}
            message_suffix = _describe_run_once_pods(self.cluster, candidate, reason) + _describe_lost_data(
                self.cluster, candidate
            )
            # If nodes at $3 and $1 are replaced by one at $2, their shares are $1.50 and $0.50.
            share_of_new_price = new_price * candidate.price // old_price
            actions[candidate.claim.name] = DisruptNode(
                reason=Reason(reason, messages[candidate.claim.name] + message_suffix),
                claim=object_ref(candidate.claim.meta),
                node=object_ref(candidate.node.meta),
                pool=candidate.pool.name,
                savings_nano_usd=candidate.price - share_of_new_price,
                replacements=tuple(sorted(launch_ids)),
                waits_for=() if immediately else tuple(sorted(awaited_claims)),
                expendable=pods_needing_no_node(self.cluster, candidate.node.name),
                deadline=drain_deadline(self.cluster, candidate, reason),
            )
        if not immediately:
            # A gang restarts as a whole, so none of its nodes is drained before all replacements are ready.
            for group in group_by_shared_gangs(candidates):
                actions |= _with_shared_replacements({c.claim.name: actions[c.claim.name] for c in group})

        self.actions += actions.values()
        self.pods = self.with_pods_of(candidates)
        self.result = msgspec.structs.replace(result, failures=(*result.failures, *simulation.failures))
        for candidate in candidates:
            self.use_budget(candidate, reason)

    def claims_awaiting_pods(self) -> set[ClaimName]:
        """Return the NodeClaims that were launched for a pod which has yet to move, and may still move there.

        Their nodes look empty, but must not be removed.
        """
        moving = pods_yet_to_move(self.cluster)
        if not moving:
            return set()
        moving_pods = [pod for pod in self.cluster.snapshot.pods if pod.key in moving]
        # A NodeClaim no longer awaits a pod that will reliably go to another node. While a pod is terminating, no
        # placement is reliable: the capacity that its replacement pod needs may still look free.
        is_any_terminating = any(pod.meta.deleted_at is not None for pod in moving_pods)
        destinations = {} if is_any_terminating else self._reliable_destinations(moving_pods)

        awaiting: set[ClaimName] = set()
        for claim in self.cluster.snapshot.claims:
            for key in pods_launched_for(claim):
                goes_elsewhere = key in destinations and destinations[key] != claim.node_name
                if key in moving and not goes_elsewhere:
                    awaiting.add(claim.name)
                    break
        return awaiting

    def _reliable_destinations(self, pods: Iterable[Pod]) -> dict[PodKey, str]:
        """Return the existing node that the plan has chosen for each pod, if kube-scheduler will probably agree."""
        idle_nodes = {node.name for node in self.cluster.snapshot.nodes if node.is_idle}
        planned_nodes = {placement.pod: placement.node for placement in self.result.placements}
        destinations: dict[PodKey, str] = {}
        for pod in pods:
            node_name = planned_nodes.get(pod.key)
            if node_name is None:
                continue
            # kube-scheduler avoids nodes with the idle taint, and nodes that run other replicas of the pod.
            if node_name not in idle_nodes and node_name not in replicas_of(self.cluster, pod.owner_uid).count_by_node:
                destinations[pod.key] = node_name
        return destinations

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


class _ReplacementMatcher:
    """Works out which new nodes replace which old node, after several nodes were simulated together."""

    def __init__(self, cluster: ClusterState, before: SchedulingResult, replacement: Replacement) -> None:
        launches = replacement.launches
        self._launch_by_id = {launch.id: launch for launch in launches}
        self._placement_by_pod = {placement.pod: placement for placement in replacement.result.placements}
        self._starting_claim_by_node: dict[str | None, ClaimName] = {
            claim.node_name: claim.name
            for claim in cluster.snapshot.claims
            if claim.node_name is not None and not cluster.is_ready_to_take_over(claim)
        }
        self._unassigned_static_launches: list[Launch] = [
            launch for launch in launches if cluster.pools_by_name[launch.draft.pool].replicas is not None
        ]
        self._incoming_pods_by_node: defaultdict[str | None, list[PodKey]] = defaultdict(list)
        for placement in before.placements:
            self._incoming_pods_by_node[placement.node].append(placement.pod)

    def assign(self, candidate: Candidate) -> tuple[set[int], set[ClaimName]]:
        """Return the IDs of the launches that replace the node, and the NodeClaims that its drain must wait for.

        Call it once for each node, because it uses up the launches of static pools.
        """
        # A pod that the plan had sent to this node needs the replacement as much as one that runs there.
        pod_keys = [pod.key for pod in candidate.pods] + self._incoming_pods_by_node[candidate.node.name]
        placements = [self._placement_by_pod[key] for key in pod_keys if key in self._placement_by_pod]
        launch_ids = {p.launch for p in placements if p.launch is not None and p.launch in self._launch_by_id}

        # A static pool (one with spec.replicas) replaces each of its nodes, whatever runs on it.
        for launch in self._unassigned_static_launches:
            if launch.draft.pool == candidate.pool.name:
                self._unassigned_static_launches.remove(launch)
                launch_ids.add(launch.id)
                break

        # The drain waits for every target node that is not ready, even if that was launched for other pods.
        awaited_claims = {self._launch_by_id[launch_id].draft.name for launch_id in launch_ids}
        for placement in placements:
            if placement.claim is not None:
                awaited_claims.add(ClaimName(placement.claim))
            if placement.node in self._starting_claim_by_node:
                awaited_claims.add(self._starting_claim_by_node[placement.node])
        return launch_ids, awaited_claims


def _with_shared_replacements(actions: Mapping[ClaimName, DisruptNode]) -> dict[ClaimName, DisruptNode]:
    """Return copies of the disruptions in which each node waits for the replacements of all of them."""
    launch_ids: set[int] = set()
    awaited_claims: set[ClaimName] = set()
    for action in actions.values():
        launch_ids.update(action.replacements)
        awaited_claims.update(action.waits_for)
    replacements = tuple(sorted(launch_ids))
    waits_for = tuple(sorted(awaited_claims))
    return {
        name: msgspec.structs.replace(action, replacements=replacements, waits_for=waits_for)
        for name, action in actions.items()
    }


def _describe_lost_data(cluster: ClusterState, candidate: Candidate) -> str:
    """Return a suffix for the disruption's message that names a volume on the node's disks, or "" if it has none."""
    volumes = cluster.local_volumes.get(candidate.node.name, ())
    if not volumes:
        return ""
    # A volume that no user has marked as disposable is the greater loss.
    volume = min(volumes, key=lambda volume: volume.is_disposable)
    data = "disposable data" if volume.is_disposable else "data"
    return f"; the {data} of {volume.owner} is lost with the node"


def _describe_run_once_pods(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> str:
    """Return a suffix for the disruption's message that says whether the node's run-once pods may finish first.

    Run-once pods, such as CI jobs, lose their work when they are evicted. If the node has none that must finish, the
    suffix names a pod that has never started, or is "".
    """
    if not candidate.must_finish_pods:
        for pod in cluster.pods_by_node.get(candidate.node.name, ()):
            if never_started(cluster.snapshot, pod):
                return f"; pod {pod.key} has never started ({pod.waiting or 'Pending'})"
        return ""

    first_pod = min(pod.key for pod in candidate.must_finish_pods)
    disruption = NodeDisruption.of_claim(
        cluster.snapshot, candidate.claim, candidate.node, None, candidate.pool, candidate.must_finish_pods
    )
    cannot_wait = (
        disruption.skips_graceful_drain or disruption.is_reclaimed or policy_of(reason).urgency is Urgency.REPAIR
    )
    if cannot_wait:
        return f"; the drain cannot wait for work that cannot be rerun, such as pod {first_pod}"
    limit = ""
    if (grace_seconds := candidate.claim.termination_grace_seconds) is not None:
        limit = f", for at most {format_duration(grace_seconds)} (terminationGracePeriod)"
    return f"; work that cannot be rerun, such as pod {first_pod}, may finish first{limit}"


def pods_needing_no_node(cluster: ClusterState, node_name: NodeName) -> tuple[PodKey, ...]:
    """Return the pods that an operator runs only for this node, and the expendable ones (such as low priority)."""
    pods = cluster.pods_by_node.get(node_name, ())
    return tuple(pod.key for pod in pods if pod.belongs_to_node or is_expendable(cluster.snapshot, pod))


def pods_yet_to_move(cluster: ClusterState) -> frozenset[PodKey]:
    """Return the pods that still have to move off nodes whose disruption began in an earlier cycle.

    A pod that has been terminating for ``STUCK_NODE_TIMEOUT`` is stuck and no longer counts, unless its controller
    creates the replacement pod only once it is gone.
    """
    now = cluster.snapshot.now
    keys: set[PodKey] = set()
    for _, node in cluster.disruptions():
        for pod in cluster.pods_by_node.get(node.name, ()):
            # ``deletion_requested_at`` is ``now`` for a pod that is not terminating, so every such pod counts.
            if is_reschedulable(pod) or deletion_requested_at(pod, now) > now - STUCK_NODE_TIMEOUT:
                keys.add(pod.key)
    keys.update(pod.key for pod in terminating_without_replacement(cluster))
    return frozenset(keys)


def _nominated_nodes(cluster: ClusterState) -> frozenset[str]:
    """Return the names of the nodes on which kube-scheduler is preempting pods for a pending one.

    The plan does not place that pending pod, so the capacity that it needs would look free.
    """
    preemptors = find_preemptors(cluster.snapshot, cluster.unbound_pods)
    return frozenset(pod.nominated_node for pod in cluster.unbound_pods if pod.nominated_node and pod.key in preemptors)


def _reserved_replacements(cluster: ClusterState, scheduled: SchedulingResult) -> frozenset[str]:
    """Return the names of the nodes and NodeClaims that were launched to replace nodes that are being disrupted.

    Such a node looks empty until the pods arrive, so other pods must not use its capacity. A replacement that has
    not joined yet is left out if ``scheduled`` places pods on it, because those pods already use up its capacity.
    """
    moving = set(pods_yet_to_move(cluster))
    for claim in cluster.snapshot.claims:
        # The action in progress on a busy NodeClaim may be its disruption, which the cluster does not show yet.
        if claim.name in cluster.snapshot.busy and (node := cluster.node_of(claim)) is not None:
            moving |= {pod.key for pod in cluster.pods_by_node.get(node.name, ())}
    if not moving:
        return frozenset()

    claims_with_placements = {placement.claim for placement in scheduled.placements}
    reserved: set[str] = set()
    for claim in cluster.snapshot.claims:
        if claim.name in claims_with_placements or claim.is_being_removed:
            continue
        if not moving.isdisjoint(pods_launched_for(claim)):
            reserved |= StateNode(cluster.node_of(claim), claim).names
    return frozenset(reserved)
