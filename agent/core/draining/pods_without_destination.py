"""Decides which drains evict pods that have no other node. Such pods are Pending afterwards.

Normally a pod is evicted only when its target node is ready. There are two exceptions:

* The user has ordered the node's removal, as by deleting its NodeClaim or with a NodePool's closed hours.
* A cluster-wide cap (maxNodes or maxPricePerHour) prevents the node's replacement until the node itself is terminated.
  Waiting would be a deadlock, so its pods are evicted if their workloads keep serving from other nodes.

The user's order is ``drain.disruption.may_leave_pods_pending``. This module's result becomes the field
``Drain.evicts_stranded_pods``, so do not read that field here.

A pod is *stranded* if the plan has no node for it, and waiting will not bring one.
"""

from collections.abc import Collection, Sequence

from agent.core.draining.deadlines import has_time_to_save_data
from agent.core.draining.drain_state import Drain
from agent.core.draining.workloads.service_endpoints import takes_requests_at
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.eviction_rules import find_violated_pdb, pods_counted_by_pdbs
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod
from agent.model.names import NodeName


def nodes_leaving_pods_pending(cluster: ClusterState, drains: Sequence[Drain]) -> set[NodeName]:
    """Return the nodes whose stranded pods are evicted. That applies to all stranded pods of a node, or to none."""
    # A dead node (``skips_graceful_drain``) evicts its pods without this permission. A node whose data can still be
    # copied is not removed early.
    candidates = [
        drain
        for drain in drains
        if not drain.disruption.skips_graceful_drain and not has_time_to_save_data(cluster, drain)
    ]
    nodes = _nodes_that_can_drain_together(cluster, drains, candidates)
    if nodes:
        return nodes
    first_node = _node_to_free_cap_first(cluster, drains, candidates)
    return set() if first_node is None else {first_node}


def _nodes_that_can_drain_together(
    cluster: ClusterState, drains: Sequence[Drain], candidates: Sequence[Drain]
) -> set[NodeName]:
    """Return the candidates' nodes whose stranded pods can be evicted even if those of all other drains are too."""
    draining_nodes = {drain.node.name for drain in drains}
    # No replacement pod will become ready, so a PodDisruptionBudget never recovers from these evictions. It must allow
    # them all, or a drain would get stuck with half the pods down.
    all_stranded_pods = []
    for drain in drains:
        all_stranded_pods += stranded_pods(drain)
    stranded_by_pdb = pods_counted_by_pdbs(cluster, all_stranded_pods)

    nodes: set[NodeName] = set()
    for drain in candidates:
        is_ordered_by_user = drain.disruption.may_leave_pods_pending
        is_exception = is_ordered_by_user or _frees_cap_safely(cluster, drain, draining_nodes)
        if is_exception and not find_violated_pdb(cluster, stranded_pods(drain), stranded_by_pdb):
            nodes.add(drain.node.name)
    return nodes


def _node_to_free_cap_first(
    cluster: ClusterState, drains: Sequence[Drain], candidates: Sequence[Drain]
) -> NodeName | None:
    """Return one node to remove first when the draining nodes fill a cap together, or None.

    That happens when the user has ordered the removal of several nodes, or has deleted their NodePool, as in
    renaming it. Removing one allows a launch, while the replicas on the other draining nodes keep serving. The
    user's order is not enough here: the node must also free the cap.
    """
    # Only one node goes, so the replicas on other draining nodes count, unless those nodes may be gone soon.
    nodes_that_cannot_wait = {
        drain.node.name for drain in drains if drain.disruption.skips_graceful_drain or drain.disruption.deadline
    }
    for drain in candidates:
        is_unwanted = drain.disruption.may_leave_pods_pending or drain.disruption.waits_after_pool_deletion
        may_go_first = is_unwanted and _frees_cap_safely(cluster, drain, nodes_that_cannot_wait)
        if may_go_first and not find_violated_pdb(cluster, stranded_pods(drain)):
            return drain.node.name
    return None


def stranded_pods(drain: Drain) -> list[Pod]:
    return [pod for pod in drain.pods_to_move if pod.key in drain.placements.stranded]


def _frees_cap_safely(cluster: ClusterState, drain: Drain, unreliable_nodes: Collection[NodeName]) -> bool:
    """Return whether terminating the node would get its stranded pods a new node, without an outage meanwhile."""
    pods = stranded_pods(drain)
    if not pods:
        return False
    if drain.disruption.claim is None:
        return False  # a node that Joinery did not launch counts against no cap
    # Unfinished work, or a pod that serves until its replacement is ready (a hand-over), would keep the node running.
    # The evicted pods would stay Pending for that long.
    if drain.finishing_pods or any(pod.released_from for pod in drain.pods_to_move):
        return False
    return all(
        pod.key in drain.placements.capped and _has_serving_replica(cluster, drain, pod, unreliable_nodes)
        for pod in pods
    )


def _has_serving_replica(cluster: ClusterState, drain: Drain, pod: Pod, unreliable_nodes: Collection[NodeName]) -> bool:
    """Return whether a replica of the pod serves on another node that is not one of the ``unreliable_nodes``."""
    return any(
        takes_requests_at(cluster, replica, drain.node)
        for replica in replicas_of(cluster, pod.owner_uid).pods
        if replica.node_name != pod.node_name and replica.node_name not in unreliable_nodes
    )
