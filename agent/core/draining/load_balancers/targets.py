"""Tells which nodes load balancers send requests to, and whether they have other targets.

Once a Service has a node port, any node may be a load balancer's target, because every node forwards to the Service's
pods. Only target groups can be asked for their state. For other load balancers, a timer (loadBalancerSeconds) stands
in. With loadBalancerSeconds: 0, no node counts as a target, so no drain waits for load balancers.

Joinery takes a node out with Kubernetes' exclusion label. That label without the annotation ``names.EXCLUDED_AT`` was
set by somebody else, and nothing waits for it.

A target group's instances are *registered*, and EC2 reports which are *healthy* or *unhealthy*. The *serving* ones
answer its requests. A node is *in service* unless it is draining, excluded or NotReady, whatever EC2 still reports.
"""

from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Final

from agent.core.draining.drain_state import Drain
from agent.core.draining.workloads.service_endpoints import has_node_ports
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.core.state.removals import all_disruptions
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim
from agent.model.target_groups import TargetGroup, group_name, target_groups_in
from agent.model.times import parse_time

_MAX_TIME_AHEAD: Final = timedelta(hours=1)


# Exclusion and timing


def is_excluded(node: Node) -> bool:
    """Return whether the node has the label that takes it out of load balancers."""
    return names.EXCLUDE_FROM_LOAD_BALANCERS in node.meta.labels


def exclusion_time(cluster: ClusterState, node: Node) -> datetime | None:
    """Return when Joinery excluded the node from load balancers, or None if it has not."""
    excluded_at = parse_time(node.meta.annotations.get(names.EXCLUDED_AT, ""))
    # A kubelet may edit its node's annotations, and a time far in the future would block the drain forever.
    if excluded_at is None or excluded_at > cluster.snapshot.now + _MAX_TIME_AHEAD:
        return None
    return excluded_at


def reaction_time(cluster: ClusterState) -> timedelta:
    """Return how long load balancers may take to start or stop using a target: the setting loadBalancerSeconds."""
    return timedelta(seconds=cluster.snapshot.settings.load_balancer_seconds)


def joined_groups(drain: Drain) -> tuple[str, ...]:
    """Return the ARNs of the target groups in which Joinery has registered the node, and not yet deregistered it."""
    claim = drain.disruption.claim
    return target_groups_in(claim.meta) if claim is not None else ()


def nodes_out_of_service(cluster: ClusterState) -> set[str]:
    """Return the names of the nodes that are draining, excluded or NotReady, whatever a health check still says."""
    unusable_nodes = {str(node.name) for node in cluster.snapshot.nodes if is_excluded(node) or node.ready != "True"}
    return unusable_nodes | cluster.once(draining_nodes).keys()


def draining_nodes(cluster: ClusterState) -> dict[str, NodeDisruption]:
    """Return the disruptions of the nodes whose drain has begun, by node name."""
    return {
        node.name: disruption
        for disruption, node in all_disruptions(cluster)
        if disruption.drain_started_at is not None
    }


# Whether load balancers use a node


def is_load_balancer_target(cluster: ClusterState, claim: NodeClaim | None, node: Node) -> bool:
    """Return whether load balancers may send requests to the node, so that its drain has to consider them."""
    if not cluster.snapshot.settings.load_balancer_seconds or node.ready != "True":
        return False  # the waits are turned off, or the node serves nothing
    if is_excluded(node) and exclusion_time(cluster, node) is None:
        return False  # somebody other than Joinery keeps it out of load balancers
    if claim is not None:
        if not claim.is_true("Initialized"):
            return False  # it is still starting
        if cluster.target_groups_of(claim) or target_groups_in(claim.meta):
            return True  # its EC2NodeClass lists target groups, or its NodeClaim records that it has joined some
    # Without node ports, the user may still have registered the node in a group. That matters if it is the last target.
    return cluster.once(has_node_ports) or bool(why_last_target(cluster, node))


def waits_for_load_balancers(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the drain waits for load balancers at all: they may use the node, and it is not dead."""
    disruption = drain.disruption
    return not disruption.skips_graceful_drain and is_load_balancer_target(cluster, disruption.claim, drain.node)


# Whether a target group can do without a node


def why_last_target(
    cluster: ClusterState, node: Node, also_removed: Collection[str] = (), *, pods_move: bool = False
) -> str:
    """Return a message if the node is, or may be, the last one that serves some target group, else "".

    The nodes named in ``also_removed`` do not count as targets. With ``pods_move``, any registered target counts,
    because the pods that answer the health check move to another node, and make that one healthy.
    """
    if not cluster.snapshot.settings.load_balancer_seconds:
        return ""
    instance_id = cluster.instance_id_of_node(node.name)
    for arn, group in (cluster.snapshot.target_groups or {}).items():
        if _is_unreadable(group) and _has_joined(cluster, node, arn):
            return (
                f"target group {group_name(arn)} cannot be read, so Joinery cannot tell whether the group has a "
                "healthy target besides this node"
            )
        serving_ids = _serving_targets(cluster, group)
        takeover_ids = group.registered if pods_move else serving_ids
        if instance_id in serving_ids and not _has_other_in_service(cluster, node, takeover_ids, also_removed):
            kind = "healthy target" if group.healthy else "target"
            return f"target group {group_name(arn)} has no other {kind}"
    return ""


def has_other_healthy_target(cluster: ClusterState, node: Node, group: TargetGroup) -> bool:
    """Return whether the group has a healthy target, besides this node, that remains in service.

    Use this to leave one group early, which needs proof of another target. Use ``why_last_target`` to delay a removal:
    it does not object if the node serves nothing, or if all targets are unhealthy and others serve too.
    """
    return _has_other_in_service(cluster, node, group.healthy)


def _is_unreadable(group: TargetGroup) -> bool:
    return bool(group.fault) and not group.is_gone  # a deleted group needs no target


def _has_joined(cluster: ClusterState, node: Node, arn: str) -> bool:
    claim = cluster.claim_of(node.name)
    return claim is not None and arn in target_groups_in(claim.meta)


def _serving_targets(cluster: ClusterState, group: TargetGroup) -> Collection[str]:
    """Return the IDs of the instances that answer the group's requests."""
    if group.healthy:
        return group.healthy
    # Without a healthy target, a load balancer sends requests to all. So a site works in spite of a wrong health check.
    if cluster.once(_forwarded_ports).intersection(group.ports):
        return group.unhealthy
    return ()


def _forwarded_ports(cluster: ClusterState) -> set[int]:
    """Return the node ports that every node answers: those of Services with ``externalTrafficPolicy: Cluster``."""
    ports: set[int] = set()
    for service in cluster.snapshot.services:
        if not service.is_local:
            ports.update(service.node_ports)
    return ports


def _has_other_in_service(
    cluster: ClusterState, node: Node, instance_ids: Collection[str], also_removed: Collection[str] = ()
) -> bool:
    own_id = cluster.instance_id_of_node(node.name)
    return any(other != own_id and _remains_in_service(cluster, other, also_removed) for other in instance_ids)


def _remains_in_service(cluster: ClusterState, instance_id: str, nodes_to_remove: Collection[str]) -> bool:
    """Return whether the instance's node is in service, and is not to be removed. True if the instance is no node."""
    node_names = cluster.once(_nodes_by_instance).get(instance_id, ())
    return not any(name in nodes_to_remove or name in cluster.once(nodes_out_of_service) for name in node_names)


def _nodes_by_instance(cluster: ClusterState) -> dict[str | None, list[str]]:
    """Return the names of the nodes by instance ID. An instance that has joined again under a new name has two."""
    node_names: dict[str | None, list[str]] = {}
    for node in cluster.snapshot.nodes:
        node_names.setdefault(cluster.instance_id_of_node(node.name), []).append(node.name)
    return node_names
