"""Decides which pods of a deleted NodePool's node wait for another node, and when terminationGracePeriod applies.

The deletion may be a mistake. So a pod is evicted only once the plan has a node where it could start now
(``ready_targets``), and the grace period applies only once all pods can move. These rules hold while
``waits_after_pool_deletion`` does: the pool is gone, the node is not under repair, and nobody has forced its removal.
"""

from datetime import timedelta

from msgspec.structs import replace

from agent.core.draining.drain_state import Drain, DrainBlocker
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.do_not_disrupt import is_annotated_safe_to_evict
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.pod_classification import is_active, is_expendable
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.model.kubernetes import Node, Pod


def deleted_pool_blockers(cluster: ClusterState, drain: Drain) -> list[DrainBlocker]:
    """Return the result of ``eviction_blocker`` for each pod that has to wait. Empty unless the pool is deleted."""
    if not drain.disruption.waits_after_pool_deletion:
        return []
    blockers = (eviction_blocker(cluster, drain, pod) for pod in drain.pods_to_move)
    return [blocker for blocker in blockers if blocker is not None]


def eviction_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return why the pod must not be evicted from a node of a deleted NodePool, or None if it may be."""
    if drain.evicts_stranded_pods:
        return None  # ``pods_without_destination`` has decided to leave pods Pending
    return _destination_blocker(cluster, drain, pod)


def _destination_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    if not waits_for_capacity(drain.disruption) or not must_keep_running(cluster, pod):
        return None
    if is_bare_pod(pod):
        return DrainBlocker(f"pod {pod.key} has no controller to recreate it elsewhere")

    placements = drain.placements
    if pod.key in placements.ready_targets:
        return None
    if not needs_replacement_capacity(cluster, pod):
        return None  # no node is planned for it, as when it finishes here or may not be evicted
    message = f"pod {pod.key} has no other node to run on"
    cause = (
        placements.unschedulable.get(pod.key)
        or placements.volume_problems.get(pod.key)
        or placements.launch_errors.get(pod.key)
    )
    return DrainBlocker(f"{message} ({cause})" if cause else message)


def waits_for_capacity(disruption: NodeDisruption) -> bool:
    """Return whether the node's NodePool is deleted, and waiting gains something because the node is not dead."""
    return disruption.waits_after_pool_deletion and not disruption.skips_graceful_drain


def must_keep_running(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether evicting the pod is only safe if it can run somewhere else."""
    if not is_active(pod) or pod.is_tied_to_node:
        return False
    # The pod was released from its ReplicaSet, which has already created a replacement (``hand_overs``).
    if pod.released_from:
        return False
    return not is_expendable(cluster.snapshot, pod)


def is_bare_pod(pod: Pod) -> bool:
    """Return whether the pod is long-running, has no controller to recreate it, and is not marked safe to evict."""
    return not pod.owner_kind and pod.restart_policy == "Always" and not is_annotated_safe_to_evict(pod.meta)


def with_grace_period(cluster: ClusterState, drain: Drain) -> Drain:
    """Return the drain with terminationGracePeriod applied, if its NodePool is deleted and all its pods can move.

    The period counts from the cordon, not from the deletion, because the node may have waited for days in between.
    While any pod has nowhere to go, the drain is returned unchanged, so the period cannot end the wait.
    """
    disruption = drain.disruption
    if disruption.claim is None or not disruption.waits_after_pool_deletion:
        return drain
    grace_seconds = disruption.claim.termination_grace_seconds
    if grace_seconds is None or disruption.cordoned_at is None:
        return drain
    if not _can_all_pods_move(cluster, drain):
        return drain

    deadline = disruption.cordoned_at + timedelta(seconds=grace_seconds)
    if disruption.deadline is not None:
        deadline = min(deadline, disruption.deadline)
    return replace(drain, disruption=replace(disruption, deadline=deadline))


def _can_all_pods_move(cluster: ClusterState, drain: Drain) -> bool:
    # Unlike ``eviction_blocker``, this also counts a pod that is about to be evicted and left Pending.
    if any(_destination_blocker(cluster, drain, pod) for pod in drain.pods_to_move):
        return False

    # Some pods have neither a blocker nor a target: protected and released pods, and those that are left to finish
    # their work here. For each of them, it is enough that the labels and taints of another pool allow it. Fixed workers
    # do not count, because they may be full, and none can be launched. An expendable pod needs no other node.
    active_pods = (pod for pod in (*drain.pods_to_move, *drain.finishing_pods) if is_active(pod))
    needed_pods = (pod for pod in active_pods if not is_expendable(cluster.snapshot, pod))
    without_target = (pod for pod in needed_pods if pod.key not in drain.placements.ready_targets)
    sample_nodes = cluster.once(_one_node_of_each_pool)
    return all(any(node_allows_pod(cluster, pod, node) for node in sample_nodes) for pod in without_target)


def _one_node_of_each_pool(cluster: ClusterState) -> list[Node]:
    """Return one initialized node, which is not being removed, from each NodePool.

    That leaves out a pool without nodes, and a deleted pool, whose NodeClaims are deleted with it.
    """
    node_by_pool = {}
    for claim in cluster.snapshot.claims:
        if claim.is_true("Initialized") and not claim.is_being_removed and (node := cluster.node_of(claim)) is not None:
            node_by_pool[claim.pool] = node
    return list(node_by_pool.values())
