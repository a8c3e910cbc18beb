"""Puts off the warning of a halted move while the unready pod may need another pod that waits for a closed pool.

Such is an application that has moved to a fixed worker at closing time, while its database waits for the morning.
"""

from collections.abc import Iterator
from datetime import datetime

from agent.core.disruption.methods.closed_hours import LONG_WEEKEND
from agent.core.draining.eviction_order import patience
from agent.core.draining.failing_replacement_pods import halted_moves
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import next_buying_time
from agent.core.state.failing_pods import has_start_error
from agent.model.kubernetes import Pod
from agent.model.plan import Notice


def halt_warnings(cluster: ClusterState) -> Iterator[tuple[datetime, Notice]]:
    """Yield the warning of each halted move, with the time at which it is due. That may be the next morning."""
    for due, notice in halted_moves(cluster):
        pod = cluster.once(_unready_pods).get(notice.uid)
        mornings = _mornings(cluster, pod) if pod is not None else ()
        yield max([due, *(morning + patience(cluster) for morning in mornings)]), notice


def _unready_pods(cluster: ClusterState) -> dict[str, Pod]:
    """Return the unready pods that may only lack another pod, by UID. A missing image is a fault at any hour."""
    return {pod.meta.uid: pod for pod in cluster.bound if not pod.ready and not has_start_error(pod)}


def _mornings(cluster: ClusterState, pod: Pod) -> Iterator[datetime]:
    """Yield the end of the night for each pool that may run the pod, and was closed when the pod turned unready."""
    since = pod.ready_since or pod.meta.created_at or cluster.snapshot.now
    for pool in cluster.snapshot.pools:
        opens = next_buying_time(pool, min(since, cluster.snapshot.now))
        is_night = opens is not None and opens - since <= LONG_WEEKEND and may_run_in(pod, pool)
        if opens and is_night and (morning := cluster.once(_end_of_waiting, pool.name, opens)):
            yield morning


def _end_of_waiting(cluster: ClusterState, pool_name: str, opens: datetime) -> datetime | None:
    """Return when the last pod that waited for the pool's opening started, at least ``opens``. None: no pod waited."""
    now = cluster.snapshot.now
    pool = next(pool for pool in cluster.snapshot.pools if pool.name == pool_name)
    older = (pod for pod in cluster.snapshot.pods if is_active(pod) and (pod.meta.created_at or opens) < opens)
    waited = (pod for pod in older if pod.started_at is None or opens <= pod.started_at <= now)
    return max((pod.started_at or opens for pod in waited if may_run_in(pod, pool)), default=None)
