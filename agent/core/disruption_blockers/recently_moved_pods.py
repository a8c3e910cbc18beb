"""Keeps consolidation from moving a pod again that has just been moved.

*Moving* a pod means evicting it, so that its controller creates a replacement pod on another node. That pod is then
left alone for the setting moveAgainAfterSeconds.

Kubernetes does not say which pods are replacements. So Joinery records, for each controller, the period in which it
evicted pods, and takes all pods created in that period for replacements. A period is ``ONGOING`` while the controller
has pods on a draining node. It ends some minutes after the last eviction, because a Job may delay its replacement pod.

Each cycle stores the result of ``recent_moves`` in a ConfigMap, so that it survives a restart.
``pod_rules.blocked_by_recent_move`` enforces it, and drains read it to recognize replacement pods.
"""

from datetime import datetime, timedelta
from typing import Final

from agent.core.draining.workloads.move_records import pods_being_moved
from agent.core.draining.workloads.moves import move_end_after
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import ONGOING, MovePeriod
from agent.model.kubernetes import Pod
from agent.model.names import ControllerUid

_MAX_STORED_CONTROLLERS: Final = 2000
"""A ConfigMap holds only 1 MiB, so the oldest periods beyond this number are dropped."""


def movable_again_at(cluster: ClusterState, pod: Pod) -> datetime | None:
    """Return when a pod that has just been moved may be moved again, or None if it may be moved now."""
    snapshot = cluster.snapshot
    created_at = pod.meta.created_at
    period = snapshot.configmap.stored.recent_moves.get(pod.owner_uid)  # an ``ONGOING`` one ends in the far future
    if period is None or created_at is None or not period.start <= created_at <= period.end:
        return None
    movable_at = created_at + timedelta(seconds=snapshot.settings.move_again_after_seconds)
    return movable_at if snapshot.now < movable_at else None


def recent_moves(cluster: ClusterState) -> dict[ControllerUid, MovePeriod]:
    """Return each controller's recent period of evictions. This is the next value of ``StoredState.recent_moves``."""
    # First end all periods, and then reopen those whose controller still has a pod to move.
    periods = _periods_without_further_evictions(cluster)
    for pod, drain_start in pods_being_moved(cluster):
        if not will_be_recreated(pod):
            continue
        if pod.owner_uid in periods:
            periods[pod.owner_uid] = MovePeriod(min(drain_start, periods[pod.owner_uid].start), ONGOING)
        elif pod.ready:  # if the pod was already broken, a broken replacement says nothing about the move
            periods[pod.owner_uid] = MovePeriod(drain_start, ONGOING)

    oldest_first = sorted(periods, key=lambda owner_uid: (periods[owner_uid], owner_uid))
    return {owner_uid: periods[owner_uid] for owner_uid in oldest_first[-_MAX_STORED_CONTROLLERS:]}


def _periods_without_further_evictions(cluster: ClusterState) -> dict[ControllerUid, MovePeriod]:
    """Return the stored periods that still matter, as they would be if no more pods had to be evicted.

    A period matters for moveAgainAfterSeconds after its end, and for as long as a replacement is missing or not Ready.
    """
    now = cluster.snapshot.now
    retention = timedelta(seconds=cluster.snapshot.settings.move_again_after_seconds)
    periods: dict[ControllerUid, MovePeriod] = {}
    for owner_uid, period in cluster.snapshot.configmap.stored.recent_moves.items():
        if period.is_ongoing:
            periods[owner_uid] = MovePeriod(period.start, move_end_after(now.replace(microsecond=0)))
        elif period.end > now - retention or replicas_of(cluster, owner_uid).lacks_replacement:
            periods[owner_uid] = period
    return periods


def will_be_recreated(pod: Pod) -> bool:
    """Return whether a controller creates the pod again on another node after its eviction."""
    return bool(pod.owner_uid) and not (pod.is_tied_to_node or pod.is_finished)
