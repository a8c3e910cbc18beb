"""Maintains each NodeClaim's lastPodEventTime: when a pod last arrived on its node or left it.

consolidateAfter counts from that time. It is stored on the NodeClaim, so that a new leader does not start counting
again.

To detect an event, each cycle computes a digest of the node's pods and compares it with the one that this process saw
last. So a node that is seen for the first time has no event. In Karpenter, a restart counts as an event on every node.
"""

import hashlib
from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple, Self

from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state.cluster import ClusterState
from agent.model.actions import RecordPodEvent, object_ref
from agent.model.kubernetes import Node, Pod
from agent.model.names import ClaimUid
from agent.model.reasons import Reason

_MIN_TIME_BETWEEN_EVENTS: Final = timedelta(seconds=10)
"""Limits the writes to the NodeClaim of a node whose pods change all the time."""


class PodEvents(NamedTuple):
    """The pod events that one cycle has detected."""

    actions: tuple[RecordPodEvent, ...]
    seen_pods: dict[ClaimUid, str]
    """What to remember until the next cycle: an encoded ``_SeenPods`` for each NodeClaim."""


class _SeenPods(NamedTuple):
    """What this process last saw on a node. Saved snapshots and plans contain it as a string."""

    digest: str
    unwritten_event_at: datetime | None = None
    """The time of an event that the NodeClaim does not show yet. A write that failed is retried with this time."""

    @classmethod
    def decode(cls, text: str) -> Self:
        digest, _, time = text.partition(" ")
        return cls(digest, datetime.fromisoformat(time) if time else None)

    def encode(self) -> str:
        if self.unwritten_event_at is None:
            return self.digest
        return f"{self.digest} {self.unwritten_event_at.isoformat()}"


def pods_that_count(pods: Collection[Pod]) -> list[Pod]:
    """Return those of a node's pods whose start or end restarts consolidateAfter.

    Pods of Jobs count only if the node has no other pods, because a frequent CronJob would restart the timer forever.
    Other rules protect the nodes of long-running Jobs.
    """
    non_job_pods = [pod for pod in pods if pod.owner_kind != "Job"]
    return non_job_pods or list(pods)


def detect_pod_events(cluster: ClusterState, ignore_jobs_from: Mapping[ClaimUid, datetime]) -> PodEvents:
    """Return the actions that update lastPodEventTime for the nodes that have gained or lost pods.

    ``ignore_jobs_from`` has, for each node that is far too large for its recent Jobs, the time from which further Jobs
    no longer restart consolidateAfter.
    """
    now = cluster.snapshot.now
    actions = []
    seen_pods = {}
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or not claim.uid or claim.meta.deleted_at is not None:
            continue
        ignores_jobs = claim.uid in ignore_jobs_from and ignore_jobs_from[claim.uid] <= now
        pods = _relevant_pods(cluster, node, only_long_running=ignores_jobs)
        previous = _previously_seen(cluster, claim.uid, pods)
        if claim.name in cluster.snapshot.busy:
            # Another action on this NodeClaim is in progress. Keep the old digest, so that a change is detected later.
            seen_pods[claim.uid] = previous.encode()
            continue

        seen = _seen_now(previous, pods, claim.last_pod_event_at, now)
        seen_pods[claim.uid] = seen.encode()
        if seen.unwritten_event_at is not None:
            message = (
                f"the set of pods on node {node.name} has changed, so Joinery restarts the node's consolidateAfter "
                "timer; no action is needed"
            )
            reason = Reason("StatusChanged", message)
            actions.append(RecordPodEvent(reason=reason, claim=object_ref(claim.meta), at=seen.unwritten_event_at))
    return PodEvents(tuple(actions), seen_pods)


def _previously_seen(cluster: ClusterState, uid: ClaimUid, pods: list[Pod]) -> _SeenPods:
    """Return what the last cycle saw on the node, or the current pods if this process has not seen it."""
    encoded = cluster.snapshot.in_process_state.pod_digests.get(uid)
    return _SeenPods(_digest(pods)) if encoded is None else _SeenPods.decode(encoded)


def _seen_now(previous: _SeenPods, pods: list[Pod], recorded_at: datetime | None, now: datetime) -> _SeenPods:
    """Return what to remember about a node that has these pods. ``recorded_at`` is its current lastPodEventTime."""
    digest = _digest(pods)
    # A throttled change keeps the old digest, so it is detected later. A node that becomes empty is not throttled.
    is_throttled = bool(pods) and recorded_at is not None and now - recorded_at < _MIN_TIME_BETWEEN_EVENTS
    is_new_event = digest != previous.digest and not is_throttled
    seen = _SeenPods(digest, _round_up_to_second(now)) if is_new_event else previous

    event_at = seen.unwritten_event_at
    is_written = event_at is not None and recorded_at is not None and recorded_at >= event_at
    return _SeenPods(seen.digest) if is_written else seen


def _relevant_pods(cluster: ClusterState, node: Node, *, only_long_running: bool) -> list[Pod]:
    """Return the node's pods whose changes are events.

    DaemonSet and mirror pods never are, nor are finished pods, or expendable ones (for which no node is retained).
    """
    pods = [pod for pod in cluster.pods_by_node.get(node.name, ()) if not (pod.is_tied_to_node or pod.is_finished)]
    pods = pods_that_count([pod for pod in pods if not is_expendable(cluster.snapshot, pod)])
    if only_long_running:
        return [pod for pod in pods if pod.restart_policy == "Always"]
    return pods


def _digest(pods: list[Pod]) -> str:
    """Return a digest that changes when a pod arrives, when it starts terminating, and again when it is gone."""
    pod_states = sorted(f"{pod.meta.uid} {'ends' if pod.meta.deleted_at else ''}" for pod in pods)
    return hashlib.sha256(" ".join(pod_states).encode()).hexdigest()[:16]


def _round_up_to_second(time: datetime) -> datetime:
    """Round up, because the API server drops fractions of a second, and consolidateAfter must run in full."""
    return time.replace(microsecond=0) + timedelta(seconds=1 if time.microsecond else 0)
