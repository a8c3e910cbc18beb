"""Keeps a local pod running until load balancers have stopped sending requests to its node.

A "local pod" is one that load balancers reach only through its own node (``is_reached_via_own_node``): by a host port,
or a Service with ``externalTrafficPolicy: Local``. Excluding its node from load balancers takes it out of service, just
as an eviction would. So a node may wait for its local pods (``exclusion``), and they for its exclusion.
``_exclude_first_blocker`` has to ensure that they never wait for each other.
"""

from agent.core.draining.eviction_order import Drain, DrainBlocker, wait_timeout
from agent.core.draining.load_balancers.exclusion import exclusion_wait
from agent.core.draining.load_balancers.spare_replicas import can_wait_for_turn, has_replica_ahead, may_stop_serving
from agent.core.draining.load_balancers.targets import (
    exclusion_time,
    is_excluded,
    reaction_time,
    waits_for_load_balancers,
)
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.service_endpoints import (
    is_reached_via_own_node,
    takes_requests_at,
    target_groups_of,
)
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
    if not (pod.ready and is_reached_via_own_node(cluster, pod)):
        return None
    if not is_excluded(drain.node):
        return _exclude_first_blocker(cluster, drain, pod)
    excluded_at = exclusion_time(cluster, drain.node)
    if excluded_at is None or not waits_for_load_balancers(cluster, drain):
        return None

    if drain.disruption.claim is None:
        # Only the user can deregister a node that Joinery did not launch, so this blocker is overdue at once.
        advice = _deregistration_advice(cluster, drain.node, pod)
        if advice:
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


def _exclude_first_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker for one of several replicas if its node can soon be excluded before the eviction, else None.

    Each of these blockers ends by itself. If the node cannot be excluded first, its pods move while it gets traffic.
    """
    has_other_replicas = is_serving_replica(cluster, pod) and replicas_of(cluster, pod.owner_uid).size > 1
    if not has_other_replicas:
        return None
    if not waits_for_load_balancers(cluster, drain) or not can_wait_for_turn(cluster, drain.disruption):
        return None

    # The exclusion affects all local pods of the node, so each of their workloads must be ready for it.
    for local_pod in drain.pods_to_move:
        if not (is_reached_via_own_node(cluster, local_pod) and is_serving_replica(cluster, local_pod)):
            continue
        times_out_at = last_change(replicas_of(cluster, local_pod.owner_uid), drain.began_at) + wait_timeout(cluster)
        if cluster.snapshot.now < times_out_at and _awaits_other_replica(cluster, drain, local_pod):
            return DrainBlocker(
                f"pod {pod.key} keeps serving until its replicas on other nodes have finished moving",
                next_at=times_out_at,
            )

    if not may_stop_serving(cluster, drain, pod):
        return None
    # Unless the node's wait ends by itself, the pod and its node might wait for each other.
    wait = exclusion_wait(cluster, drain)
    return wait.blocker if wait is not None and wait.holds_local_pods else None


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
