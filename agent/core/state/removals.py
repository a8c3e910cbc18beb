"""Finds the nodes that are being removed, and the pods that must leave them.

A *fixed worker* is a node that Joinery did not launch. A *retained* node keeps running although it is deleted, mostly
for its data. ``ClusterState.removals`` lists those.
"""

from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import NodeName


def disruption_of(cluster: ClusterState, claim: NodeClaim) -> NodeDisruption | None:
    """Return why and how the NodeClaim's node is being removed, or None if it is not.

    Unlike for ``StateNode.is_being_removed``, an interruption notice alone does not count.
    """
    if not claim.is_being_removed:
        return None
    node = cluster.node_of(claim)
    pods = cluster.pods_by_node.get(node.name, ()) if node is not None else ()
    disruption = NodeDisruption.of_claim(
        cluster.snapshot, claim, node, cluster.instance_of_claim(claim), cluster.pool_of(claim), pods
    )
    if node is not None and node.name in cluster.removals.partly_retained_nodes:
        return disruption.for_retained_node(node)
    return disruption


def all_disruptions(cluster: ClusterState) -> tuple[tuple[NodeDisruption, Node], ...]:
    """Return each node that is being removed, with its disruption. Fixed workers come first.

    The nodes in ``retained_nodes`` are left out. The result is cached.
    """
    return cluster.once(_find_disruptions)


def _find_disruptions(cluster: ClusterState) -> tuple[tuple[NodeDisruption, Node], ...]:
    disruptions = [(NodeDisruption.of_fixed_worker(node), node) for node in workers_being_replaced(cluster)]
    for claim in cluster.snapshot.claims:
        disruption = disruption_of(cluster, claim)
        node = cluster.node_of(claim)
        if disruption is not None and node is not None and node.name not in cluster.removals.retained_nodes:
            disruptions.append((disruption, node))
    return tuple(disruptions)


def workers_being_replaced(cluster: ClusterState) -> tuple[Node, ...]:
    """Return the fixed workers that `joinery replace` has labeled for draining."""
    labeled = [node for node in cluster.snapshot.nodes if names.REPLACE_LABEL in node.meta.labels]
    return tuple(node for node in labeled if cluster.claim_of(node.name) is None and not node.is_control_plane)


def pods_to_drain(cluster: ClusterState, node: NodeName) -> tuple[Pod, ...]:
    """Return the node's pods, except those that remain on a node in ``partly_retained_nodes``."""
    pods = cluster.pods_by_node.get(node, ())
    remaining_keys = cluster.removals.partly_retained_nodes.get(node)
    if remaining_keys is None:
        return pods
    return tuple(pod for pod in pods if pod.key not in remaining_keys)
