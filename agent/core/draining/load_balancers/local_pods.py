"""Keeps a local pod running until load balancers have stopped sending requests to its node.

A "local pod" is one that load balancers reach only through its own node (``is_reached_via_own_node``): by a host port,
or a Service with ``externalTrafficPolicy: Local``. Excluding its node from load balancers takes it out of service, just
as an eviction would. It is evicted after three stages:

1. Replicas on other draining nodes that are earlier in the eviction order move first, unless they stall.
2. Load balancers get time to start using the nodes that take over. The pod and the exclusion both wait for it.
3. The node is excluded, and load balancers get one ``reaction_time`` to stop using it.

The pod must never wait for an exclusion that waits for the pod. So stage 2 is the only one of the waits in
``exclusion`` that the pod shares: time alone ends it, whereas the others may need this pod to move.

For example, nodes A and B are draining, and each has one of two replicas. A's is first, and goes through stages 2 and
3. B's is in stage 1 until A's replacement gets requests. With a single replica, the pod moves before the exclusion.
"""

from datetime import datetime

from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.load_balancers.exclusion import exclusion_wait
from agent.core.draining.load_balancers.spare_replicas import can_wait_for_turn, has_replica_ahead, may_stop_serving
from agent.core.draining.load_balancers.targets import (
    exclusion_time,
    is_excluded,
    reaction_time,
    waits_for_load_balancers,
)
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node, takes_requests_at, target_groups_of
from agent.core.draining.workloads.workload_recovery import last_change
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, Pod
from agent.model.messages.quoting import shell_quote
from agent.model.target_groups import group_name


def eviction_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker for a local pod while load balancers still send requests to its node, else None.

    Without the pod, the node would drop its share of the requests until its health check has failed.
    """
    is_serving_locally = pod.ready and is_reached_via_own_node(cluster, pod)
    if not is_serving_locally or not waits_for_load_balancers(cluster, drain):
        return None
    if not is_excluded(drain.node):
        if not _can_take_turns(cluster, drain, pod):
            return None  # the pod has to move while its node still gets requests
        return _turn_blocker(cluster, drain, pod) or _takeover_blocker(cluster, drain, pod)

    excluded_at = exclusion_time(cluster, drain.node)
    if excluded_at is None:
        return None  # somebody other than Joinery has set the label, so there is no reaction to wait for
    if drain.disruption.claim is None and (advice := _deregistration_advice(cluster, drain.node, pod)):
        # Only the user can deregister a node that Joinery did not launch. So this wait has no end, and warns at once.
        return DrainBlocker(advice, overdue_at=excluded_at)
    return _reaction_blocker(cluster, drain, pod, excluded_at)


def _can_take_turns(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether another replica could serve in the pod's place, and the node has the time to wait for one."""
    has_other_replicas = is_serving_replica(cluster, pod) and replicas_of(cluster, pod.owner_uid).expected_count > 1
    return has_other_replicas and can_wait_for_turn(cluster, drain.disruption)


def _turn_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Stage 1: block while any local pod of the node awaits its turn, because the exclusion affects them all."""
    message = f"pod {pod.key} keeps serving until its replicas on other nodes have finished moving"
    for pod_on_node in drain.pods_to_move:
        if not is_reached_via_own_node(cluster, pod_on_node) or not is_serving_replica(cluster, pod_on_node):
            continue
        # Each creation or deletion of one of the workload's pods is progress, and restarts the timeout.
        stalls_at = last_change(replicas_of(cluster, pod_on_node.owner_uid), drain.began_at) + wait_timeout(cluster)
        if cluster.snapshot.now < stalls_at and _awaits_other_replica(cluster, drain, pod_on_node):
            return DrainBlocker(message, next_at=stalls_at)
    return None


def _takeover_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Stage 2: block while the exclusion waits only for the time at which other nodes take over."""
    if not may_stop_serving(cluster, drain, pod):
        return None  # the exclusion waits for this pod to move, so blocking it would be a deadlock
    wait = exclusion_wait(cluster, drain)
    return wait.blocker if wait is not None and wait.holds_local_pods else None


def _reaction_blocker(cluster: ClusterState, drain: Drain, pod: Pod, excluded_at: datetime) -> DrainBlocker | None:
    """Stage 3: block until requests end, unless the workload cannot spare the pod and the deadline is near."""
    requests_end_at = excluded_at + reaction_time(cluster)
    if cluster.snapshot.now >= requests_end_at:
        return None
    # Load balancers have to react twice: they stop using this node, and then they find the replacement pod's node.
    deadline = drain.disruption.deadline
    has_time_for_both = deadline is None or excluded_at + 2 * reaction_time(cluster) <= deadline
    if not has_time_for_both and not may_stop_serving(cluster, drain, pod):
        return None  # the workload cannot spare the pod, so evict it now: its replacement needs the time that is left
    return DrainBlocker(
        f"pod {pod.key} keeps serving until load balancers stop sending requests to its node", next_at=requests_end_at
    )


def _awaits_other_replica(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether a replica on another node moves before this one, or has moved and gets no requests yet."""
    replicas = replicas_of(cluster, pod.owner_uid)
    if replicas.lacks_replacement or has_replica_ahead(cluster, drain, pod):
        return True
    replacements = (other for other in replicas.pods if replicas.is_replacement(other))
    available_times = (takes_requests_at(cluster, replacement, drain.node) for replacement in replacements)
    return any(time is not None and time > cluster.snapshot.now for time in available_times)


def _deregistration_advice(cluster: ClusterState, node: Node, pod: Pod) -> str:
    """Return a message with the command that deregisters the node from a group that still reaches the pod, or ""."""
    instance_id = cluster.instance_id_of_node(node.name)
    for arn, group in target_groups_of(cluster, pod).items():
        if instance_id in group.healthy:
            port = f",Port={group.ports[0]}" if len(group.ports) == 1 else ""
            return (
                f"pod {pod.key} still gets requests from target group {group_name(arn)}; once other pods are serving, "
                "deregister this pod's node: `aws elbv2 deregister-targets --region "
                f"{shell_quote(cluster.snapshot.cluster.region)} --target-group-arn {shell_quote(arn)} --targets "
                f"Id={shell_quote(instance_id + port)}`"
            )
    return ""
