"""Delays the eviction of an unready replica that may soon serve, and that its workload cannot spare.

An unready pod gets no requests, so it is normally evicted at once. There are two exceptions:

* It is still starting (``_starting_replica_blocker``).
* It was ready, and its probe may fail only for a moment, as under load or while its database is being rescheduled
  (``_recovering_replica_blocker``).

A pod's *target node* is the node on which the plan puts its replacement.
"""

from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.turns.target_nodes import target_node_blocker
from agent.core.draining.workloads.replica_roles import is_serving_replica, workload_wants_one_replica
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import has_start_error
from agent.model.kubernetes import Pod

FIRST_READINESS_REPORT: Final = timedelta(seconds=10)
"""An unready pod whose readiness last changed within this time of its start has never been ready."""


def unready_replica_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker if the pod is an unready replica that is worth waiting for, else None."""
    if pod.ready or not _would_be_kept_if_ready(cluster, drain, pod):
        return None
    lost_readiness_at = _lost_readiness_at(pod)
    if lost_readiness_at is None:
        return _starting_replica_blocker(cluster, drain, pod)
    return _recovering_replica_blocker(cluster, drain, pod, lost_readiness_at)


def _would_be_kept_if_ready(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether the drain would take care to keep the pod's workload serving, if the pod were ready."""
    if drain.disruption.skips_graceful_drain or drain.will_leave_pending(pod):
        return False  # its node is dead, or it is evicted although it has no target node
    return is_serving_replica(cluster, replace(pod, ready=True))


def _lost_readiness_at(pod: Pod) -> datetime | None:
    """Return when the unready pod stopped being ready, or None if it has never been ready."""
    changed_at = pod.ready_since  # the last change of its readiness, in either direction
    if changed_at is None or pod.started_at is None or changed_at <= pod.started_at + FIRST_READINESS_REPORT:
        return None
    return changed_at


def _starting_replica_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker for a single replica that is still starting and has no target node yet, else None.

    It may serve in a moment, while its replacement would have to wait for a node. A failing pod is not waited for.
    """
    has_started_recently = pod.started_at is None or drain.began_at < pod.started_at + wait_timeout(cluster)
    may_become_ready = has_started_recently and not pod.crash and not has_start_error(pod)
    if may_become_ready and workload_wants_one_replica(cluster, pod):
        return target_node_blocker(cluster, drain, pod)
    return None


def _recovering_replica_blocker(
    cluster: ClusterState, drain: Drain, pod: Pod, lost_readiness_at: datetime
) -> DrainBlocker | None:
    """Return a blocker for a replica that has stopped being ready, or None if it may be evicted.

    While its replacement could not run, the pod is kept without a time limit, even if it crashes or can be spared.
    Otherwise it gets a limited time to recover, if its workload cannot spare it.
    """
    times_out_at = lost_readiness_at + wait_timeout(cluster)
    if times_out_at <= drain.began_at:
        return None  # it was broken long before the drain

    replicas = replicas_of(cluster, pod.owner_uid)
    message = f"pod {pod.key} is no longer ready, and Joinery waits to see whether it recovers"
    if replicas.lacks_replacement:
        return DrainBlocker(message)  # another pod's replacement does not work, so this pod's might not either
    if (blocker := target_node_blocker(cluster, drain, pod)) is not None:
        return blocker

    can_be_spared = replicas.ready_count >= max(
        1, replicas.expected_count - 1
    )  # it has other replicas, and all are ready
    may_recover = not pod.is_crashing and cluster.snapshot.now < times_out_at
    if may_recover and not can_be_spared:
        return DrainBlocker(message, next_at=times_out_at)
    return None
