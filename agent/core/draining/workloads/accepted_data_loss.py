"""Tells whether the user has agreed to lose the data on a node.

Deleting a Node or a NodeClaim does not make Joinery terminate an instance with data, because the user may not know
that the data is there. The annotation ``joinery.sh/disposable: "true"`` on one of the two says that it may be lost.
Together, the deletion and the annotation override every protection of the node's data.
"""

from agent.core.state.cluster import ClusterState
from agent.core.state.disposable_annotations import is_annotated_disposable
from agent.core.state.disruption_policies import DELETED
from agent.core.state.removals import disruption_of
from agent.model.kubernetes import Node, NodeClaim


def is_deleted_by_user(cluster: ClusterState, claim: NodeClaim, node: Node) -> bool:
    """Return whether a user has deleted this Node or its NodeClaim.

    It does not count if Joinery deleted the NodeClaim, or if the garbage collector did so along with its NodePool.
    """
    disruption = disruption_of(cluster, claim)
    is_claim_deleted_by_user = disruption is not None and disruption.reason.code == DELETED
    return node.meta.deleted_at is not None or is_claim_deleted_by_user


def is_data_loss_accepted(cluster: ClusterState, claim: NodeClaim, node: Node) -> bool:
    """Return whether a user has both deleted the Node or its NodeClaim, and annotated one of them as disposable."""
    is_disposable = is_annotated_disposable(node.meta) or is_annotated_disposable(claim.meta)
    return is_disposable and is_deleted_by_user(cluster, claim, node)
