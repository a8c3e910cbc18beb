"""Finds the replacement pods that Joinery still waits for, and says how long it waits.

Between an eviction and the binding of the replacement pod, the capacity that this pod needs looks free. Other drains
and consolidation must not take it.

Evicting a controller's pods is a *move*. Pods that it creates from the move's ``start`` to its ``end`` are
replacements. The end is far in the future while evictions go on, and afterward a few minutes past the last one.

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
from agent.core.state.cluster import ClusterState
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
    was_on_removed_node = pod.node_name is not None and pod.node_name not in cluster.once(_nodes_not_being_removed)
    is_ending = not is_active(pod)
    is_replaced_early = pod.owner_kind == "ReplicaSet"  # as soon as the pod begins to terminate
    return was_on_removed_node and is_ending and not is_replaced_early and needs_replacement_capacity(cluster, pod)


def _nodes_not_being_removed(cluster: ClusterState) -> set[str]:
    being_removed = {node.name for _disruption, node in all_disruptions(cluster)}
    return {node.name for node in cluster.snapshot.nodes if node.name not in being_removed}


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


def unplanned_replacement_deadlines(cluster: ClusterState) -> dict[str | None, datetime]:
    """Return until when to wait for unplanned replacements, by the node that a single replica was evicted from.

    All other workloads have the key None. Of several times for one key any will do, because callers use it only to
    schedule their next check, and the key stays until the last of these waits has ended.
    """
    records = cluster.snapshot.configmap.stored.replicas_before_drain
    wait_until_by_node: dict[str | None, datetime] = {}
    for owner_uid, wait_until in _owners_with_unplanned_replacement(cluster):
        record = records.get(owner_uid)
        old_node = record.node if record is not None and record.node else None
        wait_until_by_node[old_node] = wait_until
    return wait_until_by_node


def consolidation_paused_until(cluster: ClusterState) -> datetime | None:
    """Return until when consolidation waits for a replacement pod that is not created yet, or None if it need not.

    That pod may need any of the capacity that consolidation would remove.
    """
    wait_ends = [
        wait_until
        for owner_uid, wait_until in _owners_with_unplanned_replacement(cluster)
        if replicas_of(cluster, owner_uid).is_between_pods
    ]
    return max(wait_ends, default=None)


def _owners_with_unplanned_replacement(cluster: ClusterState) -> Iterator[tuple[str, datetime]]:
    """Yield the UID of each controller whose unplanned replacement is still awaited, and when that wait ends."""
    for owner_uid, move in cluster.snapshot.configmap.stored.recent_moves.items():
        replicas = replicas_of(cluster, owner_uid)
        if replicas.has_unplanned_replacement:
            wait_until = _wait_end(cluster, replicas, move)
            if cluster.snapshot.now < wait_until:
                yield owner_uid, wait_until


def _wait_end(cluster: ClusterState, replicas: WorkloadReplicas, move: MovePeriod) -> datetime:
    """Return when to give up on an unplanned replacement, which may never come."""
    if replicas.pods:
        # While a drain is stuck, the move's end stays far in the future. So count from the workload's last change too.
        return min(move.end, last_change(replicas, move.start) + wait_timeout(cluster))
    if replicas.desired_count is None:
        # An operator's workload without pods may have been deleted, so it gets only a short time to show a new pod.
        return operator_timeout_at(move.end)
    return move.end  # the controller is known to want a pod
