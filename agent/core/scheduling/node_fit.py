"""Says whether one pod could run on one existing node, for rules that need no whole scheduling run.

It checks taints, node selectors and affinity, the location of volumes, and room. It leaves out the rules between pods,
such as spread constraints and host ports. It also leaves out preemption.
"""

from collections.abc import Sequence

from agent.core.scheduling.node_affinity import alternatives
from agent.core.scheduling.requirements import Requirements, normalized_labels
from agent.core.scheduling.taints import tolerates
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, Pod, Taint
from agent.model.names import NodeName
from agent.model.resources import Resources


def fits(cluster: ClusterState, pod: Pod, node: Node, taints: Sequence[Taint] | None = None) -> bool:
    """Return whether the node ``suits`` the pod, and has room for it now in the eyes of kube-scheduler."""
    return pod.own_requests.fits_in(unrequested_on(cluster, node)) and suits(cluster, pod, node, taints)


def suits(cluster: ClusterState, pod: Pod, node: Node, taints: Sequence[Taint] | None = None) -> bool:
    """Return whether the node's labels and taints allow the pod and its volumes.

    ``taints`` replaces the node's own, for a caller that is about to remove some.
    """
    if not tolerates(pod.tolerations, node.taints if taints is None else taints):
        return False
    if not (pod.node_selector or pod.affinity_terms or pod.volume_terms or pod.claims):
        return True
    (pod_with_volumes,), obstacles = storage_of(cluster).with_volume_needs([pod])
    if obstacles:
        return False
    labels = cluster.once(as_requirements, tuple(node.meta.labels.items()))
    return any(labels.incompatible(wanted) is None for wanted in alternatives(pod_with_volumes))


def as_requirements(_: ClusterState, labels: tuple[tuple[str, str], ...]) -> Requirements:
    """Return a node's labels as requirements. It is meant for ``ClusterState.once``."""
    return Requirements.from_labels(normalized_labels(dict(labels)))


def room_of(cluster: ClusterState, node: Node) -> Resources:
    """Return what the node's pods leave free, if they count for their measured use."""
    return node.allocatable - cluster.once(_counted_on, node.name)


def unrequested_on(cluster: ClusterState, node: Node) -> Resources:
    """Return the room that kube-scheduler sees on the node. It knows nothing of what pods use."""
    return node.allocatable - cluster.once(_requested_on, node.name)


def _counted_on(cluster: ClusterState, node: NodeName) -> Resources:
    return Resources.total(pod.requests for pod in cluster.pods_on.get(node, ()) if not pod.is_finished)


def _requested_on(cluster: ClusterState, node: NodeName) -> Resources:
    return Resources.total(pod.own_requests for pod in cluster.pods_on.get(node, ()) if not pod.is_finished)
