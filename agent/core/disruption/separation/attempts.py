"""Records the attempts to separate replicas that share one node, and says when the next one is allowed.

The records are back-offs, so they survive a restart of the daemon. There are three kinds:

* ``SEPARATION``, by the ReplicaSet's UID: a pod was released from its ReplicaSet, so that a replacement starts on
  another node. It is written whatever the outcome, so it also slows down moves that something else keeps undoing.
* ``SECOND_NODE``, by the ReplicaSet's UID: a node for the replica could not be launched, or has not helped.
* ``ONLY_WORKER``, by node and workload, delays nothing. A cluster with one worker gets a second node for a rollout or a
  peak, and a replica moves there. Consolidation later reads this record (``may_return_to_only_worker``) as permission
  to put the replicas on one node again, so that the second node can be removed.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.disruption.separation.steps import SEPARATION_REASON, Separation
from agent.core.disruption_blockers.colocated_replicas import ColocatedReplicas
from agent.core.disruption_blockers.serving_workers import former_only_worker, only_worker_record_name
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.reasons import Reason

RELEASE_RETRY_PERIOD: Final = timedelta(seconds=30)
"""How long a release is retried if the pod's update fails."""


class _Release(NamedTuple):
    """The meaning of a ``SEPARATION`` back-off."""

    planned_at: datetime
    next_attempt_at: datetime

    @classmethod
    def of(cls, backoff: Backoff) -> _Release:
        return cls(planned_at=backoff.failed_at, next_attempt_at=backoff.until)

    def is_recent(self, now: datetime) -> bool:
        return now < self.planned_at + RELEASE_RETRY_PERIOD


def _last_release(cluster: ClusterState, replicas: ColocatedReplicas) -> _Release | None:
    backoff = backoffs.find_last(cluster.snapshot, BackoffKind.SEPARATION, replicas.pod_to_move.owner_uid)
    return _Release.of(backoff) if backoff is not None else None


def owners_with_recent_release(cluster: ClusterState) -> Iterator[str]:
    """Yield the UIDs of the ReplicaSets for which a release was planned within ``RELEASE_RETRY_PERIOD``."""
    snapshot = cluster.snapshot
    for owner_uid, backoff in backoffs.of_kind(backoffs.stored_in(snapshot), BackoffKind.SEPARATION).items():
        if _Release.of(backoff).is_recent(snapshot.now):
            yield owner_uid


def is_release_in_flight(cluster: ClusterState, replicas: ColocatedReplicas) -> bool:
    """Return whether an earlier cycle has tainted the node and just planned the release, which no pod shows yet."""
    release = _last_release(cluster, replicas)
    return release is not None and release.is_recent(cluster.snapshot.now) and replicas.node.has_move_taint


def next_attempt_at(cluster: ClusterState, replicas: ColocatedReplicas) -> datetime | None:
    """Return when the last release allows another attempt, which may be in the past. None if none delays it."""
    release = _last_release(cluster, replicas)
    # A release must not delay its own retry.
    if release is None or is_release_in_flight(cluster, replicas):
        return None
    return release.next_attempt_at


def _count_attempt(cluster: ClusterState, kind: BackoffKind, pod: Pod, reason: Reason) -> Backoff:
    """Return the back-off of the pod's ReplicaSet after one more attempt. Each attempt doubles the delay."""
    previous = backoffs.find_last(cluster.snapshot, kind, pod.owner_uid)
    return backoffs.after_failure(cluster, kind, previous, reason)


def backoffs_after_release(cluster: ClusterState, replicas: ColocatedReplicas, reason: Reason) -> Backoffs:
    """Return the records of a release that is planned now."""
    pod = replicas.pod_to_move
    records = {BackoffKind.SEPARATION.key(pod.owner_uid): _count_attempt(cluster, BackoffKind.SEPARATION, pod, reason)}
    if only_worker := former_only_worker(cluster, replicas):
        key = BackoffKind.ONLY_WORKER.key(only_worker_record_name(cluster, pod, only_worker))
        records[key] = backoffs.record_event(cluster, BackoffKind.ONLY_WORKER, reason.message)
    return records


def active_launch_backoff(cluster: ClusterState, replicas: ColocatedReplicas) -> Backoff | None:
    """Return the back-off that delays the launch of a second node for these replicas, or None."""
    return backoffs.find_active(cluster.snapshot, BackoffKind.SECOND_NODE, replicas.pod_to_move.owner_uid)


def count_delayed_launches(cluster: ClusterState) -> int:
    """Return how many workloads have an ``active_launch_backoff``."""
    failures = backoffs.of_kind(backoffs.stored_in(cluster.snapshot), BackoffKind.SECOND_NODE).values()
    return sum(failure.until > cluster.snapshot.now for failure in failures)


def is_launch_counted_as_failed(cluster: ClusterState, replicas: ColocatedReplicas, claim: NodeClaim) -> bool:
    """Return whether a back-off has already been started since this NodeClaim was launched for the replicas."""
    previous = backoffs.find_last(cluster.snapshot, BackoffKind.SECOND_NODE, replicas.pod_to_move.owner_uid)
    return backoffs.is_claim_counted(previous, claim)


def back_off_from_launches(cluster: ClusterState, replicas: ColocatedReplicas, message: str) -> Separation:
    """Return a separation that takes no step, and delays the next launch for these replicas."""
    pod = replicas.pod_to_move
    failure = _count_attempt(cluster, BackoffKind.SECOND_NODE, pod, Reason(SEPARATION_REASON, message))
    return Separation(backoffs={BackoffKind.SECOND_NODE.key(pod.owner_uid): failure}, next_at=failure.until)
