"""Finds pods that cannot move one at a time, because a shared volume or pod affinity keeps them on one node."""

from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.requirements import selector_matches
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.scheduling_constraints import PodAffinityTerm


def why_tied_together(cluster: ClusterState, pod: Pod) -> str:
    """Return why the pod's replacement cannot start on another node while the pods beside it run, or "" if it can.

    The result continues a message that begins with the pod's name.
    """
    if pod.node_name is None or not (pod.claims or pod.affinity):
        return ""
    namespace = pod.meta.namespace
    neighbors = [
        other
        for other in cluster.pods_by_node.get(pod.node_name, ())
        if other.meta.namespace == namespace and other.meta.name != pod.meta.name
    ]

    for pvc_name in sorted(pod.claims):
        is_shared = any(pvc_name in other.claims and is_active(other) for other in neighbors)
        if not is_shared:
            continue
        pvc = storage_of(cluster).claims.get(f"{namespace}/{pvc_name}")
        if pvc is not None and pvc.traits.access_modes == ("ReadWriteOnce",):
            return f"shares the ReadWriteOnce PVC {pvc_name} with another pod"

    has_self_affinity = any(_requires_own_replicas_on_node(pod, term) for term in pod.affinity)
    if has_self_affinity and any(other.owner_uid == pod.owner_uid for other in neighbors):
        return "must run on the same node as the other replicas, because of its pod affinity"
    return ""


def _requires_own_replicas_on_node(pod: Pod, term: PodAffinityTerm) -> bool:
    """Return whether the pod affinity term requires the pod's node to have pods with the pod's own labels."""
    is_only_preferred = bool(term.weight)
    if is_only_preferred or term.topology_key != names.HOSTNAME or term.selector is None:
        return False
    may_cover_own_namespace = pod.meta.namespace in term.namespaces or term.namespace_selector is not None
    return may_cover_own_namespace and selector_matches(term.selector, pod.meta.labels)
