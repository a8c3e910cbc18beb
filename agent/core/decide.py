"""The decision: a pure function from everything that is known to everything that one cycle will do.

It covers, in this order: the next step of every NodeClaim, instances that have no NodeClaim, certificate requests of
joining machines, nodes for pending pods, disruption, and the statuses that people read. CONTRIBUTING.md has a diagram
of a pod's way through it.
"""

from collections.abc import Iterable, Sequence

import msgspec

from agent.core.cluster import ClusterState
from agent.core.disruption import recommendations
from agent.core.disruption.disrupt import Disruption, plan_disruption
from agent.core.disruption.recent_moves import recent_moves
from agent.core.lifecycle import backoff, claims, holds, node_pools, orphans, termination
from agent.core.lifecycle.certificate_requests import reviews
from agent.core.lifecycle.memory import next_memory
from agent.core.lifecycle.pod_events import pod_events
from agent.core.lifecycle.serving_certificates import notices as serving_notices
from agent.core.lifecycle.unbound import Unbound, track_unbound_pods
from agent.core.parts import FaultBarrier
from agent.core.provisioning import capacity_buffers, node_overlays
from agent.core.provisioning.baking import BakingPlan, plan_baking, with_baked_images
from agent.core.provisioning.provisioner import Provisioned, provision, with_overrides
from agent.core.provisioning.request_progress import Answers, answer_requests
from agent.core.scheduling.input import SchedulingResult
from agent.core.scheduling.offerings import price_of
from agent.core.verification import PlanInvalid
from agent.model import names
from agent.model.actions import Action, DeleteClaim, DisruptNode, RecordPodEvent
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Notice, Plan, Price, Snapshot
from agent.model.reasons import Reason, Refusal

WRONG_ANSWERS = 5
"""How often provisioning is retried after an invalid result, each time without the affected pods. If the result is
still invalid, nothing is bought.
"""


def decide(seen: Snapshot, *, tolerant: bool = False) -> Plan:
    """Return the plan for a snapshot: the actions to take now, with a reason for each action and refusal.

    Args:
        seen: The snapshot.
        tolerant: If a part of the decision raises, record a fault in the plan and go on without that part.
    """
    parts, snapshot = (
        FaultBarrier(tolerant=tolerant),
        recommendations.with_risky_offerings(holds.with_unwritten_holds(seen)),
    )
    cluster = ClusterState.of(snapshot)
    cluster = parts.run("pauses between purchases", cluster, holds.with_backoffs, cluster)
    steps = {
        claim.name: parts.run(
            f"the next step of NodeClaim {claim.name}", claims.Step(), _next_claim_step, cluster, claim
        )
        for claim in snapshot.claims
        if claim.name not in snapshot.busy
    }
    events, pods_seen = parts.run("pods that came and went", ((), snapshot.memory.pods), pod_events, cluster)
    asleep = orphans.Sweep((), (), snapshot.memory.orphans, snapshot.approvals.holds.instances)
    swept = parts.run("instances without a NodeClaim", asleep, orphans.sweep, cluster)
    held = msgspec.structs.replace(
        cluster.snapshot.approvals.holds, instances=swept.held, at_risk=recommendations.at_risk(snapshot)
    )
    stepped = [action for step in steps.values() for action in step.actions]
    left = parts.run("NodeClaims that are given up", cluster, holds.with_deletions, cluster, stepped)
    provisioned, disrupted = _provision_and_disrupt(left, events, parts, buy=not holds.is_unwritten(seen, held))
    # Pods of nodes that go may share a new node with pending ones, so launches for both are in one answer.
    scheduled = disrupted.scheduled
    waiting = parts.run("pods that are not bound", Unbound(), track_unbound_pods, cluster, scheduled.placements)
    paused = provisioned.backoffs | disrupted.backoffs | waiting.refused
    held = msgspec.structs.replace(held, backoffs=held.backoffs | paused)
    held = msgspec.structs.replace(held, moved=parts.run("pods that have moved", held.moved, recent_moves, cluster))
    answers = parts.run("ProvisioningRequests", Answers(), answer_requests, left, scheduled)
    past = (disrupted.failed, disrupted.unconsolidatable)
    memory = parts.run("the memory", snapshot.memory, next_memory, cluster, steps, swept, pods_seen, *past)
    baking = parts.run("baking", BakingPlan(), plan_baking, left, scheduled)
    memory = msgspec.structs.replace(memory, unused_images=baking.unused_images)
    unwritten = holds.unwritten(seen.approvals.holds, held)
    joined = frozenset(pool for n, s in steps.items() if s.joined and (pool := cluster.claim[n].pool) is not None)
    actions: tuple[Action, ...] = (
        *(action for step in steps.values() for action in step.actions),
        *swept.actions,
        *parts.run("certificate requests", (), reviews, cluster),
        *parts.run("offerings of launches", (), with_overrides, cluster, scheduled.launches),
        *disrupted.actions,
        *parts.run("protected mode", (), node_pools.protect, cluster, memory.join_failures, joined),
        *events,
        *parts.run("statuses of NodePools", (), node_pools.status_writes, cluster, memory.recent_joins),
        *parts.run("statuses of NodeOverlays", (), node_overlays.statuses, cluster),
        *parts.run("statuses of CapacityBuffers", (), capacity_buffers.statuses, cluster, scheduled),
        *answers.actions,
    )
    notices = (
        *_pause_notices(snapshot),
        *(notice for step in steps.values() for notice in step.notices),
        *swept.notices,
        *parts.run("faults of manifests", (), node_pools.notices, cluster),
        *parts.run("serving certificates", (), serving_notices, cluster),
        *provisioned.notices,
        *disrupted.notices,
    )
    prices = (scheduled.price_nano_usd, scheduled.lower_bound_nano_usd)
    price = parts.run("the price", Price(), _plan_price, cluster, actions, *prices)
    times = [step.next_at for step in steps.values()]
    times += [scheduled.next_at, disrupted.next_at, waiting.next_at, answers.next_at, baking.next_at]
    return Plan(
        now=snapshot.now,
        actions=with_baked_images(cluster, baking, actions),
        placements=scheduled.placements,
        refusals=(*scheduled.refusals, *_refusals_for_faults(parts)),
        blocked=disrupted.blocked,
        consolidatable=disrupted.consolidatable,
        notices=notices,
        faults=tuple(parts.faults),
        holds=held,
        price=price,
        memory=msgspec.structs.replace(memory, placed=waiting.waiting, holds=unwritten),
        next_at=min((time for time in (*times, backoff.next_at(cluster, held)) if time is not None), default=None),
    )


def _provision_and_disrupt(
    cluster: ClusterState, events: Sequence[RecordPodEvent], parts: FaultBarrier, *, buy: bool
) -> tuple[Provisioned, Disruption]:
    """Run provisioning, then disruption, and return both results.

    If ``buy`` is False, no nodes are bought for pods. If provisioning fails, no node is disrupted either.
    """
    if not buy:
        cluster = _with_flags(cluster, provision=False)
    left, provisioned = parts.run("nodes for pods", (None, None), _provision_with_retries, cluster, parts)
    if left is None or provisioned is None:
        # Nodes to which pods are on their way would look empty.
        left, provisioned = _with_flags(cluster, disrupt=False), Provisioned((), SchedulingResult(), ())
    asked = (provisioned.pods, provisioned.result, events, parts)
    disrupted = parts.run("disruption", Disruption(provisioned.result), plan_disruption, left, *asked)
    return provisioned, disrupted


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
            cluster = ClusterState.of(msgspec.structs.replace(cluster.snapshot, pods=kept))
    return cluster, provision(cluster)


def _with_flags(cluster: ClusterState, **changes: bool) -> ClusterState:
    """Return the cluster with the given flags of its snapshot changed."""
    return msgspec.structs.replace(cluster, snapshot=msgspec.structs.replace(cluster.snapshot, **changes))


def _refusals_for_faults(parts: FaultBarrier) -> Iterable[Refusal]:
    """Yield a refusal (the reason why a pod gets no node) for each pod whose plan failed verification."""
    told = {pod: fault.message for fault in parts.faults for pod in fault.pods}
    for pod, message in sorted(told.items()):
        sentence = f"what was decided for it contradicts itself, which is a bug in Joinery ({message})"
        yield Refusal(pod, (("", Reason("PlanFault", sentence)),))


def _next_claim_step(cluster: ClusterState, claim: NodeClaim) -> claims.Step:
    if claim.meta.deleted_at is not None:
        return termination.next_step(cluster, claim)
    return claims.next_trial_step(cluster, claim) if claim.is_trial else claims.next_step(cluster, claim)


def _pause_notices(snapshot: Snapshot) -> tuple[Notice, ...]:
    """Return a notice if Joinery is paused, so that users see why their pods wait. Otherwise return nothing."""
    if not snapshot.approvals.paused:
        return ()
    sentence = "paused: no more nodes are launched or disrupted until `joinery resume`; what is under way is finished"
    return (Notice("Namespace", names.NAMESPACE, Reason("Paused", sentence), namespace=names.NAMESPACE),)


def _plan_price(cluster: ClusterState, actions: Iterable[Action], launched: int, least: int) -> Price:
    """Return three hourly prices for all NodeClaims together: before the plan, after it, and a lower bound for after.

    ``launched`` is the price of the plan's launches, and ``least`` is a lower bound for that price. All prices are in
    nano-dollars.
    """
    prices = {c.name: price_of(cluster, c) for c in cluster.snapshot.claims if c.meta.deleted_at is None}
    going = {action.claim.name for action in actions if isinstance(action, DisruptNode | DeleteClaim)}
    kept = sum(price for name, price in prices.items() if name not in going)
    return Price(sum(prices.values()), kept + launched, kept + least)
