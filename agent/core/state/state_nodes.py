"""Pairs each Node with its NodeClaim, as a plan should see them."""

import msgspec

from agent.core.state.cluster import ClusterState
from agent.core.state.replacement_progress import is_disruption_cancelled
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim


class StateNode(msgspec.Struct, frozen=True, gc=False):
    """A Node together with its NodeClaim. At least one of the two is set."""

    node: Node | None = None
    """None until the NodeClaim's instance has joined."""
    claim: NodeClaim | None = None
    """None for a node that Joinery did not launch."""

    @property
    def names(self) -> frozenset[str]:
        """The names of the Node and of the NodeClaim."""
        return frozenset(part.meta.name for part in (self.node, self.claim) if part is not None)

    @property
    def is_being_removed(self) -> bool:
        """Whether the node is deleted, interrupted, being disrupted, or chosen by `joinery replace`."""
        if self.claim is not None and (self.claim.is_being_removed or self.claim.interruption is not None):
            return True
        if self.node is None:
            return False
        if self.node.meta.deleted_at is not None or self.node.is_disrupted:
            return True
        return self.claim is None and names.REPLACE_LABEL in self.node.meta.labels


def state_nodes_of(cluster: ClusterState) -> tuple[StateNode, ...]:
    """Return each NodeClaim paired with its Node, followed by the Nodes that have no NodeClaim.

    Where a disruption is cancelled, the pair holds edited copies that no longer show it.
    """
    managed = [_state_node_of(cluster, claim) for claim in cluster.snapshot.claims]
    managed_names = {pair.node.name for pair in managed if pair.node is not None}
    unmanaged = [StateNode(node) for node in cluster.snapshot.nodes if node.name not in managed_names]
    return (*managed, *unmanaged)


def _state_node_of(cluster: ClusterState, claim: NodeClaim) -> StateNode:
    node = cluster.node_of(claim)
    if node is None or not is_disruption_cancelled(cluster, claim):
        return StateNode(node, claim)
    # The disruption's taint and condition are about to be removed. Leave them out already, so that the plan counts
    # on the node's capacity.
    conditions = tuple(condition for condition in claim.conditions if condition.type != "DisruptionReason")
    return StateNode(
        msgspec.structs.replace(node, taints=node.undisrupted_taints),
        msgspec.structs.replace(claim, conditions=conditions),
    )
