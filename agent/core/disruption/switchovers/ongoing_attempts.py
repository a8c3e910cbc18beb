"""Follows each node that is cordoned so that an operator moves its protected pods away (a *switchover*).

Such a cordon is an *attempt*. It ends when the node is disrupted, and otherwise fails after a timeout.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.draining.pod_destinations import PodPlacements
from agent.core.draining.workloads import longhorn_replicas
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.displaced_pods import standbys_beside_primary
from agent.core.scheduling.pod_classification import is_active
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonReason, cordon_reason_of, cordon_time_for
from agent.model.actions import EvictPod, object_ref
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import Reason

_USUAL_TIMEOUT: Final = timedelta(minutes=10)
_MAX_TIME_AHEAD: Final = timedelta(minutes=10)
"""A cordon time that lies further in the future is implausible."""


class Attempt(NamedTuple):
    """A node that Joinery has cordoned for a switchover."""

    claim: NodeClaim
    node: Node
    cordoned_at: datetime
    """Tells this attempt from the node's earlier ones."""


class Untouched(NamedTuple):
    """This plan disrupts the node, or an action on its NodeClaim is still in progress."""


class Waiting(NamedTuple):
    """The operator still has time."""

    times_out_at: datetime
    standby_evictions: list[EvictPod]


class Failed(NamedTuple):
    """The attempt has timed out, or a user has uncordoned the node or paused Joinery."""

    backoff: Backoff
    is_recorded: bool
    """Whether an earlier cycle has stored the back-off, so that only the uncordon is left to do."""


def find_attempts(cluster: ClusterState) -> Iterator[Attempt]:
    """Yield the attempts whose node is not being removed yet."""
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is not None and cordon_reason_of(node, claim) is CordonReason.SWITCHOVER and not claim.is_being_removed:
            yield Attempt(claim, node, _cordoned_at(cluster, claim, node))


def _cordoned_at(cluster: ClusterState, claim: NodeClaim, node: Node) -> datetime:
    """Return the time in the cordon annotation, which a kubelet may edit.

    If it is missing or implausible, each cycle until the uncordon sees a new attempt that has just timed out.
    """
    now = cluster.snapshot.now
    annotated_time = cordon_time_for(node, claim, CordonReason.SWITCHOVER)
    if annotated_time is None or annotated_time > now + _MAX_TIME_AHEAD:
        return now - cordon_timeout(cluster, node)
    return annotated_time


def cordon_timeout(cluster: ClusterState, node: Node) -> timedelta:
    """Return how long the node stays cordoned. Longhorn may first have to rebuild the replicas of earlier nodes."""
    if longhorn_replicas.is_protected_with_data(cluster, node.name):
        return longhorn_replicas.REBUILD_TIMEOUT
    return _USUAL_TIMEOUT


def outcome_of(plan: DisruptionPlanBuilder, attempt: Attempt) -> Untouched | Waiting | Failed:
    """Return where the attempt stands in this cycle."""
    claim, node, cordoned_at = attempt
    snapshot = plan.cluster.snapshot
    if claim.name in plan.disrupted or claim.name in snapshot.busy:
        return Untouched()
    times_out_at = cordoned_at + cordon_timeout(plan.cluster, node)
    is_ended_by_user = not node.unschedulable or snapshot.configmap.paused
    if snapshot.now < times_out_at and not is_ended_by_user:
        return Waiting(times_out_at, _standby_evictions(plan, claim, node))

    previous = backoffs.find_last(snapshot, BackoffKind.SWITCHOVER, claim.name)
    if previous is not None and _records_failure_of(previous, attempt):
        return Failed(previous, is_recorded=True)
    if snapshot.now >= times_out_at:
        cause = "the wait timed out"
    else:
        cause = "Joinery was paused" if node.unschedulable else "the node was uncordoned early"
    return Failed(_next_backoff(plan.cluster, node, cordoned_at, previous, cause), is_recorded=False)


def _records_failure_of(backoff: Backoff, attempt: Attempt) -> bool:
    return backoff.failed_at == attempt.cordoned_at


def _next_backoff(
    cluster: ClusterState, node: Node, cordoned_at: datetime, previous: Backoff | None, cause: str
) -> Backoff:
    """Return the node's back-off after a failed attempt. It is dated by the cordon, which identifies the attempt."""
    kind = BackoffKind.SWITCHOVER
    retry_at = backoffs.end_after_failure(cluster.snapshot.now, kind, previous)
    message = (
        f"node {node.name} could not be removed: Joinery cordoned it at {cordoned_at:%H:%M} UTC and waited for a "
        f"database or storage operator to move pods off it, but {cause}; Joinery leaves the node uncordoned and "
        f"retries at {retry_at:%Y-%m-%d %H:%M} UTC, or after `joinery resume`"
    )
    return backoffs.after_failure(cluster, kind, previous, Reason(kind.code, message), failed_at=cordoned_at)


def _standby_evictions(plan: DisruptionPlanBuilder, claim: NodeClaim, node: Node) -> list[EvictPod]:
    """Return the eviction of at most one standby that shares its primary's node, as that prevents a switchover.

    The standby needs a ready node to move to, and all members of its database must be ready.
    """
    cluster = plan.cluster
    for pod in standbys_beside_primary(cluster, node):
        if not is_active(pod):
            continue
        replicas = replicas_of(cluster, pod.owner_uid)
        new_node = PodPlacements.of(cluster, plan.scheduled).ready_targets.get(pod.key)
        if new_node is not None and new_node.name != node.name and replicas.ready_count >= replicas.expected_count:
            reason = Reason(
                "Switchover",
                f"standby pod {pod.key} is evicted from node {node.name} first, so that it restarts on another node "
                "and can take over from the database's primary",
            )
            return [EvictPod(reason, object_ref(pod.meta), node.name, claim.name)]
    return []
