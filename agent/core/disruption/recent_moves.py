"""Remembers which pods have just moved, so that consolidation does not move them again soon.

A moved pod is really a new pod, created by its controller after an eviction. So the record holds a period for each
controller, and pods created in that period count as moved. It is stored in the cluster to survive restarts.
"""

from datetime import MAXYEAR, UTC, datetime, timedelta
from typing import Final

from agent.core.cluster import ClusterState
from agent.model.kubernetes import Pod

ONGOING: Final = datetime(MAXYEAR - 1, 1, 1, tzinfo=UTC)
"""The end of a period while the controller still has pods on a node that is being drained."""
LONGEST_BACKOFF: Final = timedelta(minutes=6)
"""How long a Job may wait before it replaces a pod."""
MOST_CONTROLLERS: Final = 2000
"""Only this many controllers are remembered, the latest ones, because a ConfigMap holds 1 MiB."""


def recent_moves(cluster: ClusterState) -> dict[str, tuple[datetime, datetime]]:
    """Return the recent period (start, end) in which each controller's pods were evicted, by controller UID.

    A pod created during this period replaces an evicted pod, so it counts as just moved. The result is empty if
    moveAgainAfterSeconds is 0.
    """
    now, rest = cluster.snapshot.now, timedelta(seconds=cluster.snapshot.limits.move_again_after_seconds)
    if not rest:
        return {}
    periods = {
        owner: (since, now.replace(microsecond=0) + LONGEST_BACKOFF if until == ONGOING else until)
        for owner, (since, until) in cluster.snapshot.approvals.holds.moved.items()
        if now - rest < until
    }
    for claim in cluster.snapshot.claims:
        if (since := claim.meta.deleted_at) is None or (node := cluster.node_of(claim)) is None:
            continue
        for pod in cluster.pods_on.get(node.name, ()):
            if pod.owner_uid and not (pod.is_daemon or pod.is_mirror or pod.is_finished):
                periods[pod.owner_uid] = (min(since, periods.get(pod.owner_uid, (since,))[0]), ONGOING)
    return dict(sorted(periods.items(), key=lambda item: (item[1], item[0]))[-MOST_CONTROLLERS:])


def rests_until(cluster: ClusterState, pod: Pod) -> datetime | None:
    """Return when a pod that has just moved may be moved again, or None if it may be moved now."""
    snapshot, created = cluster.snapshot, pod.meta.created_at
    period = snapshot.approvals.holds.moved.get(pod.owner_uid)
    if period is None or created is None or not period[0] <= created <= period[1]:
        return None
    until = created + timedelta(seconds=snapshot.limits.move_again_after_seconds)
    return until if snapshot.now < until else None
