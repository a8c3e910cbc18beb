"""Tracks the pods that Joinery evicts or otherwise moves, so that users can later find out why, and what it did.

It produces two kinds of record for the history:

* A ``PodChange`` says what was done to a pod, and why.
* A ``ReplicaShortage`` says for how long the pod's workload then had fewer ready pods than before.

An action is reported only once it has succeeded, and by then its pod may be gone. So every cycle saves the state of
each pod that is being acted on, or whose node is being drained. In each cycle, ``CycleLogger`` calls ``completed``
before ``update``, because ``update`` forgets a pod once its action is no longer in progress.

In a *hand-over*, a pod is released from its ReplicaSet and keeps serving until its replacement is ready. It is
*returned* to the ReplicaSet if the hand-over is canceled. Neither action stops the pod.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.draining.workloads.workload_names import WorkloadName, workload_name
from agent.core.scheduling.pod_classification import is_active
from agent.core.state import disruption_policies
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.core.state.removals import all_disruptions
from agent.model import actions as a
from agent.model import names, pod_changes
from agent.model.actions import Action
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName
from agent.model.pod_changes import ChangedPod, PodChange, ReplicaShortage
from agent.model.reasons import Reason

PodAction = a.EvictPod | a.DeletePod | a.HandOverPod | a.ReturnPod

_RECORDED_ACTIONS: Final = {
    a.EvictPod: pod_changes.EVICTED,
    a.DeletePod: pod_changes.DELETED,
    a.HandOverPod: pod_changes.HANDED_OVER,
    a.ReturnPod: pod_changes.RETURNED,
}
_RECOVERY_TIME: Final = timedelta(seconds=15)
"""A shortage ends once no pod has been missing for this long, so that replicas that move in turn count as one."""
_INTERIM_RECORD_AFTER: Final = timedelta(minutes=10)
"""A shortage that lasts this long is also recorded before it ends."""
MAX_QUEUED_RECORDS: Final = 20_000
"""The most records that are queued. Beyond that, the oldest are dropped."""


class _TrackedPod(NamedTuple):
    """The state of a pod before Joinery acted on it, or before it ended in the drain of its node."""

    pod: Pod
    workload: WorkloadName
    claim_name: str
    """The NodeClaim of its node; empty if the node has none."""
    disruption_reason: Reason | None
    """Why its node is being removed; None if it is not."""
    seen_at: datetime
    ready_before: int
    """The number of ready pods of its workload, including those that are unready only because their node is dead."""
    node_dead_since: datetime | None


@dataclass
class _OpenShortage:
    """The measurement of a workload, from the first move of one of its pods until it has recovered."""

    began_at: datetime
    ready_before: int
    min_ready: int
    seconds: float
    """For how long the workload has lacked ready pods so far."""
    last_affected_at: datetime
    """When the workload last lacked ready pods, or one of its pods was last moved."""
    is_short: bool = False
    """Whether the workload lacked ready pods in the last cycle."""
    has_interim_record: bool = False

    def to_record(self, workload: WorkloadName, *, is_over: bool) -> ReplicaShortage:
        # A shortage of under a second must not be rounded to 0, which would mean that no pod was ever missing.
        min_seconds = 1 if self.min_ready < self.ready_before else 0
        return ReplicaShortage(
            at=self.began_at,
            workload=str(workload),
            seconds=max(round(self.seconds), min_seconds),
            least_ready=self.min_ready,
            ready_before=self.ready_before,
            until=self.last_affected_at.replace(microsecond=0),
            is_ongoing=not is_over,
        )


@dataclass
class PodTracker:
    """Turns cycles and finished actions into records. One thread updates it, and another may call ``take``."""

    _tracked: dict[str, _TrackedPod] = field(default_factory=dict)
    """By the pod's UID."""
    _stopped_uids: set[str] = field(default_factory=set)
    """The pods whose eviction, deletion or end has been reported. Each is kept while it exists or is tracked."""
    _open_shortages: dict[WorkloadName, _OpenShortage] = field(default_factory=dict)
    _measured_at: datetime | None = None
    """The time of the last cycle that was not skipped for lack of work."""
    _unrecorded: deque[PodChange | ReplicaShortage] = field(default_factory=lambda: deque(maxlen=MAX_QUEUED_RECORDS))

    def completed(self, action: PodAction) -> PodChange | None:
        """Queue and return what a successful action did to its pod; None for an untracked pod or repeated eviction."""
        tracked = self._tracked.get(action.pod.uid)
        if tracked is None:
            return None
        if isinstance(action, a.EvictPod) and action.pod.uid in self._stopped_uids:
            return None
        reason = _combined_reason(action, tracked.disruption_reason)
        return self._queue_change(tracked, _RECORDED_ACTIONS[type(action)], reason)

    def update(
        self, snapshot: Snapshot, started: Iterable[Action], deletion_reasons: dict[ClaimName, Reason]
    ) -> list[PodChange]:
        """Process a cycle, and return the pods that have ended in a drain without an action of this process.

        ``deletion_reasons`` says why this process has deleted NodeClaims, because the objects themselves do not.
        """
        acted_on_uids = {action.pod.uid for action in started if isinstance(action, PodAction)}
        has_work = acted_on_uids or self._tracked or self._open_shortages or _is_removing_nodes(snapshot)
        if not has_work:
            return []

        cluster = ClusterState.of(snapshot)
        # ``snapshot.busy`` has the keys of the actions in progress. The key of a pod's action ends with the pod's UID.
        busy_uids = {key.rpartition("/")[2] for key in snapshot.busy}
        previously_tracked = self._tracked
        self._tracked = dict(_pods_to_track(cluster, acted_on_uids, deletion_reasons))
        # While an action is in progress, its pod keeps the state from before the action.
        self._tracked |= {uid: tracked for uid, tracked in previously_tracked.items() if uid in busy_uids}

        pods_by_uid = {pod.meta.uid: pod for pod in snapshot.pods}
        changes = []
        # The previous state wins here: it is from before the pod ended, and includes the pods that no longer exist.
        for uid, tracked in (self._tracked | previously_tracked).items():
            if tracked.disruption_reason is None or tracked.pod.is_tied_to_node:
                continue  # not in a drain, or a pod that no drain moves, such as a DaemonSet pod
            # ``completed`` reports the pods that this process acts on.
            if uid in self._stopped_uids or uid in busy_uids or uid in acted_on_uids:
                continue
            if _has_ended(cluster, tracked, pods_by_uid.get(uid)):
                ended = tracked._replace(seen_at=snapshot.now)
                changes.append(self._queue_change(ended, pod_changes.ENDED, tracked.disruption_reason))

        self._stopped_uids &= pods_by_uid.keys() | self._tracked.keys()
        self._measure_shortages(cluster)
        return changes

    def has_records(self) -> bool:
        """Return whether ``take`` would return anything."""
        return bool(self._unrecorded)

    def take(self) -> tuple[tuple[PodChange, ...], tuple[ReplicaShortage, ...]]:
        """Remove and return the queued changes and shortages. Changes that differ only in their pod are merged."""
        pods_by_change: dict[PodChange, list[ChangedPod]] = {}
        shortages = []
        # Items are popped until none is left, because another thread may append while a loop iterates over the queue.
        with suppress(IndexError):
            while True:
                record = self._unrecorded.popleft()
                if isinstance(record, ReplicaShortage):
                    shortages.append(record)
                else:
                    pods_by_change.setdefault(replace(record, pods=()), []).extend(record.pods)
        changes = tuple(replace(change, pods=tuple(pods)) for change, pods in pods_by_change.items())
        return changes, tuple(shortages)

    def _queue_change(self, tracked: _TrackedPod, action_name: str, reason: Reason) -> PodChange:
        """Queue and return the change of one pod. If it stops the pod, also begin to measure the pod's workload."""
        pod = tracked.pod
        changed_pod = ChangedPod(tracked.seen_at.replace(microsecond=0), str(tracked.workload), pod.key)
        change = PodChange(
            action_name, pod.node_name or "", reason.code, reason.message, tracked.claim_name, (changed_pod,)
        )
        self._unrecorded.append(change)

        stops_pod = action_name not in {pod_changes.HANDED_OVER, pod_changes.RETURNED}
        if stops_pod and pod.meta.uid not in self._stopped_uids:
            self._stopped_uids.add(pod.meta.uid)
            self._begin_or_extend_shortage(tracked)
        return change

    def _begin_or_extend_shortage(self, tracked: _TrackedPod) -> None:
        """Begin to measure the workload of a pod that was stopped, or extend the measurement that is under way."""
        # No replacement comes for a DaemonSet pod or a bare pod, and a workload without ready pods has none to lose.
        if tracked.pod.is_tied_to_node or tracked.workload.kind == "Pod" or not tracked.ready_before:
            return
        stopped_at = tracked.seen_at
        # On a dead node, the pod has been missing since the node died.
        missing_since = tracked.node_dead_since or stopped_at
        if tracked.workload not in self._open_shortages:
            self._open_shortages[tracked.workload] = _OpenShortage(
                began_at=stopped_at.replace(microsecond=0),
                ready_before=tracked.ready_before,
                min_ready=tracked.ready_before,
                seconds=(stopped_at - missing_since).total_seconds(),
                last_affected_at=stopped_at,
            )
        self._open_shortages[tracked.workload].last_affected_at = stopped_at

    def _measure_shortages(self, cluster: ClusterState) -> None:
        """Add the time since the last cycle to the workloads that lacked pods, and queue the shortages that are due."""
        now = cluster.snapshot.now
        last_measured_at = self._measured_at
        self._measured_at = now
        if not self._open_shortages:
            return

        namespaces = {workload.namespace for workload in self._open_shortages}
        ready_counts, unfinished_counts = _count_pods(cluster, namespaces)
        desired_replicas = {
            WorkloadName(workload.meta.namespace, workload.meta.name, workload.kind): workload.replicas
            for workload in cluster.snapshot.workloads.values()
        }
        for workload, shortage in list(self._open_shortages.items()):
            if shortage.is_short and last_measured_at is not None:
                shortage.seconds += max(0.0, (now - last_measured_at).total_seconds())
                shortage.last_affected_at = now

            # A workload that was scaled down lacks nothing. If its replica count is unknown, its unfinished pods count.
            desired = desired_replicas.get(workload, unfinished_counts[workload])
            shortage.is_short = ready_counts[workload] < min(shortage.ready_before, desired)

            if shortage.is_short:
                shortage.min_ready = min(shortage.min_ready, ready_counts[workload])
                if not shortage.has_interim_record and now - shortage.began_at >= _INTERIM_RECORD_AFTER:
                    shortage.has_interim_record = True
                    self._unrecorded.append(shortage.to_record(workload, is_over=False))
            elif now - shortage.last_affected_at >= _RECOVERY_TIME:
                self._unrecorded.append(shortage.to_record(workload, is_over=True))
                del self._open_shortages[workload]


def _is_removing_nodes(snapshot: Snapshot) -> bool:
    """Return whether any NodeClaim is being removed, or `joinery replace` has labeled any node for a drain."""
    if any(claim.is_being_removed for claim in snapshot.claims):
        return True
    return any(names.REPLACE_LABEL in node.meta.labels for node in snapshot.nodes)


def _has_ended(cluster: ClusterState, tracked: _TrackedPod, current: Pod | None) -> bool:
    """Return whether a tracked pod, or its node, has been deleted. ``current`` is None if the pod no longer exists."""
    if current is None or tracked.pod.node_name not in cluster.once(nodes_by_name):
        return True
    # A pod that has succeeded had finished its work, so the drain did not cut it short.
    return current.meta.deleted_at is not None and current.phase != "Succeeded"


def _pods_to_track(
    cluster: ClusterState, acted_on_uids: set[str], deletion_reasons: dict[ClaimName, Reason]
) -> Iterator[tuple[str, _TrackedPod]]:
    """Yield the UID and the current state of each pod that is being acted on, or whose node is being drained."""
    reasons_by_node: dict[str | None, Reason] = {}
    draining_nodes: set[str | None] = set()
    for disruption, node in all_disruptions(cluster):
        reason = disruption.reason
        if reason.code == disruption_policies.DELETED and disruption.claim is not None:
            reason = deletion_reasons.get(disruption.claim.name, reason)
        reasons_by_node[node.name] = reason
        # A node whose drain is paused, or blocked by its data, is uncordoned. Its pods end for their owners' reasons.
        has_drain_begun = disruption.drain_started_at is not None
        if has_drain_begun and (node.unschedulable or node.is_disrupted or disruption.skips_graceful_drain):
            draining_nodes.add(node.name)

    pods = [
        pod
        for pod in cluster.bound_pods
        if pod.meta.uid in acted_on_uids or (pod.node_name in draining_nodes and not pod.is_finished)
    ]

    dead_nodes = cluster.once(_dead_nodes)
    ready_counts: Counter[WorkloadName] = Counter()
    for pod, workload in _pods_with_workloads(cluster, {pod.meta.namespace for pod in pods}):
        was_running_on_dead_node = pod.node_name in dead_nodes and pod.phase == "Running"
        if _is_serving(cluster, pod) or was_running_on_dead_node:
            ready_counts[workload] += 1

    for pod in pods:
        workload = workload_name(cluster, pod)
        claim = cluster.claim_of(pod.node_name or "")
        tracked = _TrackedPod(
            pod=pod,
            workload=workload,
            claim_name=claim.name if claim is not None else "",
            disruption_reason=reasons_by_node.get(pod.node_name),
            seen_at=cluster.snapshot.now,
            ready_before=ready_counts[workload],
            node_dead_since=dead_nodes.get(pod.node_name),
        )
        yield pod.meta.uid, tracked


def _dead_nodes(cluster: ClusterState) -> dict[str | None, datetime | None]:
    """Return the nodes that are not Ready or whose instance is not running, each with the time since when, if known.

    No key is None. The type only allows a lookup by ``Pod.node_name``.
    """
    dead_since: dict[str | None, datetime | None] = {}
    # Joinery learns of a lost instance from EC2 before Kubernetes marks its node NotReady.
    for disruption, node in all_disruptions(cluster):
        instance = cluster.instance_of_claim(disruption.claim) if disruption.claim is not None else None
        if instance is not None and instance.state != "running":
            dead_since[node.name] = disruption.drain_started_at
    # ``ready_since`` is the last transition of the Ready condition, so here it is when the node stopped being Ready.
    return dead_since | {node.name: node.ready_since for node in cluster.snapshot.nodes if node.ready != "True"}


def _is_serving(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is ready on a live node. A pod's status may say Ready for minutes after its node died."""
    has_live_node = pod.node_name in cluster.once(nodes_by_name) and pod.node_name not in cluster.once(_dead_nodes)
    return pod.ready and has_live_node and is_active(pod)


def _count_pods(cluster: ClusterState, namespaces: set[str]) -> tuple[Counter[WorkloadName], Counter[WorkloadName]]:
    """Return the numbers of ready pods and of unfinished pods, for each workload in these namespaces."""
    ready_counts: Counter[WorkloadName] = Counter()
    unfinished_counts: Counter[WorkloadName] = Counter()
    for pod, workload in _pods_with_workloads(cluster, namespaces):
        if _is_serving(cluster, pod):
            ready_counts[workload] += 1
        if not pod.is_finished:
            unfinished_counts[workload] += 1
    return ready_counts, unfinished_counts


def _pods_with_workloads(cluster: ClusterState, namespaces: set[str]) -> Iterator[tuple[Pod, WorkloadName]]:
    """Yield the pods of these namespaces, each with its workload, which is looked up once for each owner."""
    if not namespaces:
        return
    workloads_by_owner: dict[str, WorkloadName] = {}
    for pod in cluster.snapshot.pods:
        if pod.meta.namespace in namespaces:
            owner = pod.owner_uid or pod.key
            if owner not in workloads_by_owner:
                workloads_by_owner[owner] = workload_name(cluster, pod)
            yield pod, workloads_by_owner[owner]


def _combined_reason(action: PodAction, disruption_reason: Reason | None) -> Reason:
    """Return why the pod's node is being removed, followed by the action's own reason if that adds anything."""
    if disruption_reason is None:
        return action.reason
    # A drain gives its evictions this code, also on nodes that are removed for another reason.
    is_ordinary_eviction = isinstance(action, a.EvictPod) and action.reason.code == "ClaimDeleted"
    if is_ordinary_eviction or isinstance(action, a.HandOverPod):
        return disruption_reason
    return Reason(disruption_reason.code, f"{disruption_reason.message}; {action.reason.message}")
