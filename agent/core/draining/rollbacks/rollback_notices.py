"""Tells the user that a node is not removed, because a pod that could not start elsewhere was rolled back to it."""

from collections.abc import Iterator

from agent.core.draining.rollbacks.old_nodes import old_node_operations
from agent.core.draining.rollbacks.phases import MOVE_UNDONE, claim_or_node_meta
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node
from agent.model.plan import Notice
from agent.model.reasons import Reason


def describe_rollback(cluster: ClusterState, node: Node) -> str:
    """Return a message if the node is not removed because a pod was rolled back to it, else ""."""
    cause = claim_or_node_meta(cluster, node).annotations.get(names.REPLICA_RETURN_REASON)
    return f"node {node.name} is kept so that a pod evicted from it can move back, because {cause}" if cause else ""


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning, with the command to try again, for each node to which a pod was rolled back."""
    for node in cluster.snapshot.nodes:
        message = describe_rollback(cluster, node)
        if not message:
            continue
        if (retry := old_node_operations(cluster, node).retry_advice()) is not None:
            reason = Reason(MOVE_UNDONE, f"{message}; fix the cause, and retry: {retry}")
            yield Notice("Node", node.name, reason, uid=node.meta.uid)
