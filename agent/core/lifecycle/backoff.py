"""Backs off launches for pods whose new nodes keep ending early, or cannot take them.

Any NodeClaim that ends counts, whatever the cause: EC2's answer, a message in the queue, a node that did not join, or
somebody's command. So does a node that has joined, if the pod for which it was bought needs yet another. Failures are
counted by "need", usually the pods' owner, because a pod that is lost with its node comes back under another name. The
API server's clock decides whether a claim is newer than the last failure.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.backoffs import (
    BackoffKind,
    Backoffs,
    active,
    after_failure,
    doubled,
    is_new_failure,
    keyed,
    kind_of,
    last,
    of_kind,
    remembered,
    stored,
    trimmed,
)
from agent.core.cluster import ClusterState
from agent.core.departures import REASONS, Urgency
from agent.core.scheduling.pods import is_reschedulable, promised_pods
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.moved import keep_old_names
from agent.model.names import PodKey, PoolName
from agent.model.plan import Backoff, Placement, StoredState
from agent.model.reasons import Reason, duration

STEADY: Final = timedelta(minutes=5)
"""A node that was ready for this long counts as a successful launch, whatever happens to it later."""
NOT_WANTED: Final = frozenset(code for code, policy in REASONS.items() if policy.urgency < Urgency.REPAIR)
"""Reasons for which a node goes because Joinery decided so."""
NOT_SERVED: Final = "NotServed"
"""The code of the failure that a new node cannot take its pod."""

_Need = tuple[BackoffKind, str]
"""The kind and the subject of a back-off: a workload, or a static pool."""


def backoffs(cluster: ClusterState) -> Backoffs:
    """Return all back-offs that are still remembered, with those of launches brought up to date.

    Such a back-off starts or grows when a new node fails or disappears early. It ends when a later node starts
    successfully.
    """
    current = remembered(cluster, stored(cluster.snapshot))
    ended = [claim for claim in cluster.snapshot.claims if _ended_unused(cluster, claim)]
    if not (current or ended):
        return current
    pods = {pod.key: pod for pod in cluster.snapshot.pods}
    failed = {
        (k, name): one
        for k in (BackoffKind.LAUNCH, BackoffKind.STATIC_POOL)
        for name, one in of_kind(current, k).items()
    }
    others = {
        key: one
        for key, one in current.items()
        if kind_of(key, one) not in {BackoffKind.LAUNCH, BackoffKind.STATIC_POOL}
    }
    failed = _unserved(cluster, failed, pods)
    for claim in sorted(ended, key=lambda c: (_end_time(c), c.name)):
        for need, pod in _needs(cluster, claim, pods).items():
            before = failed.get(need)
            if before is not None and before.claim == claim.name:
                why = _why(cluster, claim, first=False) or before.reason
                failed[need] = msgspec.structs.replace(before, reason=why, ended_at=_end_time(claim))
            elif is_new_failure(before, claim, _end_time(claim)):
                failed[need] = _next_backoff(cluster, need[0], claim, before, pod)
    # A failed claim may outlast the node that made up for it, as when its drain hangs. It must not count again.
    failed = _unserved(cluster, failed, pods) if ended else failed
    return trimmed(others | {kind.key(subject): one for (kind, subject), one in failed.items()})


def _unserved(
    cluster: ClusterState, failed: Mapping[_Need, Backoff], pods: Mapping[PodKey, Pod]
) -> dict[_Need, Backoff]:
    """Return the back-offs of the needs for which no node has started successfully since their last failure."""
    claims = cluster.snapshot.claims if failed else ()
    served = {need for claim in claims for need in _served_needs(cluster, claim, failed, pods)}
    return {need: backoff for need, backoff in failed.items() if need not in served}


def after_useless_nodes(cluster: ClusterState, pods: Iterable[Pod], placements: Iterable[Placement]) -> Backoffs:
    """Return the back-offs that start or grow because ``pods`` cannot use the nodes that were bought for them.

    That shows when another node is about to be bought for such a pod, or when its node goes and it has no other place.
    The first failure delays nothing, because Joinery may have learnt from that node.
    """
    snapshot = cluster.snapshot
    is_launched = {place.pod: place.launch is not None for place in placements}
    # Gangs have their own back-off.
    waiting = {
        pod.key: pod for pod in pods if pod.node_name is None and not pod.gang and is_launched.get(pod.key, True)
    }
    if not waiting:
        return {}
    started = dict[str, Backoff]()
    for claim in snapshot.claims:
        node = cluster.node_of(claim)
        pool = cluster.pool.get(claim.pool or PoolName(""))
        if node is None or pool is None or claim.is_trial:
            continue
        for pod in (waiting[key] for key in promised_pods(claim) if key in waiting):
            need = need_of(pod)
            before = last(snapshot, BackoffKind.LAUNCH, need)
            is_counted = before is not None and (before.claim == claim.name or _creation_time(claim) < before.ended_at)
            has_shown = pod.key in is_launched or claim.meta.deleted_at is not None
            if need in started or is_counted or not has_shown or not _is_useless(cluster, claim, node, pod):
                continue
            why = _why_useless(cluster, node)
            joined = node.meta.created_at
            backoff = after_failure(
                cluster, BackoffKind.LAUNCH, before, why, pool=pool, pod=pod.key, claim=claim.name, failed_at=joined
            )
            started[need] = backoff if before is not None else msgspec.structs.replace(backoff, until=snapshot.now)
    return keyed(BackoffKind.LAUNCH, started)


def _is_useless(cluster: ClusterState, claim: NodeClaim, node: Node, pod: Pod) -> bool:
    """Return whether the node was bought for this very pod, and serves neither its like nor another that waited."""
    there = _pods_of(cluster, claim)
    if pod.placeholder_for is not None:
        return not there and not claim.is_leaving
    joined = node.meta.created_at or cluster.snapshot.now
    is_namesake = (pod.meta.created_at or joined) > joined
    is_refused = last(cluster.snapshot, BackoffKind.SCHEDULER_REFUSES, pod.meta.uid or pod.key) is not None
    serves = any(need_of(one) == need_of(pod) or (one.meta.created_at or joined) < joined for one in there)
    return not (is_namesake or is_refused or serves)


def _why_useless(cluster: ClusterState, node: Node) -> Reason:
    pods = (pod for pod in cluster.pods_on.get(node.name, ()) if not pod.is_finished)
    largest = max(pods, key=lambda pod: (pod.requests.cpu_milli, pod.requests.memory_bytes), default=None)
    beside = f", where the largest other pod is {largest.key}" if largest is not None else ""
    return Reason(NOT_SERVED, f"the pod cannot run on node {node.name}{beside}")


def held_back(cluster: ClusterState, pods: Iterable[Pod], retried: Collection[PodKey] = ()) -> dict[PodKey, Reason]:
    """Return the pods for which no node may be launched now because of a back-off, each with the reason.

    The ``retried`` pods get a node although the scheduler has refused them.
    """
    snapshot, held = cluster.snapshot, dict[PodKey, Reason]()
    for pod in pods if stored(snapshot) else ():
        refused = active(snapshot, BackoffKind.SCHEDULER_REFUSES, pod.meta.uid or pod.key)
        if refused is not None and pod.key not in retried:
            held[pod.key] = refused.reason
        elif failed := active(snapshot, BackoffKind.LAUNCH, need_of(pod)) or active(
            snapshot, BackoffKind.LAUNCH, pod.key
        ):
            held[pod.key] = _pod_reason(failed)
    return held


def next_at(cluster: ClusterState, holds: StoredState) -> datetime | None:
    """Return when the next back-off ends that delays an unbound pod or a static pool, or None."""
    if not holds.backoffs:
        return None
    pods = {name for pod in cluster.unbound for name in (pod.meta.uid, need_of(pod), pod.key)}
    pools = {pool.name for pool in cluster.snapshot.pools if pool.replicas is not None}
    ends = (
        one.until
        for kind, waiting in (
            (BackoffKind.LAUNCH, pods),
            (BackoffKind.SCHEDULER_REFUSES, pods),
            (BackoffKind.STATIC_POOL, pools),
        )
        for subject, one in of_kind(holds.backoffs, kind).items()
        if subject in waiting
    )
    return min((end for end in ends if end > cluster.snapshot.now), default=None)


def need_of(pod: Pod) -> str:
    """Return the subject of a back-off of launches for the pod: its owner's UID, else its own UID or key."""
    return pod.owner_uid or pod.meta.uid or pod.key


def _ended_unused(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the claim's instance ended too early, which counts as a failed launch.

    Too early means before the node had been ready for ``STEADY``. A node that Joinery removed on purpose, for example
    because it was empty, has not failed.
    """
    ends, why = _end_time(claim), claim.condition("DisruptionReason")
    if ends is None or claim.pool not in cluster.pool:
        return False
    if why is not None and why.status == "True" and why.reason in NOT_WANTED:
        return False
    if claim.provider_id is None and cluster.machine_of(claim) is None:
        return False
    if (ready := ready_since(claim)) is not None:
        return ends - ready < STEADY
    # A rebuilt claim can end before it records that its node has long been ready.
    node = cluster.node_of(claim) if names.ADOPT in claim.meta.annotations else None
    return node is None or names.INITIALIZED not in node.meta.labels


def _end_time(claim: NodeClaim) -> datetime | None:
    """Return when the claim was deleted, or else when it was interrupted. Return None if neither has happened.

    An interruption counts as the end because the replacement is launched at that moment.
    """
    return claim.meta.deleted_at or claim.interruption


def ready_since(claim: NodeClaim) -> datetime | None:
    """Return when the claim's node was initialized, or None if it has not been."""
    initialized = claim.condition("Initialized")
    return initialized.last_transition if initialized is not None and initialized.status == "True" else None


def _served_needs(
    cluster: ClusterState, claim: NodeClaim, current: Mapping[_Need, Backoff], pods: Mapping[PodKey, Pod]
) -> Iterator[_Need]:
    """Yield the needs whose back-offs can end, because this claim's node has started successfully.

    Only a node that became ready after the last failure counts. If that failure came after the old node was ready, the
    new node must first stay ready for ``STEADY``. If the old node could not take the pods, the new one must have one.
    """
    ready = ready_since(claim) if names.ADOPT not in claim.meta.annotations else None  # its node may be an old one
    if (
        ready is None
        or _end_time(claim) is not None
        or not any(backoff.ended_at < ready for backoff in current.values())
    ):
        return
    for need in _needs(cluster, claim, pods):
        backoff = current.get(need)
        lasting = cluster.snapshot.now - ready >= STEADY
        if backoff is None or ready <= backoff.ended_at or (backoff.joined and not lasting):
            continue
        if backoff.reason.code != NOT_SERVED or any(need_of(pod) == need[1] for pod in _pods_of(cluster, claim)):
            yield need


def _pods_of(cluster: ClusterState, claim: NodeClaim) -> list[Pod]:
    """Return the pods on the claim's node that would need another node without it."""
    node = cluster.node_of(claim)
    return [pod for pod in cluster.pods_on.get(node.name, ()) if is_reschedulable(pod)] if node is not None else []


def _needs(cluster: ClusterState, claim: NodeClaim, pods: Mapping[PodKey, Pod]) -> dict[_Need, PodKey]:
    """Return the needs that this claim's success or failure affects, each with one example pod.

    These are the workloads that the claim was launched for or that run on its node, and its pool if that is static.
    """
    if claim.is_trial:
        return {}
    keys = (*promised_pods(claim), *(pod.key for pod in _pods_of(cluster, claim)))
    needs = dict[_Need, PodKey]()
    for key in keys:
        pod = pods.get(key) or cluster.once(_unbound_by_stem).get(key.rpartition("-")[0])
        needs.setdefault((BackoffKind.LAUNCH, need_of(pod) if pod is not None else str(key)), key)
    if claim.pool is not None and cluster.pool[claim.pool].replicas is not None:
        needs[BackoffKind.STATIC_POOL, claim.pool] = PodKey("")
    return needs


def _unbound_by_stem(cluster: ClusterState) -> dict[str, Pod]:
    """Return an unbound pod of each controller, by its key without the suffix. It stands for a pod that is gone."""
    return {pod.key.rpartition("-")[0]: pod for pod in cluster.unbound if pod.owner_uid}


def _next_backoff(
    cluster: ClusterState, kind: BackoffKind, claim: NodeClaim, before: Backoff | None, pod: PodKey
) -> Backoff:
    """Return the back-off after this claim's launch has failed. ``before`` is the last one, if any."""
    why = _why(cluster, claim, first=True) or Reason("ClaimDeleted", f"NodeClaim {claim.name} was deleted")
    pool = cluster.pool[claim.pool or PoolName("")]
    backoff = after_failure(
        cluster, kind, before, why, pool=pool, pod=pod, claim=claim.name, failed_at=_end_time(claim)
    )
    return msgspec.structs.replace(backoff, joined=claim.is_true("Initialized"))


def _creation_time(claim: NodeClaim) -> datetime:
    created = claim.meta.created_at
    assert created is not None, "an object of the API server"
    return created


def _why(cluster: ClusterState, claim: NodeClaim, *, first: bool) -> Reason | None:
    """Return why the claim's node ended early, quoting EC2 where possible.

    ``first`` means that the end is noticed for the first time, and a reason is then always returned. On later calls the
    result is None, unless EC2 reports that something other than a user terminated the instance.
    """
    machine = cluster.machine_of(claim)
    name = machine.id if machine is not None else (claim.provider_id or "").rpartition("/")[2]
    if machine is not None and not machine.alive and (first or "UserInitiated" not in machine.state_reason):
        why = f" ({machine.state_reason})" if machine.state_reason else ""
        return Reason("InstanceGone", f"instance {name} was terminated{why}")
    if not first:
        return None
    if claim.interruption is not None:
        return Reason("Interrupted", f"EC2 gave notice that it takes instance {name} back")
    if not claim.is_true("Registered"):
        return Reason("RegistrationTimeout", f"instance {name} did not join")
    ready = ready_since(claim)
    ended = _end_time(claim)
    if ready is None or ended is None:
        return Reason("Unhealthy", f"node {claim.node_name or name} joined, but did not become ready for pods")
    lasted = duration((ended - ready).total_seconds())
    return Reason("NodeDeleted", f"node {claim.node_name or name} was gone {lasted} after it was ready")


def _pod_reason(backoff: Backoff) -> Reason:
    """Return the reason that is reported for a pod whose launches are backing off."""
    nodes = "the last node" if backoff.tries == 1 else f"each of the last {backoff.tries} nodes"
    brief = f"{nodes} for such pods ended early or could not take them, most recently because {backoff.reason}"
    retry = f"the next is bought at {backoff.until:%H:%M:%S} UTC, or at once after `joinery resume`"
    return Reason("BackOff", f"{brief}; {retry}", brief=brief)


def pause(
    tries: int, first: timedelta = BackoffKind.LAUNCH.first, longest: timedelta = BackoffKind.LAUNCH.longest
) -> timedelta:
    """Return the delay after ``tries`` failures in a row. This is the name of earlier releases for ``doubled``."""
    return doubled(first, longest, tries)


keep_old_names(globals(), in_force="agent.core.backoffs:remembered")
