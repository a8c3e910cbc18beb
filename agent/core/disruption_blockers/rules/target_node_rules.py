"""The rules that block a node's disruption because its pods would not work, or would do harm, on their next node.

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

All of them give the kind ``NO_TARGET_NODE``, as a pod that fits on no other node does. Warnings take that for a blocker
that only the user can end.
"""

from collections.abc import Iterable

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.override_deadlines import time_to_drain
from agent.core.disruption_blockers.unused_local_volumes import describe_reserved_capacity, pvcs_at_risk
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node, nodes_out_of_reach
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.lifecycle.volume_drivers import why_volumes_block_drain
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_times import maintenance_at
from agent.model.kubernetes import Node, Pod


def blocked_by_unused_volume(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node whose pods could take the capacity that a stopped workload needs beside its local volume."""
    message = describe_reserved_capacity(cluster, candidate.pods, pvcs_at_risk(cluster, candidate.pods))
    if not message:
        return None
    return DisruptionBlocker(f"Node {candidate.node.name}", message, BlockerKind.NO_TARGET_NODE)


def blocked_by_volume_driver(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod whose volume could not be attached to another node.

    terminationGracePeriod does not override this, because the pod would then be down needlessly.
    """
    now = cluster.snapshot.now
    maintenance = maintenance_at(candidate.claim)
    if maintenance is not None and now < maintenance <= now + time_to_drain(candidate):
        return None  # EC2's maintenance is about to take the node's other pods down too
    for pod in candidate.pods:
        if message := why_volumes_block_drain(cluster, pod):
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.NO_TARGET_NODE)
    return None


def blocked_by_load_balancer_reach(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod whose load balancer might reach no replica after the eviction."""
    return load_balancer_blocker(cluster, candidate.node, candidate.pods)


def load_balancer_blocker(cluster: ClusterState, node: Node, pods: Iterable[Pod]) -> DisruptionBlocker | None:
    """Return a blocker if evicting one of these pods from the node might leave its load balancer without a replica.

    This concerns pods that are reached only through their own node, by a host port or a Service with
    ``externalTrafficPolicy: Local``. On an *unreached* node, which the load balancer does not use, they get no
    requests.
    """
    for pod in pods:
        is_exposed = pod.ready and is_reached_via_own_node(cluster, pod)
        if is_exposed and (message := _describe_unreached_node(cluster, pod, node)):
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.NO_TARGET_NODE)
    return None


def _describe_unreached_node(cluster: ClusterState, pod: Pod, own_node: Node) -> str:
    """Return a message about the first unreached node that makes the pod's eviction risky, or "" if there is none.

    It is risky if the replacement pod could land on such a node, or if all other replicas run on such nodes already.
    """
    unreached_nodes = nodes_out_of_reach(cluster, pod, own_node)
    replicas = replicas_of(cluster, pod.owner_uid)
    unreached_count = sum(replicas.count_by_node[node.name] for node, _why_unreached in unreached_nodes)
    # ``replicas.pods`` are the pods that exist, including this one, whose own node is reached.
    is_only_reached_replica = unreached_count == len(replicas.pods) - 1

    for node, why_unreached in unreached_nodes:
        has_replica = node.name in replicas.count_by_node
        may_get_replacement = _may_get_replacement(cluster, node, pod, has_replica=has_replica)
        if may_get_replacement or (has_replica and is_only_reached_replica):
            return (
                f"replicas of pod {pod.key} can run on node {node.name}, where they get no requests, because that "
                f"node {why_unreached}; make that node reachable for requests, or keep the replicas off that node "
                "with a node affinity"
            )
    return ""


def _may_get_replacement(cluster: ClusterState, node: Node, pod: Pod, *, has_replica: bool) -> bool:
    """Return whether kube-scheduler could put the pod's replacement on the node."""
    if node.ready != "True" or node.unschedulable:
        return False
    if has_replica and keeps_replicas_apart(pod):
        return False
    return pod_fits_node(cluster, pod, node)


def keeps_replicas_apart(pod: Pod) -> bool:
    """Return whether a host port or a required anti-affinity may keep the pod's replicas on separate nodes."""
    # Only a preferred term has a weight.
    return bool(pod.host_ports) or any(not term.weight for term in pod.anti_affinity)
