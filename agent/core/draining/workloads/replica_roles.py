"""Tells what a pod is to its workload, such as one of several replicas or the only database.

A drain treats these differently: it waits for a serving replica's replacement, and evicts a single database late.
"""

from agent.core.draining.workloads.service_endpoints import services_of
from agent.core.draining.workloads.workload_replicas import replicas_of, topmost_owner
from agent.core.scheduling.pod_classification import is_active, is_expendable
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod


def is_serving_replica(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is a Ready, long-running replica, whose replacement a drain should wait for."""
    if not cluster.snapshot.settings.hand_over_seconds:
        return False  # with handOverSeconds: 0, the user wants all pods evicted at once
    if not (pod.ready and is_active(pod) and pod.owner_uid and pod.restart_policy == "Always"):
        return False
    # A gang (pods that must start together) restarts as a whole. Per-node and expendable pods get no other node.
    return not (pod.gang or pod.is_tied_to_node or is_expendable(cluster.snapshot, pod))


def workload_wants_one_replica(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod's workload wants no other replica.

    Unlike ``WorkloadReplicas.expected_count == 1``, this stays true while a rollout runs a second pod.
    """
    owner = topmost_owner(pod, cluster.snapshot.workloads)
    desired_count = owner.replicas if owner is not None else replicas_of(cluster, pod.owner_uid).expected_count
    return desired_count <= 1


def may_be_single_database(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is the only replica of a StatefulSet, or of a workload with a PersistentVolumeClaim."""
    if not (pod.owner_kind == "StatefulSet" or pod.claims):
        return False
    return is_serving_replica(cluster, pod) and replicas_of(cluster, pod.owner_uid).expected_count == 1


def may_be_sole_webhook(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod may be the only replica of an admission webhook.

    Webhooks that inject sidecars or credentials often fail open. A pod that is created while the webhook is down then
    runs without them.
    """
    if not is_serving_replica(cluster, pod) or replicas_of(cluster, pod.owner_uid).desired_count != 1:
        return False
    return any(service.may_be_webhook for service in services_of(cluster, pod))
