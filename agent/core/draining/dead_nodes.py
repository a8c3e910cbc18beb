"""Evicts the stateless pods of a dead node that Joinery may not remove.

A dead node is normally replaced, and its pods are rescheduled. But if something blocks its removal, such as one pod's
local data, the node's other pods would be stuck with it. This module evicts those that need nothing of the node, so
that their replacement pods get capacity as they would after any node failure.
"""

from agent.core.scheduling.eviction_rules import protected_until
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.pod_classification import is_reschedulable, local_volumes_of
from agent.core.scheduling.unrepeatable_work import must_finish
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Action, DeletePod, EvictPod, object_ref
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.reasons import Reason


def evict_stateless_pods(cluster: ClusterState, claim: NodeClaim) -> tuple[Action, ...]:
    """Return the actions that take the stateless pods off the NodeClaim's node, if EC2 confirms that it is dead.

    Call this only for a node that Joinery is not going to remove now, as ``node_steps`` does.
    """
    node = cluster.node_of(claim)
    instance = cluster.instance_of_claim(claim)
    if node is None or instance is None or node.ready == "True" or node.ready_since is None:
        return ()

    is_stopped = instance.state == "stopped"
    check_failed_at = cluster.snapshot.in_process_state.failed_checks.get(claim.uid)
    # ``ready_since`` is the last change of the Ready condition, so here it is the start of the outage.
    failed_during_outage = check_failed_at is not None and check_failed_at >= node.ready_since
    has_failed_status_check = failed_during_outage and not node_health.has_do_not_repair(claim, node)
    if not (is_stopped or has_failed_status_check) or cluster.snapshot.configmap.paused:
        return ()

    reason = Reason(
        "NodeKept",
        (
            f"node {node.name} has failed, but cannot be removed yet; this pod is stateless, so Joinery evicts or "
            "deletes it now, and its controller recreates it on another node"
        ),
    )
    actions: list[Action] = []
    for pod in cluster.pods_by_node.get(node.name, ()):
        if not _is_stateless_and_evictable(cluster, node, pod):
            continue
        if pod.meta.deleted_at is None:
            actions.append(EvictPod(reason, object_ref(pod.meta), node.name, claim.name))
        elif is_stopped:
            # A StatefulSet replaces a pod only once it is gone, so force its deletion with a grace period of zero.
            # That is safe only on a stopped instance. On any other, the pod may still be running.
            actions.append(DeletePod(reason, object_ref(pod.meta), node.name, claim.name, 0))
    return tuple(actions)


def _is_stateless_and_evictable(cluster: ClusterState, node: Node, pod: Pod) -> bool:
    """Return whether the pod may be evicted, and would get a replacement that needs nothing of this node."""
    if not pod.owner_kind or not is_reschedulable(pod) or must_finish(cluster.snapshot, pod):
        return False
    if pod.host_folder or local_volumes_of(cluster, pod) or protected_until(pod, cluster.snapshot.now):
        return False
    created_at = pod.meta.created_at
    if created_at is not None and node.ready_since is not None and created_at >= node.ready_since:
        return False  # it was scheduled to the node when that was already dead, so its replacement might be too
    # A pod that lists its hosts by name may have no other. So one of its alternative node requirements must be a
    # ``complement``, which allows every host that it does not list.
    return any(requirements.get(names.HOSTNAME).complement for requirements in required_node_alternatives(pod))
