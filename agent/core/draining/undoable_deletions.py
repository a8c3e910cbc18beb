"""Tells whether the node of a deleted NodeClaim can still be kept.

Kubernetes cannot undo a deletion. So ``disruption.returning_nodes`` keeps such a node by giving its instance a new
NodeClaim, once the deleted one is annotated with joinery.sh/undo.
"""

from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import NodeClaim


def can_undo_deletion(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether a deleted NodeClaim's node can be kept after all.

    Its instance must be running without an interruption notice, and neither its Node nor its NodePool be deleted.
    """
    pool = cluster.pool_of(claim)
    node = cluster.node_of(claim)
    instance = cluster.instance_of_claim(claim)
    if pool is None or node is None or instance is None or claim.meta.deleted_at is None:
        return False
    is_running = instance.id in cluster.instances_by_id and instance.state == "running"
    return is_running and claim.interruption is None and not (pool.meta.deleted_at or node.meta.deleted_at)
