"""Says when a drain's deadline ends a pod's waits.

A deadline cuts care short at the last moment; it does not turn it off. That holds for the two minutes of a spot notice
too. A pod waits for its place, its turn and its load balancers as in any drain, until there is just time left for it to
shut down.

Pods without a place are stopped together with those of DaemonSets, so a log shipper can miss their last lines unless it
tolerates all NoSchedule taints.
"""

from datetime import datetime, timedelta

from agent.core.draining.eviction_order import EVICTED_WITHIN, Drain, shutdown_time
from agent.core.draining.workloads.service_endpoints import services_of
from agent.core.draining.workloads.workload_replicas import is_single_database
from agent.core.state.cluster import ClusterState
from agent.core.state.leaving_nodes import DELETED
from agent.model.kubernetes import Pod
from agent.model.names import NodeName


def waits_end_at(cluster: ClusterState, drain: Drain, pod: Pod) -> datetime | None:
    """Return when a pod that has to move is evicted whatever it waits for, or None if the drain has no deadline."""
    deadline = drain.departure.deadline
    if deadline is None or pod.goes_with_node:
        return None
    whole_drain = deadline - drain.since
    is_reclaimed = drain.departure.is_reclaimed
    needed = _time_to_stop(cluster, pod, whole_drain, is_reclaimed)
    if not (services_of(cluster, pod) or is_single_database(cluster, pod)):
        # No request fails if a worker leaves earlier, and its last writes then reach the database beside it.
        for_databases = cluster.once(_time_to_stop_databases, drain.node.name, whole_drain, is_reclaimed)
        # Except after a spot notice, half of the rest is kept for the workers' turns. CloudNativePG's half hour would
        # else use it up: stopDelay in https://github.com/cloudnative-pg/cloudnative-pg/releases/tag/v1.21.0.
        needed += for_databases if is_reclaimed else min(for_databases, max(whole_drain - needed, timedelta()) / 2)
    return deadline - needed - EVICTED_WITHIN


def is_out_of_time(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether the pod has just time left to shut down, and so waits for nothing any more."""
    end = waits_end_at(cluster, drain, pod)
    return end is not None and end <= cluster.snapshot.now


def has_time_to_save_data(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node has data, and EC2 has announced its end with more time left than a spot notice gives.

    That happens when a reservation ends. The node is not ended early, so that its data can still be copied.
    """
    departure = drain.departure
    if departure.claim is None or departure.claim.interruption is None or departure.deadline is None:
        return False
    if departure.is_reclaimed or departure.is_hurried or departure.reason.code == DELETED:
        return False
    return any(not volume.is_disposable for volume in cluster.local_volumes.get(drain.node.name, ()))


def _time_to_stop(cluster: ClusterState, pod: Pod, whole_drain: timedelta, is_reclaimed: bool) -> timedelta:
    """Return the pod's ``shutdown_time``, or half of the drain if its grace period does not fit into the whole.

    Many charts set a grace period of minutes or days, and stop within seconds. Their replicas must still take turns.
    Only a worker gets all of a spot notice, which is too short to share.
    """
    fits = timedelta(seconds=pod.termination_grace_seconds or 0) <= whole_drain + EVICTED_WITHIN
    if fits or (is_reclaimed and not services_of(cluster, pod)):
        return shutdown_time(pod)
    return whole_drain / 2


def _time_to_stop_databases(
    cluster: ClusterState, node: NodeName, whole_drain: timedelta, is_reclaimed: bool
) -> timedelta:
    """Return the longest time that one of the node's single databases needs to stop; zero if it has none."""
    databases = (pod for pod in cluster.pods_on.get(node, ()) if is_single_database(cluster, pod))
    return max((_time_to_stop(cluster, pod, whole_drain, is_reclaimed) for pod in databases), default=timedelta())
