"""Tells whether a workload can spare a local pod: one that load balancers reach only through its own node.

Such a pod stops serving when its node is excluded from load balancers. If several draining nodes have replicas of one
workload, they take turns, in the order in which ``replica_turns`` evicts those pods.

For example, nodes A and B are draining, and each has one of two replicas. A's is first, so it counts on B's to keep
serving, and can be spared. B's does not count on A's, and can be spared only when A's replacement takes requests.
"""

from typing import NamedTuple

from agent.core.draining.drain_state import Drain, wait_timeout
from agent.core.draining.hand_overs import drain_hand_overs, released_pods
from agent.core.draining.load_balancers.targets import draining_nodes, nodes_out_of_service
from agent.core.draining.turns.queue_order import queue_position
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.service_endpoints import takes_requests_at
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction, protected_until
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.model.kubernetes import Pod


class _DrainingReplica(NamedTuple):
    pod: Pod
    disruption: NodeDisruption


def may_stop_serving(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether the workload can spare this local pod. If not, the node's exclusion waits for the pod to move."""
    if released_pods.is_released(pod):
        # In a hand-over, a single replica has been released from its controller, and serves until its replacement does.
        if _is_eviction_forbidden(cluster, pod):
            return False
        return drain_hand_overs.released_pod_blocker(cluster, drain, pod) is None
    if not _is_free_to_move(cluster, drain, pod) or not is_serving_replica(cluster, pod):
        return False
    # All other replicas must serve, and at least one, so that the workload is never left without any.
    needed_count = max(1, replicas_of(cluster, pod.owner_uid).expected_count - 1)
    return _enough_take_requests(cluster, drain, _replicas_that_keep_serving(cluster, drain, pod), needed_count)


def _replicas_that_keep_serving(cluster: ClusterState, drain: Drain, pod: Pod) -> list[Pod]:
    """Return the ready replicas that the pod can count on. It is not among them, because its own node is draining."""
    in_service = cluster.once(_ready_replicas_in_service, pod.owner_uid)
    has_first_turn = can_wait_for_turn(cluster, drain.disruption) and not has_replica_ahead(cluster, drain, pod)
    if not has_first_turn:
        return in_service
    # Only the first node counts on other draining nodes. If none did, they would wait for each other; if two did, both
    # could stop serving. The others either come later or cannot move, so they keep serving meanwhile.
    draining = cluster.once(_draining_replicas, pod.owner_uid)
    on_other_nodes = (other for other in draining if other.pod.node_name != pod.node_name)
    return in_service + [other.pod for other in on_other_nodes if can_wait_for_turn(cluster, other.disruption)]


def _enough_take_requests(cluster: ClusterState, drain: Drain, replicas: list[Pod], needed_count: int) -> bool:
    if len(replicas) < needed_count:
        return False  # a shortcut for speed, because many draining replicas get here
    available_times = (takes_requests_at(cluster, replica, drain.node) for replica in replicas)
    return sum(time is not None and time <= cluster.snapshot.now for time in available_times) >= needed_count


def has_replica_ahead(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether a replica on another draining node is free to move, and has its turn before this one."""
    for other in cluster.once(_draining_replicas, pod.owner_uid):
        if other.pod.node_name == pod.node_name:
            return False  # the list is in eviction order, so all further replicas come later
        if _is_free_to_move(cluster, drain, other.pod):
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


def _is_free_to_move(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether the pod could start elsewhere now, and may be evicted. All drains share one ``placements``."""
    return pod.key in drain.placements.ready_targets and not _is_eviction_forbidden(cluster, pod)


def _is_eviction_forbidden(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether an annotation or a PodDisruptionBudget forbids the pod's eviction now."""
    return protected_until(pod, cluster.snapshot.now) is not None or bool(pdbs_blocking_eviction(cluster, pod))


def _draining_replicas(cluster: ClusterState, owner_uid: str) -> list[_DrainingReplica]:
    """Return the workload's ready pods on draining nodes, each with its node's disruption, in eviction order."""
    disruptions = cluster.once(draining_nodes)
    replicas = []
    for pod in replicas_of(cluster, owner_uid).pods:
        if pod.ready and is_active(pod) and pod.node_name and pod.node_name in disruptions:
            replicas.append(_DrainingReplica(pod, disruptions[pod.node_name]))
    return sorted(replicas, key=lambda replica: queue_position(cluster, replica.pod, replica.disruption))


def _ready_replicas_in_service(cluster: ClusterState, owner_uid: str) -> list[Pod]:
    """Return the workload's ready pods, except those on nodes that are draining, excluded or NotReady."""
    out_of_service = cluster.once(nodes_out_of_service)
    return [pod for pod in replicas_of(cluster, owner_uid).pods if pod.ready and pod.node_name not in out_of_service]
