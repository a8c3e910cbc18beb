"""Measures how long new pods wait for a node, by following the daemon's snapshots."""

from collections.abc import Container
from datetime import datetime, timedelta

from agent.core.state.cron_windows import EARLY
from agent.model.kubernetes import Pod
from agent.model.plan import Snapshot
from agent.model.pod_wait_times import Waits


class WaitCounter:
    """Counts each new pod once: when it gets a node, or ends without one. Updated by one thread, read by others.

    Only a pod that kube-scheduler has refused waits for a node. Time behind a scheduling gate does not count, nor the
    time before its closed pool opens. Nor do expendable pods, for which no node is bought.
    """

    def __init__(self) -> None:
        self.ended = Waits()
        """The waits that have ended since the last ``take``."""
        self.ongoing = Waits()
        """The waits so far of the last day's pods that are still refused. One forgotten pod would spoil the mean."""
        self.opens_at: dict[str, datetime] = {}
        """By name, for the pods without a node whose pool was seen closed: the earliest time at which it opens."""
        self._counted: set[str] | None = None
        """The UIDs of the pods that need no node any more. None before the first snapshot."""
        self._since: dict[str, datetime] = {}
        """For each pod without a node: when it was created, or last seen before its first refusal."""
        self._refused = set[str]()
        self._pods: tuple[Pod, ...] | None = None

    def update(self, snapshot: Snapshot, closed: Container[str] = ()) -> None:
        """Count what has happened since the last snapshot. Pods that have a node in the first one are not new.

        ``closed`` names the pods whose pool is closed. A pool stops refusing them ``EARLY`` before it opens.
        """
        before, self._pods = self._pods, snapshot.pods
        if before == snapshot.pods and not self._since:
            return
        now, cutoff = snapshot.now, snapshot.settings.expendable_pods_priority_cutoff
        pods = {pod.meta.uid: pod for pod in snapshot.pods if not pod.goes_with_node and pod.priority >= cutoff}
        unbound = {uid: pod for uid, pod in pods.items() if pod.node_name is None and not pod.is_finished}
        counted = pods.keys() - unbound.keys()
        if self._counted is not None:
            over = (counted - self._counted) | (self._refused - unbound.keys())
            self.ended += Waits.of([self._seconds(uid, pods.get(uid), now) for uid in over])
        self._counted = counted
        self._refused = {uid for uid, pod in unbound.items() if pod.unschedulable or uid in self._refused}
        self._since = {
            uid: self._since.get(uid, pod.meta.created_at or now) if uid in self._refused else now
            for uid, pod in unbound.items()
        }
        for uid, pod in unbound.items():
            if pod.key in closed:
                self._since[uid] = now + EARLY
        self.opens_at = {
            pod.key: self._since[uid] if pod.key in closed else self.opens_at[pod.key]
            for uid, pod in unbound.items()
            if pod.key in closed or pod.key in self.opens_at
        }
        recent = (uid for uid in self._refused if now - self._since[uid] < timedelta(days=1))
        self.ongoing = Waits.of([self._seconds(uid, None, now) for uid in recent])

    def take(self) -> Waits:
        """Return the waits that have ended since the last call."""
        taken, self.ended = self.ended, Waits()
        return taken

    def _seconds(self, uid: str, pod: Pod | None, now: datetime) -> float:
        """Return how long a pod has waited: until the kubelet took it, or else until now."""
        if uid not in self._refused:
            return 0
        until = pod.started_at if pod is not None and pod.started_at is not None else now
        return (until - self._since[uid]).total_seconds()
