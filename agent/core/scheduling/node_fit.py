"""Checks whether one pod could run on one existing node, for callers that do not need a whole scheduling run.

The checks cover taints, the nodeSelector, required node affinity, the topology of volumes, and free capacity. They do
not cover rules between pods, such as spread constraints and host ports, or preemption.

Free capacity has two meanings here. kube-scheduler counts only what pods request (``Pod.own_requests``). Joinery also
counts the memory that pods were measured to use above their requests (``Pod.requests``).
"""

from collections.abc import Sequence

from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.requirements import Requirements, normalized_labels
from agent.core.scheduling.taints import tolerates
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, Pod, Taint
from agent.model.names import NodeName
from agent.model.resources import Resources


def pod_fits_node(cluster: ClusterState, pod: Pod, node: Node, taints: Sequence[Taint] | None = None) -> bool:
    """Return whether kube-scheduler sees enough free capacity for the pod, and ``node_allows_pod`` is true too."""
    has_capacity = pod.own_requests.fits_in(unrequested_capacity_of(cluster, node))
    return has_capacity and node_allows_pod(cluster, pod, node, taints)


def node_allows_pod(cluster: ClusterState, pod: Pod, node: Node, taints: Sequence[Taint] | None = None) -> bool:
    """Return whether the node's labels and taints allow the pod and its volumes. Capacity is not checked.

    If ``taints`` is given, it replaces the node's own taints. That is for callers that are about to remove some.
    """
    if not tolerates(pod.tolerations, node.taints if taints is None else taints):
        return False
    depends_on_labels = pod.node_selector or pod.affinity_terms or pod.extra_node_terms or pod.claims
    if not depends_on_labels:
        return True

    (pod_with_volumes,), volume_errors = storage_of(cluster).with_volume_needs([pod])
    if volume_errors:
        return False
    node_labels = cluster.once(labels_as_requirements, tuple(node.meta.labels.items()))
    return any(
        node_labels.incompatible_key(alternative) is None
        for alternative in required_node_alternatives(pod_with_volumes)
    )


def labels_as_requirements(_cluster: ClusterState, labels: tuple[tuple[str, str], ...]) -> Requirements:
    """Return a node's labels as requirements. The signature is made for ``ClusterState.once``, which caches it."""
    return Requirements.from_labels(normalized_labels(dict(labels)))


def free_capacity_of(cluster: ClusterState, node: Node) -> Resources:
    """Return the node's free capacity as Joinery counts it: less its pods' requests and measured memory use."""
    return node.allocatable - cluster.once(_total_effective_requests, node.name)


def unrequested_capacity_of(cluster: ClusterState, node: Node) -> Resources:
    """Return the node's free capacity as kube-scheduler counts it: less its pods' requests only."""
    return node.allocatable - cluster.once(_total_own_requests, node.name)


def _total_effective_requests(cluster: ClusterState, node_name: NodeName) -> Resources:
    pods = cluster.pods_by_node.get(node_name, ())
    return Resources.total(pod.requests for pod in pods if not pod.is_finished)


def _total_own_requests(cluster: ClusterState, node_name: NodeName) -> Resources:
    pods = cluster.pods_by_node.get(node_name, ())
    return Resources.total(pod.own_requests for pod in pods if not pod.is_finished)
