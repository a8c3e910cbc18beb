"""Postpones the warning about a stalled move if a closed NodePool may be the cause.

A move is *stalled* when an evicted pod's replacement does not become ready. That normally needs the user's
attention. But a pool can be closed at night (the annotation ``joinery.sh/closed``), and its pods are then pending.
So the timeout for the warning starts only when the pool has opened and the pods that waited for it have started:

* 20:00  The pool closes. An application moves to a node outside it, while its database stays pending.
* 20:05  The application turns unready for lack of its database. Nothing is wrong.
* 07:00  The pool opens.
* 07:03  The database starts, as the last pod that waited. The timeout counts from here.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from agent.core.draining.drain_state import wait_timeout
from agent.core.draining.failing_replacement_pods import stalled_move_warnings
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.failing_pods import has_start_error
from agent.model.kubernetes import NodePool, Pod
from agent.model.plan import Notice

LONG_WEEKEND: Final = timedelta(days=4)
"""A problem that ends when a closed pool opens gets no warning, unless the pool is closed for longer than this."""


def postponed_stalled_move_warnings(cluster: ClusterState) -> Iterator[tuple[datetime, Notice]]:
    """Yield the time at which each stalled move's warning is due, with the warning. That may be the next morning."""
    for due_at, warning in stalled_move_warnings(cluster):
        due_times = [due_at]
        pod = cluster.once(_pods_possibly_waiting_for_others).get(warning.uid)  # the warning is attached to a pod
        if pod is not None:
            due_times += [time + wait_timeout(cluster) for time in _recovery_times(cluster, pod)]
        yield max(due_times), warning


def _pods_possibly_waiting_for_others(cluster: ClusterState) -> dict[str, Pod]:
    """Return the unready pods by UID, except those with an error such as a missing image, which no pool explains."""
    return {pod.meta.uid: pod for pod in cluster.bound_pods if not pod.ready and not has_start_error(pod)}


def _recovery_times(cluster: ClusterState, pod: Pod) -> Iterator[datetime]:
    """Yield when each pool whose closing may explain the unready pod is back in service."""
    for pool in cluster.snapshot.pools:
        opens_at = _reopening_time(pool, pod, cluster.snapshot.now)
        if opens_at is None or not may_run_in(pod, pool):
            continue
        # `once` caches the result for this cycle by its arguments, so it gets the pool's name as the key.
        if recovered_at := cluster.once(_last_start_of_waiting_pods, pool.name, opens_at):
            yield recovered_at


def _reopening_time(pool: NodePool, unready_pod: Pod, now: datetime) -> datetime | None:
    """If the pod turned unready while the pool was closed, return when the pool opens again. Otherwise return None."""
    # ``ready_since`` is the last change of the Ready condition, in either direction.
    unready_since = unready_pod.ready_since or unready_pod.meta.created_at or now
    opens_at = launches_resume_at(pool, min(unready_since, now))  # a timestamp in the future counts as now
    if opens_at is None:
        return None
    is_closed_for_good = opens_at - unready_since > LONG_WEEKEND  # that must not suppress the warning
    return None if is_closed_for_good else opens_at


def _last_start_of_waiting_pods(cluster: ClusterState, pool_name: str, opens_at: datetime) -> datetime | None:
    """Return when the last pod that waited for the pool's opening started, or None if no pod waited.

    A pod that has not started yet counts as starting at ``opens_at``, so one that never starts cannot postpone the
    warning forever.
    """
    now = cluster.snapshot.now
    pool = next(pool for pool in cluster.snapshot.pools if pool.name == pool_name)
    start_times: list[datetime] = []
    for pod in cluster.snapshot.pods:
        created_before_opening = pod.meta.created_at is not None and pod.meta.created_at < opens_at
        if not created_before_opening or not is_active(pod):
            continue
        has_waited = pod.started_at is None or opens_at <= pod.started_at <= now
        if has_waited and may_run_in(pod, pool):
            start_times.append(pod.started_at or opens_at)
    return max(start_times, default=None)
