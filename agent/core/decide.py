"""The decision: a pure function from everything that is known to everything that one cycle will do.

It has five phases, each a function below: prepare, existing nodes, buy and disrupt, drain, report. Every part runs
behind the fault barrier, with the result that counts if it fails. CONTRIBUTING.md shows a pod's way through it.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime

import msgspec
from msgspec.structs import replace

from agent.core.backoffs import Backoffs
from agent.core.cluster import ClusterState
from agent.core.disruption import recommendations
from agent.core.disruption.deleted_claims import (
    hold_of_deleted,
    return_to_pool,
    unblock_pool_deletions,
    with_kept_nodes,
)
from agent.core.disruption.disrupt import Disruption, plan_disruption
from agent.core.disruption.holds import Hold, lasting_hold
from agent.core.disruption.large_savings import waste_by_pool
from agent.core.disruption.recent_moves import evicted_requests, failed_moves, moves_past_replacements, recent_moves
from agent.core.failing_pods import recent_evictions
from agent.core.health import UNHEALTHY
from agent.core.lifecycle import (
    claims,
    data_records,
    dead_nodes,
    earlier_clusters,
    fixed_drains,
    hand_over,
    launch_backoff,
    load_balancers,
    node_pools,
    orphans,
    stored_state,
    target_registration,
    termination,
)
from agent.core.lifecycle.certificate_requests import reviews
from agent.core.lifecycle.drain_steps import Drains
from agent.core.lifecycle.memory import next_memory
from agent.core.lifecycle.opening import with_nominations
from agent.core.lifecycle.pod_events import pod_events
from agent.core.lifecycle.replicas import served_before_moves
from agent.core.lifecycle.serving_certificates import notices as serving_notices
from agent.core.lifecycle.unbound import Unbound, track_unbound_pods
from agent.core.parts import FaultBarrier
from agent.core.provisioning import capacity_buffers, node_overlays
from agent.core.provisioning.baking import BakingPlan, plan_baking, with_baked_images
from agent.core.provisioning.provisioner import Provisioned, provision, with_overrides
from agent.core.provisioning.request_progress import Answers, answer_requests
from agent.core.provisioning.shares import with_turns
from agent.core.scheduling.input import SchedulingResult
from agent.core.scheduling.offerings import price_of
from agent.core.verification import PlanInvalid
from agent.model import names
from agent.model.actions import Action, DeleteClaim, DisruptNode, RecordPodEvent
from agent.model.kubernetes import Node, NodeClaim
from agent.model.names import ClaimName, PodKey
from agent.model.plan import Bug, Memory, Notice, Plan, Price, Snapshot, StoredState
from agent.model.reasons import Reason, Refusal

WRONG_ANSWERS = 5
"""How often provisioning is retried after an invalid result, each time without the affected pods. If the result is
still invalid, nothing is bought.
"""


class _Existing(msgspec.Struct, frozen=True):
    """What is decided about the NodeClaims and instances that exist."""

    actions: tuple[Action, ...]
    statuses: tuple[Action, ...]
    """Writes that can wait until launches and disruptions have begun."""
    pod_events: tuple[RecordPodEvent, ...]
    notices: tuple[Notice, ...]
    holds: StoredState
    memory: Memory
    prices: dict[ClaimName, int]
    """The hourly price of each NodeClaim that was not being deleted, in nano-dollars."""
    times: tuple[datetime | None, ...]


def decide(seen: Snapshot, *, tolerant: bool = False) -> Plan:
    """Return the plan for a snapshot: the actions to take now, with a reason for each action and refusal.

    Args:
        seen: The snapshot.
        tolerant: If a part of the decision raises, record a fault in the plan and go on without that part.
    """
    parts = FaultBarrier(tolerant=tolerant)
    cluster = _prepare(seen, parts)
    existing = _manage_existing(cluster, parts)
    after = parts.run("NodeClaims that are given up", cluster, stored_state.with_deletions, cluster, existing.actions)
    may_buy = not stored_state.is_unwritten(seen, existing.holds)
    provisioned, disrupted = _buy_and_disrupt(after, existing.pod_events, parts, buy=may_buy)
    existing = _drain(replace(cluster, undeleted=after.undeleted), existing, provisioned.result, parts)
    return _report(seen, after, existing, provisioned, disrupted, parts)


def _prepare(seen: Snapshot, parts: FaultBarrier) -> ClusterState:
    """Index the snapshot, and bring up to date what earlier decisions have stored, such as back-offs."""
    snapshot = stored_state.with_unwritten_state(seen)
    snapshot = parts.run("offerings at risk", snapshot, recommendations.with_risky_offerings, snapshot)
    cluster = ClusterState.of(snapshot)
    cluster = parts.run("nodes that their data keeps", cluster, with_kept_nodes, cluster)
    return parts.run("pauses between purchases", cluster, stored_state.with_backoffs, cluster)


def _manage_existing(cluster: ClusterState, parts: FaultBarrier) -> _Existing:
    """Decide the next step of every NodeClaim, what becomes of instances without one, and who may join."""
    snapshot = cluster.snapshot
    stored = cluster.snapshot.stored
    steps = {
        claim.name: parts.run(f"the next step of NodeClaim {claim.name}", claims.Step(), _next_step, cluster, claim)
        for claim in snapshot.claims
        if claim.name not in snapshot.busy and claim.meta.deleted_at is None
    }
    asleep = orphans.Sweep((), (), snapshot.memory.orphans, stored.instances)
    swept = parts.run("instances without a NodeClaim", asleep, orphans.sweep, cluster)
    certificates = parts.run("certificate requests", (), reviews, cluster)

    events, pods_seen = parts.run("pods that came and went", ((), snapshot.memory.pods), pod_events, cluster)
    memory = parts.run("the memory", snapshot.memory, next_memory, cluster, steps, swept, pods_seen)
    joined = frozenset(pool for n, s in steps.items() if s.joined and (pool := cluster.claim[n].pool) is not None)
    moved = parts.run("pods that have moved", stored.moved, recent_moves, cluster)
    return _Existing(
        actions=(*(action for step in steps.values() for action in step.actions), *swept.actions, *certificates),
        statuses=(
            *parts.run("target groups", (), target_registration.target_group_changes, cluster),
            *parts.run("protected mode", (), node_pools.protect, cluster, memory.join_failures, joined),
            *parts.run("deleted pools", (), unblock_pool_deletions, cluster),
            *parts.run("cancelled hand-overs", (), hand_over.cancellations, cluster),
            *events,
            *parts.run("statuses of NodePools", (), node_pools.status_writes, cluster, memory.recent_joins),
        ),
        pod_events=events,
        notices=(
            *(notice for step in steps.values() for notice in step.notices),
            *swept.notices,
            *parts.run("nodes without a NodeClaim", (), orphans.stray_nodes, cluster),
            *parts.run("earlier clusters", (), earlier_clusters.notices, snapshot),
            *parts.run("unused data", (), data_records.notices, cluster),
            *parts.run("data on spot", (), data_records.spot_notices, cluster),
            *parts.run("faults of manifests", (), node_pools.notices, cluster),
            *parts.run("target groups", (), target_registration.notices, cluster),
            *parts.run("serving certificates", (), serving_notices, cluster),
        ),
        holds=replace(
            stored,
            instances=swept.held,
            at_risk=parts.run("offerings at risk", stored.at_risk, recommendations.at_risk, snapshot),
            moved=moved,
            served=parts.run("what moves must restore", stored.served, served_before_moves, cluster, moved),
        ),
        memory=memory,
        prices=parts.run("the price", dict[ClaimName, int](), _prices, cluster),
        times=tuple(step.next_at for step in steps.values()),
    )


def _buy_and_disrupt(
    cluster: ClusterState, events: Sequence[RecordPodEvent], parts: FaultBarrier, *, buy: bool
) -> tuple[Provisioned, Disruption]:
    """Find nodes for the pods that need one, then decide which nodes go.

    If ``buy`` is False, no nodes are bought for pods. If provisioning fails, no node is disrupted either.
    """
    if not buy:
        cluster = _with_flags(cluster, provision=False)
    # Without provisioning, nodes to which pods are on their way would look empty.
    failed = _with_flags(cluster, disrupt=False), Provisioned((), SchedulingResult(), ())
    cluster, provisioned = parts.run("nodes for pods", failed, _provision_with_retries, cluster, parts)
    asked = (provisioned.pods, provisioned.result, events, parts)
    return provisioned, parts.run("disruption", Disruption(provisioned.result), plan_disruption, cluster, *asked)


def _drain(cluster: ClusterState, existing: _Existing, scheduled: SchedulingResult, parts: FaultBarrier) -> _Existing:
    """Add the next step of every node that is being drained, now that the places of its pods are known."""
    drains = Drains(cluster, scheduled)
    steps = list[claims.Step | None]()
    for claim in cluster.snapshot.claims:
        if claim.meta.deleted_at is not None and claim.name not in cluster.snapshot.busy:
            steps.append(parts.run(f"the next step of NodeClaim {claim.name}", None, _end_step, cluster, drains, claim))
    for node in cluster.replaced():
        if node.name not in cluster.snapshot.busy:
            steps.append(parts.run(f"the drain of node {node.name}", None, _fixed_step, cluster, drains, node))
    found = [step for step in steps if step is not None]
    return replace(
        existing,
        actions=(*(action for step in found for action in step.actions), *existing.actions),
        notices=(*(notice for step in found for notice in step.notices), *existing.notices),
        times=(*(step.next_at for step in found), *existing.times),
    )


def _report(
    seen: Snapshot,
    cluster: ClusterState,
    existing: _Existing,
    provisioned: Provisioned,
    disrupted: Disruption,
    parts: FaultBarrier,
) -> Plan:
    """Derive what follows from the placements, such as statuses and bakes, and put all results into the plan."""
    # Pods of nodes that go may share a new node with pending ones, so launches for both are in one result.
    scheduled = disrupted.scheduled
    unbound = parts.run("pods that are not bound", Unbound(), track_unbound_pods, cluster, scheduled.placements)
    answers = parts.run("ProvisioningRequests", Answers(), answer_requests, cluster, scheduled)
    baking = parts.run("baking", BakingPlan(), plan_baking, cluster, scheduled)
    launches = parts.run("turns of launches", scheduled.launches, with_turns, scheduled.launches, provisioned.pods)
    actions: tuple[Action, ...] = (
        *existing.actions,
        *parts.run("offerings of launches", (), with_overrides, cluster, launches),
        *parts.run("load balancers", disrupted.actions, load_balancers.with_traffic_kept, cluster, disrupted.actions),
        *existing.statuses,
        *parts.run("statuses of NodeOverlays", (), node_overlays.statuses, cluster),
        *parts.run("statuses of CapacityBuffers", (), capacity_buffers.statuses, cluster, scheduled),
        *answers.actions,
    )
    actions = parts.run("nominations", actions, with_nominations, cluster, actions, scheduled.placements)
    actions = parts.run("baked images", actions, with_baked_images, cluster, baking, actions)

    evicted = parts.run("pods that were evicted", seen.memory.evicted, evicted_requests, cluster)
    started = provisioned.backoffs | disrupted.backoffs | unbound.refused
    started |= parts.run("moves that failed", Backoffs(), failed_moves, cluster, evicted)
    started |= parts.run("replacements that stayed empty", Backoffs(), moves_past_replacements, cluster)
    held = replace(existing.holds, backoffs=existing.holds.backoffs | started)
    memory = replace(
        existing.memory,
        unconsolidatable=disrupted.unconsolidatable,
        unused_images=baking.unused_images,
        placed=unbound.waiting,
        waste=parts.run("waste", seen.memory.waste, cluster.once, waste_by_pool),
        kubelet_evictions=parts.run("evictions by kubelets", {}, recent_evictions, seen),
        evicted=evicted,
        holds=stored_state.unwritten(seen.approvals.holds, held),
    )
    times = (*existing.times, scheduled.next_at, disrupted.next_at, unbound.next_at, answers.next_at, baking.next_at)
    faults = (*seen.faults, *parts.faults)
    return Plan(
        now=seen.now,
        actions=actions,
        placements=scheduled.placements,
        refusals=_with_fault_refusals(scheduled.refusals, faults),
        placeholders={pod.key: pod.placeholder_for for pod in provisioned.pods if pod.placeholder_for is not None},
        blocked=disrupted.blocked,
        consolidatable=disrupted.consolidatable,
        no_destinations=disrupted.no_destinations,
        notices=(*_pause_notices(seen), *existing.notices, *provisioned.notices, *disrupted.notices),
        faults=faults,
        holds=held,
        price=_plan_price(existing.prices, actions, scheduled),
        memory=memory,
        next_at=min(filter(None, (*times, launch_backoff.next_at(cluster, held))), default=None),
    )


def _next_step(cluster: ClusterState, claim: NodeClaim) -> claims.Step:
    machine = cluster.machine_of(claim)
    node = cluster.node_of(claim)
    if node is not None and node.meta.deleted_at is not None:
        node = None  # whoever has deleted the Node has given its data up
    is_stopped = machine is not None and machine.state == "stopped"
    if is_stopped and node is not None and (hold := lasting_hold(cluster, node, is_dead=True)) is not None:
        kept = _kept(node, f"the instance of node {node.name} is stopped. Start it again: it is not replaced", hold)
        return replace(kept, actions=dead_nodes.evictions(cluster, claim))
    step = claims.next_trial_step(cluster, claim) if claim.is_trial else claims.next_step(cluster, claim)
    faults = [one.reason for one in step.actions if isinstance(one, DeleteClaim) and one.reason.code == UNHEALTHY]
    if faults and node is not None and (hold := lasting_hold(cluster, node)) is not None:
        return _kept(node, f"{faults[0].message}. Mend its machine: it is not replaced", hold)
    if claim.uid in cluster.snapshot.memory.failed_checks and not claim.is_leaving:
        return replace(step, actions=(*step.actions, *dead_nodes.evictions(cluster, claim)))
    return step


def _end_step(cluster: ClusterState, drains: Drains, claim: NodeClaim) -> claims.Step:
    if (step := return_to_pool(cluster, claim)) is not None:
        return step
    node = cluster.node_of(claim)
    if node is not None and (hold := hold_of_deleted(cluster, claim)) is not None:
        machine = cluster.machine_of(claim)
        stopped = " and its instance is stopped" if machine is not None and machine.state == "stopped" else ""
        return _kept(node, f"node {node.name} stays although its NodeClaim is deleted{stopped}", hold)
    return termination.next_step(cluster, claim, drains)


def _fixed_step(cluster: ClusterState, drains: Drains, node: Node) -> claims.Step:
    if (hold := lasting_hold(cluster, node)) is not None:
        return _kept(node, f"node {node.name} is not emptied", hold)
    return fixed_drains.next_step(cluster, drains, node)


def _kept(node: Node, what: str, hold: Hold) -> claims.Step:
    reason = Reason("NodeKept", f"{what}, because {hold.message}")
    return claims.Step(notices=(Notice("Node", node.name, reason, uid=node.meta.uid),))


def _provision_with_retries(cluster: ClusterState, parts: FaultBarrier) -> tuple[ClusterState, Provisioned]:
    """Plan nodes for the pending pods, and return (cluster, result).

    A bug can make the result fail verification. If ``parts.tolerant`` is set, the affected pods are then removed from
    the cluster state and planning is repeated. The returned cluster lacks those pods.
    """
    for _ in range(WRONG_ANSWERS if parts.tolerant else 0):
        try:
            return cluster, provision(cluster)
        except PlanInvalid as error:
            parts.failed("nodes for pods", error, error.pods)
            kept = tuple(pod for pod in cluster.snapshot.pods if pod.key not in error.pods)
            cluster = cluster.reindexed(replace(cluster.snapshot, pods=kept))
    return cluster, provision(cluster)


def _with_flags(cluster: ClusterState, **changes: bool) -> ClusterState:
    """Return the cluster with the given flags of its snapshot changed."""
    return replace(cluster, snapshot=replace(cluster.snapshot, **changes))


def _with_fault_refusals(refusals: Iterable[Refusal], faults: Iterable[Bug]) -> tuple[Refusal, ...]:
    """Return the refusals, with one that names the bug for each pod that a fault leaves without a node."""
    told = dict[PodKey, Reason]()
    for fault in faults:
        is_invalid = fault.error == PlanInvalid.__name__
        what = "what was decided for it contradicts itself" if is_invalid else f"the code for {fault.part} has failed"
        told |= dict.fromkeys(fault.pods, Reason("PlanFault", f"{what}, which is a bug in Joinery ({fault.message})"))
    others = (refusal for refusal in refusals if refusal.pod not in told)
    return (*others, *(Refusal(pod, (("", told[pod]),)) for pod in sorted(told)))


def _pause_notices(snapshot: Snapshot) -> tuple[Notice, ...]:
    """Return a notice if Joinery is paused, so that users see why their pods wait. Otherwise return nothing."""
    if not snapshot.approvals.paused:
        return ()
    sentence = "paused: no more nodes are launched or disrupted until `joinery resume`; what is under way is finished"
    return (Notice("Namespace", names.NAMESPACE, Reason("Paused", sentence), namespace=names.NAMESPACE),)


def _prices(cluster: ClusterState) -> dict[ClaimName, int]:
    return {c.name: price_of(cluster, c) for c in cluster.snapshot.claims if c.meta.deleted_at is None}


def _plan_price(prices: Mapping[ClaimName, int], actions: Iterable[Action], scheduled: SchedulingResult) -> Price:
    """Return the hourly price of all NodeClaims before the plan and after it, and a lower bound for the latter."""
    going = {action.claim.name for action in actions if isinstance(action, DisruptNode | DeleteClaim)}
    kept = sum(price for name, price in prices.items() if name not in going)
    return Price(sum(prices.values()), kept + scheduled.price_nano_usd, kept + scheduled.lower_bound_nano_usd)
