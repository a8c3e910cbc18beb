"""Computes when a drain's deadline forces a pod's eviction.

Some drains have a deadline, such as a spot interruption, a maintenance event or terminationGracePeriod. Evicting all
pods at once would cause needless outages. So a pod waits as in any drain (for a target node, for other replicas, for
load balancers) until just enough time is left for it to shut down. This also applies to a two-minute spot notice.

Example: with a deadline at 12:02:00, a web server with a grace period of 30 seconds is evicted at 12:01:25 at the
latest. The other five seconds are for the eviction itself. A background worker, which no Service selects, also leaves
time for the node's single-replica databases. If those need 40 seconds, a worker is evicted up to 40 seconds earlier.

Known limit: pods without a target node are stopped together with DaemonSet pods. So a log shipper can miss their last
lines, unless it tolerates all NoSchedule taints.
"""

from datetime import datetime, timedelta

from agent.core.draining.drain_state import Drain
from agent.core.draining.evictions.removal import EVICTION_DURATION, shutdown_time
from agent.core.draining.workloads.replica_roles import may_be_single_database
from agent.core.draining.workloads.service_endpoints import services_of
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import DELETED
from agent.model.kubernetes import Pod
from agent.model.names import NodeName


def forced_eviction_time(cluster: ClusterState, drain: Drain, pod: Pod) -> datetime | None:
    """Return when the pod is evicted regardless of what it waits for.

    Returns None if the drain has no deadline, or if the pod only serves its node, as a DaemonSet's does.
    """
    deadline = drain.disruption.deadline
    if deadline is None or pod.is_tied_to_node:
        return None
    drain_duration = deadline - drain.began_at
    is_reclaimed = drain.disruption.is_reclaimed  # EC2 takes the instance within minutes, as after a spot notice
    lead_time = _time_to_stop(cluster, pod, drain_duration, is_reclaimed)

    is_background_worker = not (services_of(cluster, pod) or may_be_single_database(cluster, pod))
    if is_background_worker:
        # It stops before the node's databases do, so that its last writes reach them. No request fails because of that.
        database_time = cluster.once(_time_to_stop_databases, drain.node.name, drain_duration, is_reclaimed)
        if not is_reclaimed:
            # The databases get at most half of the spare time, so that workers can still be evicted one by one.
            # CloudNativePG's grace period of half an hour would use it all: see stopDelay in
            # https://github.com/cloudnative-pg/cloudnative-pg/releases/tag/v1.21.0.
            spare_time = max(drain_duration - lead_time, timedelta())
            database_time = min(database_time, spare_time / 2)
        lead_time += database_time
    return deadline - lead_time - EVICTION_DURATION


def is_out_of_time(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether the pod has just enough time left to shut down, and so must not wait any longer."""
    evict_at = forced_eviction_time(cluster, drain, pod)
    return evict_at is not None and evict_at <= cluster.snapshot.now


def has_time_to_save_data(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node has local data, and EC2 has announced its termination well ahead.

    That happens when a capacity reservation expires. Such a node is not terminated early, so that the user can still
    copy the data. Volumes that the user has marked as disposable do not count.
    """
    disruption = drain.disruption
    if disruption.claim is None or disruption.claim.interruption is None or disruption.deadline is None:
        return False
    # A reclaimed instance has only minutes left, a dead one cannot be copied from, and a deleted one is not wanted.
    if disruption.is_reclaimed or disruption.skips_graceful_drain or disruption.reason.code == DELETED:
        return False
    return any(not volume.is_disposable for volume in cluster.local_volumes.get(drain.node.name, ()))


def _time_to_stop(cluster: ClusterState, pod: Pod, drain_duration: timedelta, is_reclaimed: bool) -> timedelta:
    """Return how much of the drain's time is reserved for the pod's shutdown."""
    grace_period = timedelta(seconds=pod.termination_grace_seconds or 0)
    if grace_period <= drain_duration + EVICTION_DURATION:
        return shutdown_time(pod)  # the usual case: its grace period is at most seconds longer than the drain
    if is_reclaimed and not services_of(cluster, pod):
        return shutdown_time(pod)  # a spot notice is too short to share, so a pod without a Service gets all of it
    # Many charts set a grace period of minutes or days, and stop within seconds. Reserve only half of the drain, so
    # that their replicas are still evicted one by one in the other half.
    return drain_duration / 2


def _time_to_stop_databases(
    cluster: ClusterState, node_name: NodeName, drain_duration: timedelta, is_reclaimed: bool
) -> timedelta:
    """Return the longest time that a single-replica database on the node needs to stop, or zero if there is none."""
    databases = (pod for pod in cluster.pods_by_node.get(node_name, ()) if may_be_single_database(cluster, pod))
    stop_times = (_time_to_stop(cluster, pod, drain_duration, is_reclaimed) for pod in databases)
    return max(stop_times, default=timedelta())
