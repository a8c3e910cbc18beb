"""Says how requests reach a pod, and from when on a new pod receives them.

A drain evicts a replica only once another can take its requests, and being Ready does not prove that. kube-proxy and
ingress controllers need some seconds to learn of a new endpoint.

It is harder if load balancers reach a pod only through the pod's own node, as with a host port or a Service with
``externalTrafficPolicy: Local``. A replacement pod then gets requests only if its node is in the same load balancers as
the old node. For the target groups that an EC2NodeClass lists, Joinery reads the targets' health from AWS. For other
load balancers, it waits for the setting loadBalancerSeconds; 0 turns both checks off.
"""

from datetime import datetime, timedelta
from typing import Final

from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.selector_index import SelectorIndex, build_selector_index
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod, Service
from agent.model.target_groups import TargetGroup, group_name

ENDPOINT_PROPAGATION_SECONDS: Final = 15
"""How long kube-proxy and ingress controllers are given to learn of a new endpoint."""


def services_of(cluster: ClusterState, pod: Pod) -> tuple[Service, ...]:
    """Return the Services that select the pod."""
    return cluster.once_without_nodes(_service_index).selecting(pod)


def _service_index(cluster: ClusterState) -> SelectorIndex[Service]:
    # Unlike a PodDisruptionBudget, a Service with an empty selector selects no pod.
    return build_selector_index(service for service in cluster.snapshot.services if service.selector)


def has_node_ports(cluster: ClusterState) -> bool:
    """Return whether any Service has a node port, so that load balancers may send requests to any node."""
    return any(service.has_node_port for service in cluster.snapshot.services)


def is_reached_via_own_node(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether load balancers reach the pod only through its own node: by a host port or a ``Local`` Service."""
    if pod.host_ports:
        # A host port counts only if the cluster shows some sign of a load balancer.
        has_target_groups = any(node_class.target_groups for node_class in cluster.snapshot.classes)
        if has_target_groups or cluster.once(has_node_ports):
            return True
    return any(service.is_local for service in services_of(cluster, pod))


def is_cut_off_from_load_balancers(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether load balancers reach the pod only through its node, which Joinery has taken out of them."""
    return pod.node_name in cluster.once(_nodes_excluded_by_joinery) and is_reached_via_own_node(cluster, pod)


def target_groups_of(cluster: ClusterState, pod: Pod) -> dict[str, TargetGroup]:
    """Return, by ARN, the target groups that may send requests to the pod through its own node."""
    if not is_reached_via_own_node(cluster, pod):
        return {}
    pod_ports = {host_port.port for host_port in pod.host_ports}
    for service in services_of(cluster, pod):
        if service.is_local:
            pod_ports.update(service.node_ports)

    groups: dict[str, TargetGroup] = {}
    for arn, group in (cluster.snapshot.target_groups or {}).items():
        are_ports_unknown = not pod_ports or not group.ports
        if are_ports_unknown or pod_ports.intersection(group.ports):
            groups[arn] = group
    return groups


# When a new pod receives requests


def takes_requests_at(cluster: ClusterState, pod: Pod, old_node: Node) -> datetime | None:
    """Return from when on the pod can take the requests of a replica on ``old_node``. That may be in the future.

    Returns None if the pod is not Ready, is terminating, or is not reached by the old node's load balancers.
    """
    snapshot = cluster.snapshot
    if not (pod.ready and is_active(pod)):
        return None
    depends_on_node = bool(snapshot.settings.load_balancer_seconds) and is_reached_via_own_node(cluster, pod)
    if depends_on_node and not _is_reached_like_old_node(cluster, pod, old_node):
        return None
    if pod.ready_since is None:
        return snapshot.now

    # All delays count from when the pod became Ready, so the longest one decides.
    controller = snapshot.workloads.get(pod.owner_uid)
    delay_seconds = controller.min_ready_seconds if controller is not None else 0
    if services_of(cluster, pod):
        delay_seconds = max(delay_seconds, ENDPOINT_PROPAGATION_SECONDS)
    if depends_on_node:
        delay_seconds = max(delay_seconds, snapshot.settings.load_balancer_seconds)
    return pod.ready_since + timedelta(seconds=delay_seconds)


def _is_reached_like_old_node(cluster: ClusterState, pod: Pod, old_node: Node) -> bool:
    """Return whether the pod's node is in every load balancer that reaches the pod's replicas on ``old_node``.

    The node must be a healthy target now. ``nodes_out_of_reach`` looks ahead, so it accepts a registered one.
    """
    # On the old node itself, the pod is reached just like its replicas, even if Joinery has excluded that node.
    if pod.node_name != old_node.name and is_cut_off_from_load_balancers(cluster, pod):
        return False
    is_excluded_by_others = pod.node_name in cluster.once(_nodes_excluded_by_others)
    if is_excluded_by_others and _does_exclusion_label_matter(cluster, pod, old_node):
        return False

    instance_id = cluster.instance_id_of_node(pod.node_name)
    if not instance_id:
        return True  # its health in target groups cannot be looked up, so only loadBalancerSeconds applies
    for group in target_groups_of(cluster, pod).values():
        if cluster.instance_id_of_node(old_node.name) in group.healthy and instance_id not in group.healthy:
            return False
    return True


# Nodes on which a pod would receive no requests


def nodes_out_of_reach(cluster: ClusterState, pod: Pod, old_node: Node) -> list[tuple[Node, str]]:
    """Return the nodes that are missing from a load balancer which reaches the pod on ``old_node``.

    Each comes with the part of a message that says why, such as "is not in target group web". The list is cached, so
    do not modify it.
    """
    if not cluster.snapshot.settings.load_balancer_seconds:
        return []
    old_instance_id = cluster.instance_id_of_node(old_node.name)
    required_arns = tuple(
        arn for arn, group in target_groups_of(cluster, pod).items() if old_instance_id in group.healthy
    )
    exclusion_label_matters = _does_exclusion_label_matter(cluster, pod, old_node)
    return cluster.once(_nodes_outside_load_balancers, required_arns, exclusion_label_matters)


def _nodes_outside_load_balancers(
    cluster: ClusterState, required_arns: tuple[str, ...], exclusion_label_matters: bool
) -> list[tuple[Node, str]]:
    groups = cluster.snapshot.target_groups or {}
    nodes_outside: list[tuple[Node, str]] = []
    for node in cluster.snapshot.nodes:
        if exclusion_label_matters and node.name in cluster.once(_nodes_excluded_by_others):
            nodes_outside.append((node, f"has the label {names.EXCLUDE_FROM_LOAD_BALANCERS}"))
            continue
        # Joinery registers its own nodes in their EC2NodeClass's target groups, so those count even before it has.
        claim = cluster.claim_of(node.name)
        arns_of_class = cluster.target_groups_of(claim) if claim is not None else ()
        for arn in required_arns:
            if arn not in arns_of_class and cluster.instance_id_of_node(node.name) not in groups[arn].registered:
                nodes_outside.append((node, f"is not in target group {group_name(arn)}"))
                break
    return nodes_outside


def _does_exclusion_label_matter(cluster: ClusterState, pod: Pod, old_node: Node) -> bool:
    """Return whether the pod would lose requests by moving from ``old_node`` to a node with the exclusion label.

    The load balancer of a ``Local`` Service leaves out such nodes. If the old node has the label too, nothing is lost.
    """
    if old_node.name in cluster.once(_nodes_excluded_by_others):
        return False
    return any(service.is_local and service.is_load_balancer for service in services_of(cluster, pod))


def _nodes_excluded_by_joinery(cluster: ClusterState) -> set[str]:
    """Return the names of the nodes that Joinery has taken out of load balancers."""
    return {node.name for node in cluster.snapshot.nodes if names.EXCLUDED_AT in node.meta.annotations}


def _nodes_excluded_by_others(cluster: ClusterState) -> set[str]:
    """Return the names of the nodes on which somebody else has set the exclusion label.

    That label is node.kubernetes.io/exclude-from-external-load-balancers. kubeadm puts it on the control plane.
    """
    labeled: set[str] = {
        node.name for node in cluster.snapshot.nodes if names.EXCLUDE_FROM_LOAD_BALANCERS in node.meta.labels
    }
    return labeled - cluster.once(_nodes_excluded_by_joinery)
