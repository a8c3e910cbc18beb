"""Maintains each NodeClaim's lastPodEventTime: when a pod last arrived on its node or left it.

consolidateAfter counts from that time. It is stored on the NodeClaim, so that a new leader does not start counting
again.

To detect an event, each cycle computes a digest of the node's pods and compares it with the one that this process saw
last. So a node that is seen for the first time has no event. In Karpenter, a restart counts as an event on every node.

Between cycles, one string is remembered for each NodeClaim: ``"DIGEST"``, or ``"DIGEST TIME"`` while the NodeClaim does
not show the event at TIME yet. That way, a write that failed is retried with the original time.
"""

import hashlib
from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import Final

from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state.cluster import ClusterState, object_ref
from agent.model.actions import RecordPodEvent
from agent.model.kubernetes import Node, Pod
from agent.model.names import ClaimUid
from agent.model.reasons import Reason

_MIN_TIME_BETWEEN_EVENTS: Final = timedelta(seconds=10)
"""Limits the writes to the NodeClaim of a node whose pods change all the time."""


def pods_that_count(pods: Collection[Pod]) -> list[Pod]:
    """Return those of a node's pods whose start or end restarts consolidateAfter.

    Pods of Jobs count only if the node has no other pods, because a frequent CronJob would restart the timer forever.
    Other rules protect the nodes of long-running Jobs.
    """
    non_job_pods = [pod for pod in pods if pod.owner_kind != "Job"]
    return non_job_pods or list(pods)


def detect_pod_events(
    cluster: ClusterState, shrink_at: Mapping[ClaimUid, datetime]
) -> tuple[tuple[RecordPodEvent, ...], dict[ClaimUid, str]]:
    """Detect the nodes that have gained or lost pods.

    Args:
        cluster: The cluster's state.
        shrink_at: For each node that is far too large for its recent Jobs, the time from which further Jobs no longer
            restart consolidateAfter.

    Returns:
        The actions that update lastPodEventTime, and the string to remember for each NodeClaim until the next cycle.
    """
    now = cluster.snapshot.now
    previous_states = cluster.snapshot.in_process_state.pod_digests
    actions = []
    next_states = {}
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or not claim.uid or claim.meta.deleted_at is not None:
            continue
        is_due_to_shrink = claim.uid in shrink_at and shrink_at[claim.uid] <= now
        pods = _relevant_pods(cluster, node, only_long_running=is_due_to_shrink)
        current_digest = _digest(pods)

        previous_state = previous_states.get(claim.uid, current_digest)  # so a node that is new to us has no event
        seen_digest, _, unwritten_time = previous_state.partition(" ")
        event_at = datetime.fromisoformat(unwritten_time) if unwritten_time else None
        if claim.name in cluster.snapshot.busy:
            # Another action on this NodeClaim is in progress. Keep the old digest, so that a change is detected later.
            next_states[claim.uid] = previous_state
            continue

        # A throttled change keeps the old digest, so it is detected later. A node that becomes empty is not throttled.
        recorded_at = claim.last_pod_event_at
        is_throttled = bool(pods) and recorded_at is not None and now - recorded_at < _MIN_TIME_BETWEEN_EVENTS
        if seen_digest != current_digest and not is_throttled:
            seen_digest = current_digest
            event_at = _round_up_to_second(now)

        if event_at is None or (recorded_at is not None and recorded_at >= event_at):
            next_states[claim.uid] = seen_digest  # there is no event, or the NodeClaim already shows it
        else:
            next_states[claim.uid] = f"{seen_digest} {event_at.isoformat()}"
            reason = Reason("StatusChanged", f"the pods of node {node.name} have changed ({len(pods)} now)")
            actions.append(RecordPodEvent(reason=reason, claim=object_ref(claim.meta), at=event_at))
    return tuple(actions), next_states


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
