"""Keeps a local pod running until load balancers have stopped sending requests to its node.

A "local pod" is one that load balancers reach only through its own node (``is_reached_via_own_node``): by a host port,
or a Service with ``externalTrafficPolicy: Local``. Excluding its node from load balancers takes it out of service, just
as an eviction would. It is evicted after three stages, each of which ends at a fixed time:

1. Replicas on other draining nodes that are earlier in the eviction order move first, for at most ``wait_timeout``.
2. The node waits for its exclusion. The pod waits with it only while that wait is a timer (``holds_local_pods``).
3. The node is excluded, and load balancers get one ``reaction_time`` to stop using it.

If the workload cannot spare the pod, the node's exclusion waits for the pod to move (``exclusion``). The pod then skips
stage 2, so the two never wait for each other. Only a target group that the user manages can hold a pod longer.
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
        return _blocker_before_exclusion(cluster, drain, pod)
    excluded_at = exclusion_time(cluster, drain.node)
    if excluded_at is None:
        return None  # somebody other than Joinery has set the label, so there is no reaction to wait for
    return _reaction_blocker(cluster, drain, pod, excluded_at)


def _blocker_before_exclusion(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return the blocker of stage 1 or 2, or None if the pod has to move while its node still gets requests."""
    has_other_replicas = is_serving_replica(cluster, pod) and replicas_of(cluster, pod.owner_uid).expected_count > 1
    if not has_other_replicas or not can_wait_for_turn(cluster, drain.disruption):
        return None  # no other replica could serve meanwhile, or the node has no time to wait for one
    if (times_out_at := _other_replicas_timeout(cluster, drain)) is not None:
        message = f"pod {pod.key} keeps serving until its replicas on other nodes have finished moving"
        return DrainBlocker(message, next_at=times_out_at)
    if not may_stop_serving(cluster, drain, pod):
        return None  # the exclusion waits for this pod to move
    wait = exclusion_wait(cluster, drain)
    return wait.blocker if wait is not None and wait.holds_local_pods else None


def _reaction_blocker(cluster: ClusterState, drain: Drain, pod: Pod, excluded_at: datetime) -> DrainBlocker | None:
    if drain.disruption.claim is None and (advice := _deregistration_advice(cluster, drain.node, pod)):
        # Only the user can deregister a node that Joinery did not launch, so this blocker is overdue at once.
        return DrainBlocker(advice, overdue_at=excluded_at)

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


def _other_replicas_timeout(cluster: ClusterState, drain: Drain) -> datetime | None:
    """Return until when the node waits for the replicas of one of its local pods, or None if it does not.

    The exclusion affects all local pods of the node, so each of their workloads must be ready for it.
    """
    for pod in drain.pods_to_move:
        if is_reached_via_own_node(cluster, pod) and is_serving_replica(cluster, pod):
            times_out_at = last_change(replicas_of(cluster, pod.owner_uid), drain.began_at) + wait_timeout(cluster)
            if cluster.snapshot.now < times_out_at and _awaits_other_replica(cluster, drain, pod):
                return times_out_at
    return None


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
