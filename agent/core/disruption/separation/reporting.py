"""Describes the separation of replicas that share one node, for reports and forecasts.

A separation moves one replica of a Deployment to another node (``replica_separation``).
"""

from collections.abc import Iterable

from agent.core.disruption.separation import attempts
from agent.core.disruption_blockers.colocated_replicas import (
    ColocatedReplicas,
    colocated_replicas,
    pods_sharing_one_node,
)
from agent.core.disruption_blockers.separation_blockers import separation_blocker
from agent.core.state.cluster import ClusterState
from agent.core.state.pod_owners import workload_key
from agent.model.kubernetes import Pod
from agent.model.plan import Placement


def describe_colocation(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a message such as "all 2 replicas of shop/web run on node a"."""
    workload = workload_key(cluster.snapshot, replicas.pod_to_move)
    return f"all {len(replicas.pods)} replicas of {workload} run on node {replicas.node.name}"


def describe_backoff(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a message about the back-off that delays the separation of these replicas, or "" if there is none."""
    next_attempt_at = attempts.next_attempt_at(cluster, replicas)
    if next_attempt_at is not None and next_attempt_at > cluster.snapshot.now:
        return (
            "the last attempt to move a replica to another node failed, and the next is due at "
            f"{next_attempt_at:%Y-%m-%d %H:%M} UTC"
        )
    launch_backoff = attempts.active_launch_backoff(cluster, replicas)
    return launch_backoff.reason.message if launch_backoff is not None else ""


def separated_pods(cluster: ClusterState, placements: Iterable[Placement]) -> list[Pod]:
    """Return the pods that a plan with these placements moves in order to separate them from their replicas."""
    placed_keys = {placement.pod for placement in placements}
    separated: list[Pod] = []
    for owner_uid, pods in cluster.once(pods_sharing_one_node).items():
        if not any(pod.key in placed_keys for pod in pods):
            continue
        replicas = colocated_replicas(cluster, owner_uid)
        if replicas is None or replicas.pod_to_move.key not in placed_keys:
            continue
        # A placement does not say why the pod moves. If separation is blocked, the cause is a drain or the like.
        if not separation_blocker(cluster, replicas):
            separated.append(replicas.pod_to_move)
    return separated
