"""Keeps consolidation from evicting the same workload again and again.

*Moving* a pod means evicting it, so that its controller creates a replacement pod on another node. This module
restrains that in two ways:

* A replacement pod is not moved again for the setting moveAgainAfterSeconds. Kubernetes does not say which pods are
  replacements. So Joinery records, for each controller, the period in which it evicted pods, and takes all pods created
  in that period for replacements. The periods are stored in a ConfigMap (``StoredState.recent_moves``) to survive
  restarts.
* If a move did not go as planned, the next one would fail in the same way. So the controller gets a back-off, during
  which consolidation does not move its pods.

Each cycle stores the results of ``recent_moves`` and of the two ``backoffs_for_…`` functions. Later cycles enforce them
in ``pod_rules.blocked_by_recent_move``. Drains also read the periods, to recognize replacement pods.
"""

from collections.abc import Iterator, Mapping
from datetime import MAXYEAR, UTC, datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.draining.workloads.move_records import pods_being_moved
from agent.core.draining.workloads.moves import MAX_JOB_BACKOFF, move_end_after
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import is_pending, is_reschedulable, name_stem, pods_launched_for
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState, replacement_names_of
from agent.model.inputs.observations import EvictedRequests
from agent.model.inputs.stored_state import MovePeriod
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.names import NodeName
from agent.model.reasons import Reason
from agent.model.resources import ZERO

type _OwnerUid = str
"""The UID of a pod's controller."""

ONGOING: Final = datetime(MAXYEAR - 1, 1, 1, tzinfo=UTC)
"""Stands for the end of a period while the controller still has pods on a node that is being drained.

It is stored in the ConfigMap and recognized by equality, so do not change its value.
"""
_MAX_STORED_CONTROLLERS: Final = 2000
"""A ConfigMap holds only 1 MiB, so the oldest periods beyond this number are dropped."""


# Pods that have just been moved


def recent_moves(cluster: ClusterState) -> dict[_OwnerUid, MovePeriod]:
    """Return each controller's recent period of evictions.

    Its end is ``ONGOING`` during the evictions, and then ``MAX_JOB_BACKOFF`` after the last one.

    This is the next value of ``StoredState.recent_moves``. A period is kept for moveAgainAfterSeconds after its end,
    and for as long as a replacement pod is missing or not Ready.
    """
    # First end all periods, and then reopen those whose controller still has a pod to move.
    periods = _periods_without_further_evictions(cluster)
    for pod, drain_start in pods_being_moved(cluster):
        if not _will_be_recreated(pod):
            continue
        if pod.owner_uid in periods:
            start, _end = periods[pod.owner_uid]
            periods[pod.owner_uid] = MovePeriod(min(drain_start, start), ONGOING)
        elif pod.ready:  # if the pod was already broken, a broken replacement says nothing about the move
            periods[pod.owner_uid] = MovePeriod(drain_start, ONGOING)

    oldest_first = sorted(periods, key=lambda owner_uid: (periods[owner_uid], owner_uid))
    return {owner_uid: periods[owner_uid] for owner_uid in oldest_first[-_MAX_STORED_CONTROLLERS:]}


def _periods_without_further_evictions(cluster: ClusterState) -> dict[_OwnerUid, MovePeriod]:
    """Return the stored periods that still matter, as they would be if no more pods had to be evicted."""
    now = cluster.snapshot.now
    retention = timedelta(seconds=cluster.snapshot.settings.move_again_after_seconds)
    periods: dict[_OwnerUid, MovePeriod] = {}
    for owner_uid, (start, end) in cluster.snapshot.configmap.stored.recent_moves.items():
        if end == ONGOING:
            periods[owner_uid] = MovePeriod(start, move_end_after(now.replace(microsecond=0)))
        elif end > now - retention or replicas_of(cluster, owner_uid).lacks_replacement:
            periods[owner_uid] = MovePeriod(start, end)
    return periods


def movable_again_at(cluster: ClusterState, pod: Pod) -> datetime | None:
    """Return when a pod that has just been moved may be moved again, or None if it may be moved now."""
    snapshot = cluster.snapshot
    created_at = pod.meta.created_at
    period = snapshot.configmap.stored.recent_moves.get(pod.owner_uid)
    if period is None or created_at is None:
        return None
    start, end = period
    if not start <= created_at <= end:
        return None
    movable_at = created_at + timedelta(seconds=snapshot.settings.move_again_after_seconds)
    return movable_at if snapshot.now < movable_at else None


def _will_be_recreated(pod: Pod) -> bool:
    """Return whether a controller creates the pod again on another node after its eviction."""
    return bool(pod.owner_uid) and not (pod.is_tied_to_node or pod.is_finished)


# Moves after which the replacement pod stays Pending


def evicted_requests(cluster: ClusterState) -> dict[_OwnerUid, EvictedRequests]:
    """Return the requests of the pods that are being evicted, or were evicted recently.

    This is the next value of ``InProcessState.evicted_requests``. ``backoffs_for_failed_moves`` compares the
    replacement pods with it.
    """
    now = cluster.snapshot.now
    evicted = {
        owner_uid: EvictedRequests(seen_at, requests)
        for owner_uid, (seen_at, requests) in cluster.snapshot.in_process_state.evicted_requests.items()
        if now - seen_at < MAX_JOB_BACKOFF
    }

    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or claim.meta.deleted_at is None:
            continue
        for pod in cluster.pods_by_node.get(node.name, ()):
            if _will_be_recreated(pod):
                _seen_at, largest_so_far = evicted.get(pod.owner_uid, EvictedRequests(now, ZERO))
                evicted[pod.owner_uid] = EvictedRequests(now, pod.own_requests.max_with(largest_so_far))
    return evicted


def backoffs_for_failed_moves(cluster: ClusterState, evicted: Mapping[_OwnerUid, EvictedRequests]) -> Backoffs:
    """Return a new back-off for each controller whose replacement pod cannot use the capacity planned for it.

    ``evicted`` is the result of ``evicted_requests``.
    """
    snapshot = cluster.snapshot
    new_backoffs = {}
    for pod in cluster.unbound_pods:
        if not is_pending(pod):
            continue
        cause = _why_move_failed(cluster, pod, evicted)
        if not cause or backoffs.find_active(snapshot, BackoffKind.MOVE, pod.owner_uid) is not None:
            continue
        previous = backoffs.find_last(snapshot, BackoffKind.MOVE, pod.owner_uid)
        until = backoffs.end_after_failure(snapshot.now, BackoffKind.MOVE, previous)
        message = (
            f"when a pod of the same workload was last moved, its replacement {pod.key} {cause}; "
            f"consolidation does not move the workload's pods until {until:%Y-%m-%d}, or until you run `joinery resume`"
        )
        reason = Reason(BackoffKind.MOVE.code, message)
        new_backoffs[pod.owner_uid] = backoffs.after_failure(cluster, BackoffKind.MOVE, previous, reason)
    return backoffs.by_stored_key(BackoffKind.MOVE, new_backoffs)


def _why_move_failed(cluster: ClusterState, pod: Pod, evicted: Mapping[_OwnerUid, EvictedRequests]) -> str:
    """Return why a pending replacement pod cannot use its planned capacity, or "" if this is no such pod."""
    snapshot = cluster.snapshot
    owner_uid = pod.owner_uid
    if owner_uid in evicted:
        _seen_at, old_requests = evicted[owner_uid]
        # This happens if the old pod had been resized in place, and the new one has the template's larger requests.
        if not pod.own_requests.fits_in(old_requests):
            return "requested more resources and did not fit"
    was_moved = owner_uid in snapshot.configmap.stored.recent_moves
    is_replacement = was_moved and replicas_of(cluster, owner_uid).is_replacement(pod)
    # This back-off belongs to the single pod, so its key is not the controller's UID.
    if is_replacement and backoffs.find_active(snapshot, BackoffKind.SCHEDULER_REFUSES, pod.meta.uid or pod.key):
        return "was unschedulable despite free capacity"
    return ""


# Moves after which the replacement node stays empty


def backoffs_for_unused_replacements(cluster: ClusterState) -> Backoffs:
    """Return a new back-off for each controller whose pods did not go to the node that consolidation launched."""
    snapshot = cluster.snapshot
    new_backoffs = {}
    for unused_claim, pod in _pods_that_missed_their_new_node(cluster):
        previous = backoffs.find_last(snapshot, BackoffKind.MOVE, pod.owner_uid)
        is_backing_off = backoffs.find_active(snapshot, BackoffKind.MOVE, pod.owner_uid) is not None
        if is_backing_off or not backoffs.is_new_failure(previous, unused_claim, None):
            continue

        if previous is None:
            # Other capacity may just have become free by chance. So the first back-off lasts only as long as a moved
            # pod is left alone anyway.
            until = snapshot.now + timedelta(seconds=snapshot.settings.move_again_after_seconds)
        else:
            until = backoffs.end_after_failure(snapshot.now, BackoffKind.MOVE, previous)
        message = (
            f"when a pod of the same workload was last moved, kube-scheduler did not put its replacement {pod.key} "
            "on the node launched for it; "
            f"consolidation does not move the workload's pods until {until:%Y-%m-%d %H:%M} UTC, or until you run "
            "`joinery resume`"
        )
        reason = Reason(BackoffKind.MOVE.code, message)
        backoff = backoffs.after_failure(cluster, BackoffKind.MOVE, previous, reason, claim=unused_claim.name)
        new_backoffs[pod.owner_uid] = replace(backoff, until=until)
    return backoffs.by_stored_key(BackoffKind.MOVE, new_backoffs)


def _pods_that_missed_their_new_node(cluster: ClusterState) -> Iterator[tuple[NodeClaim, Pod]]:
    """Yield each NodeClaim that consolidation launched in vain, with each pod that was bound elsewhere instead."""
    for disruption, old_node in cluster.disruptions():
        old_claim = disruption.claim
        if old_claim is None or old_claim.meta.deleted_at is None or not disruption.policy.is_consolidation:
            continue
        for name in replacement_names_of(old_claim):
            new_claim = cluster.claims_by_name.get(name)
            if new_claim is None:
                continue
            # The drain must be over, and the new node still empty.
            if _has_reschedulable_pod(cluster, old_node.name) or _has_reschedulable_pod(cluster, new_claim.node_name):
                continue
            for pod in _replacements_of_planned_pods(cluster, new_claim, old_claim.meta.deleted_at):
                yield new_claim, pod


def _has_reschedulable_pod(cluster: ClusterState, node_name: NodeName | None) -> bool:
    if not node_name:
        return False
    return any(is_reschedulable(pod) for pod in cluster.pods_by_node.get(node_name, ()))


def _replacements_of_planned_pods(cluster: ClusterState, claim: NodeClaim, drain_start: datetime) -> Iterator[Pod]:
    """Yield the bound pods that were created since the drain began, and replace pods that the NodeClaim was for."""
    stems = [name_stem(pod_key) for pod_key in pods_launched_for(claim)]
    for stem in dict.fromkeys(stems):  # without duplicates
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
