"""Gives a controller a back-off if the move of one of its pods did not go as planned.

*Moving* a pod means evicting it, so that its controller creates a replacement pod on another node. The move has failed
if that pod stays Pending, or if it does not go to the node that was launched for it. The next move would fail in the
same way, so consolidation leaves the controller's pods alone during the back-off.

Each cycle stores the results of the ``backoffs_for_…`` functions. ``pod_rules.blocked_by_recent_move`` enforces them.
"""

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta

from msgspec.structs import replace

from agent.core.disruption_blockers.recently_moved_pods import will_be_recreated
from agent.core.draining.workloads.moves import MAX_JOB_BACKOFF
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import is_pending, is_reschedulable, name_stem, pods_launched_for
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import all_disruptions
from agent.core.state.replacement_progress import replacement_names_of
from agent.model.inputs.observations import EvictedRequests
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.names import ControllerUid, NodeName
from agent.model.reasons import Reason
from agent.model.resources import ZERO


def _backoff_reason(failure: str, end: str) -> Reason:
    """Return the text for the user. ``failure`` says what became of the replacement pod."""
    message = (
        f"when a pod of the same workload was last moved, {failure}; consolidation does not move the workload's pods "
        f"until {end}, or until you run `joinery resume`"
    )
    return Reason(BackoffKind.MOVE.code, message)


def _is_backing_off(cluster: ClusterState, pod: Pod) -> bool:
    return backoffs.find_active(cluster.snapshot, BackoffKind.MOVE, pod.owner_uid) is not None


# Moves after which the replacement pod stays Pending


def evicted_requests(cluster: ClusterState) -> dict[ControllerUid, EvictedRequests]:
    """Return the requests of the pods that are being evicted, or were evicted recently.

    This is the next value of ``InProcessState.evicted_requests``.
    """
    now = cluster.snapshot.now
    # They are kept until the replacement pod must have appeared. A Job takes longest to create one.
    evicted = {
        owner_uid: record
        for owner_uid, record in cluster.snapshot.in_process_state.evicted_requests.items()
        if now - record.seen_at < MAX_JOB_BACKOFF
    }

    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or claim.meta.deleted_at is None:
            continue
        for pod in cluster.pods_by_node.get(node.name, ()):
            if will_be_recreated(pod):
                largest_so_far = evicted[pod.owner_uid].requests if pod.owner_uid in evicted else ZERO
                evicted[pod.owner_uid] = EvictedRequests(now, pod.own_requests.max_with(largest_so_far))
    return evicted


def backoffs_for_pending_pods(cluster: ClusterState, evicted: Mapping[ControllerUid, EvictedRequests]) -> Backoffs:
    """Return a new back-off for each controller whose replacement pod cannot use the capacity planned for it.

    ``evicted`` is the result of ``evicted_requests``.
    """
    new_backoffs = {}
    for pod in filter(is_pending, cluster.unbound_pods):
        failure = _why_replacement_pod_is_pending(cluster, pod, evicted)
        if not failure or _is_backing_off(cluster, pod):
            continue
        previous = backoffs.find_last(cluster.snapshot, BackoffKind.MOVE, pod.owner_uid)
        end = backoffs.end_after_failure(cluster.snapshot.now, BackoffKind.MOVE, previous)  # as in ``after_failure``
        reason = _backoff_reason(failure, f"{end:%Y-%m-%d}")  # it lasts at least a week, so the date is enough
        new_backoffs[pod.owner_uid] = backoffs.after_failure(cluster, BackoffKind.MOVE, previous, reason)
    return backoffs.by_stored_key(BackoffKind.MOVE, new_backoffs)


def _why_replacement_pod_is_pending(
    cluster: ClusterState, pod: Pod, evicted: Mapping[ControllerUid, EvictedRequests]
) -> str:
    """Return why a pending replacement pod cannot use its planned capacity, or "" if this is no such pod."""
    owner_uid = pod.owner_uid
    # This happens if the old pod had been resized in place, and the new one has the template's larger requests.
    if owner_uid in evicted and not pod.own_requests.fits_in(evicted[owner_uid].requests):
        return f"its replacement {pod.key} requested more resources and did not fit"

    was_moved = owner_uid in cluster.snapshot.configmap.stored.recent_moves
    if was_moved and replicas_of(cluster, owner_uid).is_replacement(pod) and _is_refused_by_scheduler(cluster, pod):
        return f"its replacement {pod.key} was unschedulable despite free capacity"
    return ""


def _is_refused_by_scheduler(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether Joinery has recorded that kube-scheduler does not bind the pod, although a node has capacity."""
    return backoffs.find_active(cluster.snapshot, BackoffKind.SCHEDULER_REFUSES, backoffs.pod_subject(pod)) is not None


# Moves after which the new node stays empty


def backoffs_for_unused_nodes(cluster: ClusterState) -> Backoffs:
    """Return a new back-off for each controller whose pods did not go to the node that consolidation launched."""
    new_backoffs = {}
    for unused_claim, pod in _pods_that_missed_their_new_node(cluster):
        previous = backoffs.find_last(cluster.snapshot, BackoffKind.MOVE, pod.owner_uid)
        if backoffs.is_claim_counted(previous, unused_claim) or _is_backing_off(cluster, pod):
            continue  # an unused node counts as one failure, however long it stays empty
        new_backoffs[pod.owner_uid] = _backoff_for_unused_node(cluster, previous, unused_claim, pod)
    return backoffs.by_stored_key(BackoffKind.MOVE, new_backoffs)


def _backoff_for_unused_node(cluster: ClusterState, previous: Backoff | None, claim: NodeClaim, pod: Pod) -> Backoff:
    """Return the back-off that follows ``previous``. The first is short, and later ones have the usual length."""
    snapshot = cluster.snapshot
    if previous is None:
        # Other capacity may just have become free by chance, so wait only as long as a moved pod is left alone anyway.
        until = snapshot.now + timedelta(seconds=snapshot.settings.move_again_after_seconds)
    else:
        until = backoffs.end_after_failure(snapshot.now, BackoffKind.MOVE, previous)
    failure = f"kube-scheduler did not put its replacement {pod.key} on the node launched for it"
    reason = _backoff_reason(failure, f"{until:%Y-%m-%d %H:%M} UTC")
    usual_backoff = backoffs.after_failure(cluster, BackoffKind.MOVE, previous, reason, claim=claim.name)
    return replace(usual_backoff, until=until)


def _pods_that_missed_their_new_node(cluster: ClusterState) -> Iterator[tuple[NodeClaim, Pod]]:
    """Yield each NodeClaim that consolidation launched in vain, with each pod that was bound elsewhere instead."""
    for disruption, old_node in all_disruptions(cluster):
        old_claim = disruption.claim
        if old_claim is None or old_claim.meta.deleted_at is None or not disruption.policy.is_consolidation:
            continue
        if _has_reschedulable_pod(cluster, old_node.name):
            continue  # the drain is not over
        for new_claim_name in replacement_names_of(old_claim):
            new_claim = cluster.claims_by_name.get(new_claim_name)
            if new_claim is None or _has_reschedulable_pod(cluster, new_claim.node_name):
                continue
            for pod in _replacement_pods_meant_for(cluster, new_claim, old_claim.meta.deleted_at):
                yield new_claim, pod


def _has_reschedulable_pod(cluster: ClusterState, node_name: NodeName | None) -> bool:
    pods = cluster.pods_by_node.get(node_name, ()) if node_name else ()
    return any(is_reschedulable(pod) for pod in pods)


def _replacement_pods_meant_for(cluster: ClusterState, claim: NodeClaim, drain_start: datetime) -> Iterator[Pod]:
    """Yield the bound pods that were created since the drain began, and replace pods that the NodeClaim was for."""
    distinct_stems = dict.fromkeys(name_stem(pod_key) for pod_key in pods_launched_for(claim))
    for stem in distinct_stems:
        for pod in cluster.once(_bound_pods_by_name_stem).get(stem, ()):
            if pod.meta.created_at is not None and pod.meta.created_at >= drain_start:
                yield pod


def _bound_pods_by_name_stem(cluster: ClusterState) -> dict[str, list[Pod]]:
    """Return the bound pods that have a controller, by their key without its last part: ``shop/web-5d8``."""
    pods_by_stem: dict[str, list[Pod]] = {}
    for pod in cluster.bound_pods:
        if pod.owner_uid:
            pods_by_stem.setdefault(name_stem(pod.key), []).append(pod)
    return pods_by_stem
