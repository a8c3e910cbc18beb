"""Says since when kube-scheduler can bind pods to each node. An earlier failure to bind says nothing about the node."""

from datetime import datetime

from agent.core.scheduling.taints import awaits_taint_removal
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim


def schedulable_nodes(cluster: ClusterState) -> dict[str, datetime]:
    """Return the names of the nodes to which kube-scheduler can bind pods, each with the time since which it can."""
    since_by_node: dict[str, datetime] = {}
    for node in cluster.snapshot.nodes:
        since = _schedulable_since(node, cluster.claim_of(node.name), cluster.snapshot.now)
        if since is not None:
            since_by_node[node.name] = since
    return since_by_node


def _schedulable_since(node: Node, claim: NodeClaim | None, now: datetime) -> datetime | None:
    """Return since when kube-scheduler can bind pods to the node, or None if it cannot."""
    if node.ready != "True" or awaits_taint_removal(node, now):  # an agent has yet to remove its startup taint
        return None
    initialized_at = None
    if claim is not None:
        # A node that is booked for a ProvisioningRequest stays cordoned until the request's pods arrive.
        if not claim.is_true("Initialized") or names.BOOKED_FOR in claim.meta.annotations:
            return None
        initialized_at = claim.changed_at("Initialized")
    times = (node.meta.created_at, node.ready_since, initialized_at)
    return max((time for time in times if time is not None), default=None)
