"""Evicts the single replicas of *fixed workers*, the nodes that Joinery did not launch, one node at a time.

New nodes may lack something that only the fixed workers have, and that must not take all services down at once. So the
next node's single replicas wait until the replacements of all evicted pods are ready. For Joinery's own nodes, the
NodePool's disruption budget does the same.

A *move* is the period in which Joinery evicts a controller's pods and waits for their replacements.
"""

from collections.abc import Sequence
from datetime import datetime

from agent.core.draining.drain_state import DrainBlocker
from agent.core.draining.turns.queue_order import EvictionCandidate, is_being_evicted
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.state.cluster import ClusterState
from agent.model.names import PodKey


def fixed_worker_blockers(cluster: ClusterState, candidates: Sequence[EvictionCandidate]) -> dict[PodKey, DrainBlocker]:
    """Return a blocker for each of the candidates that is a fixed worker's single replica, and has to wait."""
    pods_on_fixed_workers = (pod for drain, pod in candidates if drain.disruption.claim is None)
    single_replicas = [pod for pod in pods_on_fixed_workers if replicas_of(cluster, pod.owner_uid).expected_count == 1]
    if not single_replicas:
        return {}
    blocker = replacement_pods_blocker(cluster)
    if blocker is not None:
        return {pod.key: blocker for pod in single_replicas}

    # A node whose evictions have begun stays first.
    being_evicted = [pod for pod in single_replicas if is_being_evicted(cluster, pod)]
    first_node = min(pod.node_name or "" for pod in being_evicted or single_replicas)
    blocker = DrainBlocker(f"the single replicas of node {first_node} move first")
    return {pod.key: blocker for pod in single_replicas if pod.node_name != first_node}


def replacement_pods_blocker(cluster: ClusterState, since: datetime | None = None) -> DrainBlocker | None:
    """Return a blocker if any workload lacks a ready replacement for an evicted pod, else None.

    With ``since``, workloads whose last move ended before that time are left out.
    """
    if not cluster.snapshot.settings.hand_over_seconds:
        return None  # the user has turned off waiting for replacement pods
    for owner_uid in cluster.snapshot.configmap.stored.recent_moves:
        replicas = replicas_of(cluster, owner_uid)
        if replicas.last_move is None or not replicas.lacks_replacement:
            continue
        move_ends_at = replicas.last_move.end
        if since is not None and move_ends_at < since:
            continue
        if any(pod.restart_policy != "Always" for pod in replicas.pods):
            continue  # a Job's pod need never become ready

        if replicas.unready_replacement is not None:
            problem = f"pod {replicas.unready_replacement.key} is not ready"
        else:
            problem = "one of them has not been created yet (for the cause, see `kubectl get events -A`)"
        # ``overdue_at`` makes this blocker warn. While the workload has a pod, ``failing_replacement_pods`` does that.
        overdue_at = None if replicas.pods else move_ends_at
        return DrainBlocker(f"the replacement pods must serve first, and {problem}", overdue_at=overdue_at)
    return None
