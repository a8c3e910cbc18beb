"""Measures how long new pods wait for a node, which is the delay that autoscaling adds for users.

Pods may be deleted long before anyone asks, so the daemon follows its snapshots and counts each wait as it ends. The
history then takes the counts, and stores them.

A pod counts as waiting only if kube-scheduler has marked it unschedulable. Every other new pod counts with a wait of 0.
Time behind a scheduling gate is left out, and so is time during which the pod's NodePool is in its closed hours.
"""

from collections.abc import Container, Mapping
from datetime import datetime, timedelta
from operator import itemgetter
from typing import Final, NamedTuple

from agent.core.draining.workloads.workload_names import workload_name
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import LAUNCH_LEAD_TIME
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.pod_changes import WorkloadWait
from agent.model.pod_wait_times import WAIT_THRESHOLD_SECONDS, PodWaitStats

_MAX_WORKLOADS: Final = 50
"""A line of the history has the longest waits of at most this many workloads."""
_MAX_PODS_PER_WORKLOAD: Final = 10
_MAX_ONGOING_WAIT: Final = timedelta(days=1)
"""A pod that has been pending for longer is left out of the ongoing waits. One forgotten pod would spoil the mean."""


class _UnschedulablePod(NamedTuple):
    workload: str
    """Looked up when the wait begins, because the pod may be gone when it ends."""
    key: PodKey


class WaitCounter:
    """Counts each new pod once: when it gets a node, or ends without one. Updated by one thread, read by others.

    DaemonSet pods are not counted. Nor are expendable pods, whose priority is so low that no node is launched for them.
    """

    def __init__(self) -> None:
        self.ended = PodWaitStats()
        """The waits that have ended since the last ``take``."""
        self.ongoing = PodWaitStats()
        """The waits so far of the pods that are still unschedulable."""
        self.opens_at: dict[str, datetime] = {}
        """By ``namespace/name``, for each pending pod whose pool was seen closed: the earliest time that it opens."""
        self._settled_uids: set[str] | None = None
        """The pods that have a node or have finished. None before the first snapshot."""
        self._waiting_since: dict[str, datetime] = {}
        """By UID, for each pending pod: when it was created, or was last seen before it became unschedulable.

        While the pod's pool is closed, this is in the future. ``PodWaitStats`` counts a negative wait as no wait.
        """
        self._unschedulable: dict[str, _UnschedulablePod] = {}
        """By UID: each pending pod that kube-scheduler has marked unschedulable."""
        self._ended_by_workload: dict[str, WorkloadWait] = {}
        self._last_pods: tuple[Pod, ...] | None = None

    def update(self, snapshot: Snapshot, pods_of_closed_pools: Container[str] = ()) -> None:
        """Count what has happened since the last snapshot.

        ``pods_of_closed_pools`` has the keys of the pods that get no node because their pool is in its closed hours.
        """
        previous_pods = self._last_pods
        self._last_pods = snapshot.pods
        if previous_pods == snapshot.pods and not self._waiting_since:
            return

        now = snapshot.now
        cutoff = snapshot.settings.expendable_pods_priority_cutoff
        pods = {pod.meta.uid: pod for pod in snapshot.pods if not pod.is_tied_to_node and pod.priority >= cutoff}
        pending = {uid: pod for uid, pod in pods.items() if pod.node_name is None and not pod.is_finished}

        # The order matters: an ended wait is measured with the state that the next two steps replace.
        self._count_ended_waits(pods, pending, now)
        self._track_unschedulable(snapshot, pending)
        self._track_wait_starts(pending, pods_of_closed_pools, now)

        recent_uids = [uid for uid in self._unschedulable if now - self._waiting_since[uid] < _MAX_ONGOING_WAIT]
        self.ongoing = PodWaitStats.of([self._wait_seconds(uid, None, now) for uid in recent_uids])

    def _count_ended_waits(self, pods: Mapping[str, Pod], pending: Mapping[str, Pod], now: datetime) -> None:
        """Count the pods that have got a node, finished or disappeared. ``pods`` and ``pending`` are keyed by UID."""
        settled_uids = pods.keys() - pending.keys()
        # Pods that already have a node in the first snapshot are not new.
        if self._settled_uids is not None:
            newly_settled = settled_uids - self._settled_uids
            no_longer_waiting = self._unschedulable.keys() - pending.keys()  # includes deleted pods
            ended_uids = newly_settled | no_longer_waiting
            seconds_by_uid = {uid: self._wait_seconds(uid, pods.get(uid), now) for uid in ended_uids}
            self.ended += PodWaitStats.of(seconds_by_uid.values())
            for uid, seconds in seconds_by_uid.items():
                if seconds > WAIT_THRESHOLD_SECONDS:
                    self._add_to_workload(uid, round(seconds))
        self._settled_uids = settled_uids

    def _track_unschedulable(self, snapshot: Snapshot, pending: Mapping[str, Pod]) -> None:
        """Forget the pods that are no longer pending, and add those that have become unschedulable."""
        self._unschedulable = {uid: pod for uid, pod in self._unschedulable.items() if uid in pending}
        new_pods = {uid: pod for uid, pod in pending.items() if pod.unschedulable and uid not in self._unschedulable}
        if new_pods:
            cluster = ClusterState.of(snapshot)
            self._unschedulable |= {
                uid: _UnschedulablePod(str(workload_name(cluster, pod)), pod.key) for uid, pod in new_pods.items()
            }

    def _track_wait_starts(
        self, pending: Mapping[str, Pod], pods_of_closed_pools: Container[str], now: datetime
    ) -> None:
        """Update the time from which each pending pod counts as waiting."""
        waiting_since = {}
        opens_at: dict[str, datetime] = {}
        for uid, pod in pending.items():
            if pod.key in pods_of_closed_pools:
                # A pool resumes launching ``LAUNCH_LEAD_TIME`` before it opens, so it opens no sooner than this.
                waiting_since[uid] = now + LAUNCH_LEAD_TIME
                opens_at[pod.key] = now + LAUNCH_LEAD_TIME
                continue
            if uid in self._unschedulable:
                waiting_since[uid] = self._waiting_since.get(uid, pod.meta.created_at or now)
            else:
                waiting_since[uid] = now  # not waiting for a node yet; it may be behind a scheduling gate
            if pod.key in self.opens_at:
                opens_at[pod.key] = self.opens_at[pod.key]
        self._waiting_since = waiting_since
        self.opens_at = opens_at

    def take(self) -> PodWaitStats:
        """Return the waits that have ended since the last call, and reset them."""
        waits = self.ended
        self.ended = PodWaitStats()
        return waits

    def take_by_workload(self) -> tuple[WorkloadWait, ...]:
        """Return the noticeable waits that have ended since the last call, by workload, longest first."""
        by_workload = self._ended_by_workload
        self._ended_by_workload = {}
        longest_first = sorted(by_workload.values(), key=lambda wait: -max(wait.seconds.values()))
        return tuple(longest_first[:_MAX_WORKLOADS])

    def _add_to_workload(self, uid: str, seconds: int) -> None:
        """Add an ended wait to its workload. The pod must be in ``_unschedulable``, as all with a wait above 0 are."""
        workload, pod_key = self._unschedulable[uid]
        since = self._waiting_since[uid].replace(microsecond=0)
        previous = self._ended_by_workload.get(workload, WorkloadWait(since, workload, 0, {}))
        pod_waits = [*previous.seconds.items(), (pod_key, seconds)]
        longest_first = sorted(pod_waits, key=itemgetter(1), reverse=True)
        self._ended_by_workload[workload] = WorkloadWait(
            at=min(since, previous.at),
            workload=workload,
            count=previous.count + 1,
            seconds=dict(longest_first[:_MAX_PODS_PER_WORKLOAD]),
        )

    def _wait_seconds(self, uid: str, pod: Pod | None, now: datetime) -> float:
        """Return how long a pod has waited: until the kubelet started it, or else, as for ``pod=None``, until now."""
        if uid not in self._unschedulable:
            return 0
        until = pod.started_at if pod is not None and pod.started_at is not None else now
        return (until - self._waiting_since[uid]).total_seconds()
