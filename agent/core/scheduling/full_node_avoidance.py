"""Predicts how the memory taint steers kube-scheduler's choice of a node for a pod.

Joinery gives nodes that are short of memory a PreferNoSchedule taint. kube-scheduler first finds the candidate nodes
for a pod, and among those it prefers the untainted ones.
"""

from typing import Final, NamedTuple

from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.taints import first_untolerated_taint
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod, Taint

MEMORY_FULL_TAINT: Final = Taint(names.MEMORY_FULL_TAINT, "PreferNoSchedule")


class TopologyDomain(NamedTuple):
    """The nodes that have these values for some topology keys, such as one zone. Without any keys, all nodes."""

    labels: frozenset[tuple[str, str | None]]

    def contains(self, node: Node) -> bool:
        return all(node.meta.labels.get(key) == value for key, value in self.labels)


def is_candidate_node(cluster: ClusterState, pod: Pod, node: Node) -> bool:
    """Return whether the node suits the pod, and no PreferNoSchedule taint other than Joinery's steers the pod away."""
    # ``Node.taints`` never has Joinery's own PreferNoSchedule taints (``names.SOFT_TAINTS``).
    is_steered_away = first_untolerated_taint(pod.tolerations, node.taints, soft=True) is not None
    return not is_steered_away and node_allows_pod(cluster, pod, node)


def prefers_untainted(pod: Pod, tainted: Node, untainted: Node) -> bool:
    """Return whether kube-scheduler would put the pod on the untainted node, even if its other replicas are there."""
    domain = outranked_domain(pod, untainted)
    return domain is not None and domain.contains(tainted)


def outranked_domain(pod: Pod, untainted: Node) -> TopologyDomain | None:
    """Return the domain to whose tainted nodes kube-scheduler prefers this node for the pod, or None if there is none.

    The taint outweighs every preference. Only a toleration helps, or a required rule that tells the two nodes apart.
    """
    topology_keys = required_spreading_keys(pod)
    if not avoids_full_nodes(pod) or names.HOSTNAME in topology_keys:
        return None
    return TopologyDomain(frozenset((key, untainted.meta.labels.get(key)) for key in topology_keys))


def required_spreading_keys(pod: Pod) -> frozenset[str]:
    """Return the topology keys of the pod's required anti-affinity and required topology spread."""
    anti_affinity_keys = [term.topology_key for term in pod.anti_affinity]
    spread_keys = [constraint.topology_key for constraint in pod.spread if constraint.hard]
    return frozenset(anti_affinity_keys + spread_keys)


def avoids_full_nodes(pod: Pod) -> bool:
    return first_untolerated_taint(pod.tolerations, (MEMORY_FULL_TAINT,), soft=True) is not None
