"""Finds the replacement pods that Joinery still waits for, and says how long it waits.

Between an eviction and the binding of the replacement pod, the capacity that this pod needs looks free. Other drains
and consolidation must not take it. Evicting a controller's pods is called a *move*; see ``moves``.
"""

from collections.abc import Iterator
from datetime import datetime

from agent.core.draining.drain_state import wait_timeout
from agent.core.draining.workloads.moves import operator_timeout_at
from agent.core.draining.workloads.workload_recovery import last_change
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod


def terminating_without_replacement(cluster: ClusterState) -> Iterator[Pod]:
    """Yield the evicted, terminating pods whose replacements will be created only once they are gone.

    Plans must reserve capacity for them meanwhile. Such a pod can outlive its Node.
    """
    for owner_uid, (_start, end) in cluster.snapshot.configmap.stored.recent_moves.items():
        replicas = replicas_of(cluster, owner_uid)
        if not replicas.uncreated_replacements or end <= cluster.snapshot.now:
            continue
        for pod in replicas.pods:
            if pod.node_name is None or pod.node_name in cluster.once(_nodes_not_being_removed):
                continue
            # A ReplicaSet replaces a pod as soon as that begins to terminate.
            if not is_active(pod) and pod.owner_kind != "ReplicaSet" and needs_replacement_capacity(cluster, pod):
                yield pod


def _nodes_not_being_removed(cluster: ClusterState) -> set[str]:
    being_removed = {node.name for _disruption, node in cluster.disruptions()}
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


def unplanned_replacement_deadlines(cluster: ClusterState) -> dict[str, datetime]:
    """Return until when to wait for replacement pods that are about to take capacity which still looks free.

    The key is the node that a single replica was evicted from. All other workloads share the key "". If several
    workloads have the same key, the time is that of any one of them.
    """
    records = cluster.snapshot.configmap.stored.replicas_before_drain
    wait_until_by_node: dict[str, datetime] = {}
    for owner_uid, wait_until in _owners_with_unplanned_replacement(cluster):
        old_node = records[owner_uid].node if owner_uid in records else ""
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
    """Yield the UID of each controller that ``WorkloadReplicas.has_unplanned_replacement``, and when its wait ends.

    The wait needs an end, because the pod may never come.
    """
    for owner_uid, (start, end) in cluster.snapshot.configmap.stored.recent_moves.items():
        replicas = replicas_of(cluster, owner_uid)
        if not replicas.has_unplanned_replacement:
            continue
        if replicas.pods:
            # While a drain is stuck, ``end`` stays far in the future. So count from the workload's last change too.
            wait_until = min(end, last_change(replicas, start) + wait_timeout(cluster))
        elif replicas.desired_count is None:
            wait_until = operator_timeout_at(end)  # only its pods would show whether an operator wants any
        else:
            wait_until = end  # the controller is known to want a pod
        if cluster.snapshot.now < wait_until:
            yield owner_uid, wait_until
