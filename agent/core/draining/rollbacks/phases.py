"""Reads how far the rollback of a single replica to its old node has come.

A *rollback* sends a pod back to the node that it was drained from, because its replacement cannot start elsewhere. Only
the ``ROLLBACK_ANNOTATIONS`` record it, so any daemon can finish it::

    from               to         when
    NOT_BEGUN          RETURNING  the old node's drain is canceled, and the annotations are written
    RETURNING          OVER       ROLLBACK_TIMEOUT has passed
    RETURNING or OVER  NOT_BEGUN  the user tries the drain again, and the annotations are removed
    OVER               NOT_BEGUN  the node has long been empty, and the annotations are removed
"""

from datetime import timedelta
from enum import Enum, auto
from typing import Final

from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_times import parse_time_annotation
from agent.model import names
from agent.model.kubernetes import Meta, Node

MOVE_UNDONE: Final = "MoveUndone"
"""The reason code of a rollback's actions and warnings."""
ROLLBACK_TIMEOUT: Final = timedelta(minutes=15)
"""How long a rollback is tried. kube-scheduler may avoid the old node for a reason that Joinery does not see."""
ROLLBACK_ANNOTATIONS: Final = (names.REPLICA_RETURN_REASON, names.REPLICA_RETURNED_AT)
"""The annotations that record why and when a rollback to a node began."""


class Phase(Enum):
    """How far the rollback to an old node has come."""

    NOT_BEGUN = auto()
    RETURNING = auto()
    """The pod is evicted from each node on which it fails, for as long as it is Pending."""
    OVER = auto()
    """Joinery has stopped trying, whether or not the pod is back. No new rollback to this node begins."""


def phase_of(cluster: ClusterState, old_node: Node) -> Phase:
    meta = claim_or_node_meta(cluster, old_node)
    if not meta.annotations.get(names.REPLICA_RETURNED_AT):
        return Phase.NOT_BEGUN
    began_at = parse_time_annotation(meta, names.REPLICA_RETURNED_AT)
    # With ``abs``, a time far in the future does not count as recent either.
    is_recent = began_at is not None and abs(cluster.snapshot.now - began_at) < ROLLBACK_TIMEOUT
    return Phase.RETURNING if is_recent else Phase.OVER


def claim_or_node_meta(cluster: ClusterState, node: Node) -> Meta:
    """Return the metadata that gets the ``ROLLBACK_ANNOTATIONS``: the NodeClaim's, or the Node's if it has none.

    A write to the same object cancels the drain, so one write does both.
    """
    return (cluster.claim_of(node.name) or node).meta
