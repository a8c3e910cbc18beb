"""Finds the replacement pods that Joinery still waits for after an eviction, and says how long it waits.

Until such a pod is bound, the capacity that it needs looks free. So plans reserve it
(``terminating_without_replacement``), consolidation pauses (``consolidation_paused_until``), and other drains wait
(``nodes_with_unplanned_replacement``, ``unplanned_replacement_recheck_at``). Once it is bound, Joinery waits for it
only to learn whether new nodes work (``find_unready_replacement``).

Evicting a controller's pods is a *move*. Its ``end`` is a deadline for the replacements to be created: six minutes
after the last eviction. Until that eviction, a time far in the future stands in.

* A workload is *between pods* if an evicted pod is gone, and its replacement is not created yet.
* A replacement is *unplanned* if its workload is between pods, or kube-scheduler has not tried to schedule it yet.
"""

from collections.abc import Iterator
from datetime import datetime

from agent.core.draining.drain_state import wait_timeout
from agent.core.draining.workloads.moves import operator_timeout_at
from agent.core.draining.workloads.workload_recovery import WorkloadReplicas, last_change
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.core.state.removals import all_disruptions
from agent.model.inputs.stored_state import MovePeriod
from agent.model.kubernetes import Pod


def terminating_without_replacement(cluster: ClusterState) -> Iterator[Pod]:
    """Yield the evicted, terminating pods whose replacements will be created only once they are gone.

    Plans must reserve capacity for them meanwhile. Such a pod can outlive its Node.
    """
    for owner_uid, move in cluster.snapshot.configmap.stored.recent_moves.items():
        replicas = replicas_of(cluster, owner_uid)
        if replicas.uncreated_replacements and cluster.snapshot.now < move.end:
            yield from (pod for pod in replicas.pods if _is_replaced_once_gone(cluster, pod))


def _is_replaced_once_gone(cluster: ClusterState, pod: Pod) -> bool:
    is_on_leaving_node = pod.node_name is not None and _is_gone_or_being_removed(cluster, pod.node_name)
    is_ending = not is_active(pod)
    is_replaced_early = pod.owner_kind == "ReplicaSet"  # as soon as the pod begins to terminate
    return is_on_leaving_node and is_ending and not is_replaced_early and needs_replacement_capacity(cluster, pod)


def _is_gone_or_being_removed(cluster: ClusterState, node_name: str) -> bool:
    return node_name not in cluster.once(nodes_by_name) or node_name in cluster.once(_nodes_being_removed)


def _nodes_being_removed(cluster: ClusterState) -> set[str]:
    return {node.name for _disruption, node in all_disruptions(cluster)}


def find_unready_replacement(cluster: ClusterState) -> Pod | None:
    """Return a long-running replacement pod of any workload that has a node and is not Ready, or None.

    Such a pod may be a sign that new nodes are broken.
    """
    for owner_uid in cluster.snapshot.configmap.stored.recent_moves:
        pod = replicas_of(cluster, owner_uid).unready_replacement
        if pod is None or pod.node_name is None or pod.restart_policy != "Always":
            continue
        # A drifted node says nothing about new nodes. Its EC2NodeClass may just have been fixed, and it must then be
        # possible to replace that node.
        claim = cluster.claim_of(pod.node_name)
        if claim is None or not claim.is_true("Drifted"):
            return pod
    return None


def nodes_with_unplanned_replacement(cluster: ClusterState) -> set[str]:
    """Return the old node of each single replica whose unplanned replacement is still awaited."""
    old_nodes = {_old_node_of(cluster, owner_uid) for owner_uid in _unplanned_wait_ends(cluster)}
    return {node_name for node_name in old_nodes if node_name is not None}


def unplanned_replacement_recheck_at(cluster: ClusterState) -> datetime | None:
    """Return when one of the waits for unplanned replacements ends, or None if there is none.

    It need not be the earliest. The drain that asks is blocked until all have ended, and asks again at that time.
    """
    one_end_per_node = {_old_node_of(cluster, uid): end for uid, end in _unplanned_wait_ends(cluster).items()}
    return min(one_end_per_node.values(), default=None)


def _old_node_of(cluster: ClusterState, owner_uid: str) -> str | None:
    """Return the node that the controller's pod was evicted from. It is recorded only for a single replica."""
    record = cluster.snapshot.configmap.stored.replicas_before_drain.get(owner_uid)
    return record.node if record is not None and record.node else None


def consolidation_paused_until(cluster: ClusterState) -> datetime | None:
    """Return until when consolidation waits for a replacement pod that is not created yet, or None if it need not.

    That pod may need any of the capacity that consolidation would remove.
    """
    wait_ends = _unplanned_wait_ends(cluster)
    return max((end for uid, end in wait_ends.items() if replicas_of(cluster, uid).is_between_pods), default=None)


def _unplanned_wait_ends(cluster: ClusterState) -> dict[str, datetime]:
    """Return when each current wait for an unplanned replacement ends, by the controller's UID."""
    wait_ends: dict[str, datetime] = {}
    for owner_uid, move in cluster.snapshot.configmap.stored.recent_moves.items():
        replicas = replicas_of(cluster, owner_uid)
        if replicas.has_unplanned_replacement:
            wait_ends[owner_uid] = _wait_end(cluster, replicas, move)
    return {owner_uid: end for owner_uid, end in wait_ends.items() if cluster.snapshot.now < end}


def _wait_end(cluster: ClusterState, replicas: WorkloadReplicas, move: MovePeriod) -> datetime:
    """Return when to give up on an unplanned replacement, which may never come."""
    if replicas.pods:
        # The drain may be stuck before its last eviction. So also give up one timeout after the pods last changed.
        return min(move.end, last_change(replicas, move.start) + wait_timeout(cluster))
    if replicas.desired_count is None:
        # An operator's workload without pods may have been deleted. So give up before ``move.end``.
        return operator_timeout_at(move.end)
    return move.end  # the controller is known to want a pod
