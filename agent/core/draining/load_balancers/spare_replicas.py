"""Tells whether a workload can spare a local pod: one that load balancers reach only through its own node.

Such a pod stops serving when its node is excluded from load balancers. If several draining nodes have replicas of one
workload, they take turns, in the order in which ``replica_turns`` evicts those pods.
"""

from agent.core.draining.eviction_order import Drain, wait_timeout
from agent.core.draining.hand_overs import drain_hand_overs, released_pods
from agent.core.draining.load_balancers.targets import draining_nodes, nodes_out_of_service
from agent.core.draining.turns.queue_order import queue_position
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.service_endpoints import (
    takes_requests_at,
)
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction, protected_until
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.model.kubernetes import Pod


def may_stop_serving(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether this local pod's workload can spare it, so that its node may be excluded.

    The pod must be free to move, and all other replicas must serve from other nodes.
    """
    if _is_eviction_forbidden(cluster, pod):
        return False
    if released_pods.is_released(pod):
        # In a hand-over, a single replica serves until its replacement does.
        return drain_hand_overs.released_pod_blocker(cluster, drain, pod) is None
    if not is_serving_replica(cluster, pod) or pod.key not in drain.placements.ready_targets:
        return False

    needed_count = max(1, replicas_of(cluster, pod.owner_uid).size - 1)
    other_replicas = cluster.once(_ready_replicas_in_service, pod.owner_uid)
    if can_wait_for_turn(cluster, drain.disruption) and not has_replica_ahead(cluster, drain, pod):
        # This pod is first, so replicas on other draining nodes count too. Or else two nodes would wait for each other.
        later_replicas = [
            replica
            for replica, disruption in cluster.once(_draining_replicas, pod.owner_uid)
            if can_wait_for_turn(cluster, disruption) and replica.node_name != pod.node_name
        ]
        other_replicas = [*other_replicas, *later_replicas]  # a new list, because the first is cached
    if len(other_replicas) < needed_count:
        return False  # a shortcut for speed, because many draining replicas get here

    now = cluster.snapshot.now
    available_times = (takes_requests_at(cluster, replica, drain.node) for replica in other_replicas)
    return sum(time is not None and time <= now for time in available_times) >= needed_count


def has_replica_ahead(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether a replica on another draining node is free to move, and has its turn before this one."""
    for replica, _ in cluster.once(_draining_replicas, pod.owner_uid):
        if replica.node_name == pod.node_name:
            return False  # the list is in eviction order, so all further replicas come later
        if replica.key in drain.placements.ready_targets and not _is_eviction_forbidden(cluster, replica):
            return True
    return False


def can_wait_for_turn(cluster: ClusterState, disruption: NodeDisruption) -> bool:
    """Return whether the node serves, and can go on serving for as long as a replica on another node needs to move."""
    node = cluster.node_of(disruption.claim) if disruption.claim is not None else None
    if node is not None and node.meta.deleted_at is not None:
        return False  # cloud controllers may take a deleted Node out of their load balancers at any moment
    if disruption.skips_graceful_drain:
        return False
    deadline = disruption.deadline
    return deadline is None or cluster.snapshot.now + wait_timeout(cluster) < deadline


def _is_eviction_forbidden(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether an annotation or a PodDisruptionBudget forbids the pod's eviction now."""
    return protected_until(pod, cluster.snapshot.now) is not None or bool(pdbs_blocking_eviction(cluster, pod))


def _draining_replicas(cluster: ClusterState, owner_uid: str) -> list[tuple[Pod, NodeDisruption]]:
    """Return the workload's ready pods on draining nodes, each with its node's disruption, in eviction order."""
    disruptions = cluster.once(draining_nodes)
    replicas = []
    for pod in replicas_of(cluster, owner_uid).pods:
        if pod.ready and is_active(pod) and pod.node_name and pod.node_name in disruptions:
            replicas.append((pod, disruptions[pod.node_name]))
    return sorted(replicas, key=lambda replica: queue_position(cluster, *replica))


def _ready_replicas_in_service(cluster: ClusterState, owner_uid: str) -> list[Pod]:
    """Return the workload's ready pods, except those on nodes that are draining, excluded or NotReady."""
    out_of_service = cluster.once(nodes_out_of_service)
    return [pod for pod in replicas_of(cluster, owner_uid).pods if pod.ready and pod.node_name not in out_of_service]
