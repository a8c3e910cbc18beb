"""Delays launches for workloads whose new nodes keep ending early.

The cause does not matter: the node did not join, EC2 reclaimed it, or a user deleted it. Without a delay, one broken
workload or NodePool could launch instances in an endless loop. Each failure in a row doubles the delay (the
*back-off*). ``affected_backoffs`` says whose back-offs a node extends, and ``recoveries`` when they are removed.

A failed NodeClaim is seen in every cycle until it is gone, but counts only once.
"""

from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.lifecycle.failed_launches import failed_launches, initialized_since
from agent.core.lifecycle.launch_backoff.affected_backoffs import BackoffId, LaunchBackoffs, affected_backoffs, find_pod
from agent.core.lifecycle.launch_backoff.recoveries import without_recovered
from agent.core.lifecycle.launch_backoff.workloads import revision_of
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import (
    Backoffs,
    after_failure,
    is_new_failure,
    of_kind,
    stored_in,
    trim_to_limit,
    without_forgotten,
)
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.names import PodKey
from agent.model.reasons import Reason, format_duration


class _EarlyEnd(NamedTuple):
    """A NodeClaim whose node ended too early."""

    claim: NodeClaim
    pool: NodePool
    failed_at: datetime
    """At first the time of the interruption, because the replacement is launched then.

    In later cycles, once the NodeClaim is deleted, it is the time of the deletion.
    """


def updated_backoffs(cluster: ClusterState) -> Backoffs:
    """Return the stored back-offs of all kinds that are still remembered, with those for launches up to date."""
    remembered = without_forgotten(cluster, stored_in(cluster.snapshot))
    early_ends = _early_ends(cluster)
    if not remembered and not early_ends:
        return remembered

    launch_backoffs, other_backoffs = _split(remembered)
    # Recoveries come first, so that a failure after a recovery starts again with the shortest delay.
    launch_backoffs = without_recovered(cluster, launch_backoffs)
    if early_ends:
        for end in early_ends:
            launch_backoffs |= _backoffs_changed_by(cluster, end, launch_backoffs)
        # A failed NodeClaim may still exist after its replacement has started, for example if its drain hangs. It must
        # not bring back the back-off that was removed above.
        launch_backoffs = without_recovered(cluster, launch_backoffs)
    return trim_to_limit(_merge(launch_backoffs, other_backoffs))


def _split(stored: Backoffs) -> tuple[LaunchBackoffs, Backoffs]:
    """Return the launch back-offs, and all others. ``_merge`` does the reverse."""
    launch_backoffs: LaunchBackoffs = {}
    other_backoffs = dict(stored)
    for kind in (BackoffKind.LAUNCH, BackoffKind.STATIC_POOL):
        for subject in of_kind(stored, kind):
            launch_backoffs[BackoffId(kind, subject)] = other_backoffs.pop(kind.key(subject))
    return launch_backoffs, other_backoffs


def _merge(launch_backoffs: LaunchBackoffs, other_backoffs: Backoffs) -> Backoffs:
    return other_backoffs | {kind.key(subject): backoff for (kind, subject), backoff in launch_backoffs.items()}


def _early_ends(cluster: ClusterState) -> list[_EarlyEnd]:
    """Return the NodeClaims that have ended early, in the order in which they failed."""
    early_ends = []
    for failure in failed_launches(cluster):
        claim = failure.claim
        pool = cluster.pool_of(claim)
        assert pool is not None, "failed_launches() returns only those of existing pools"
        early_ends.append(_EarlyEnd(claim, pool, failed_at=claim.meta.deleted_at or failure.ended_at))
    return sorted(early_ends, key=lambda end: (end.failed_at, end.claim.name))


def _backoffs_changed_by(cluster: ClusterState, end: _EarlyEnd, backoffs: LaunchBackoffs) -> LaunchBackoffs:
    """Return the new state of each back-off that this early end starts, extends or updates."""
    changed: LaunchBackoffs = {}
    for backoff_id, pod_key in affected_backoffs(cluster, end.claim).items():
        previous = backoffs.get(backoff_id)
        if previous is not None and previous.claim == end.claim.name:
            changed[backoff_id] = _with_latest_cause(cluster, end, previous)
        elif is_new_failure(previous, end.claim, end.failed_at):
            changed[backoff_id] = _next_backoff(cluster, end, backoff_id.kind, previous, pod_key)
    return changed


def _next_backoff(
    cluster: ClusterState, end: _EarlyEnd, kind: BackoffKind, previous: Backoff | None, pod_key: PodKey
) -> Backoff:
    """Return the back-off that follows ``previous`` (None for a first failure) after this early end."""
    reason = _early_end_reason(cluster, end)
    backoff = after_failure(
        cluster, kind, previous, reason, pool=end.pool, pod=pod_key, claim=end.claim.name, failed_at=end.failed_at
    )
    was_initialized = end.claim.is_true("Initialized")  # ``recoveries`` then demands more of the next node
    return replace(backoff, joined=was_initialized, revision=revision_of(find_pod(cluster, pod_key)))


def _with_latest_cause(cluster: ClusterState, end: _EarlyEnd, backoff: Backoff) -> Backoff:
    """Return the back-off that already counts this early end, with its time and cause as now known."""
    instance = cluster.instance_of_claim(end.claim)
    # EC2 may report the cause late. "UserInitiated" is usually Joinery's own termination of the failed instance.
    if instance is not None and not instance.alive and "UserInitiated" not in instance.state_reason:
        backoff = replace(backoff, reason=_early_end_reason(cluster, end))
    return replace(backoff, failed_at=end.failed_at)


def _early_end_reason(cluster: ClusterState, end: _EarlyEnd) -> Reason:
    """Return why the NodeClaim's node ended early, quoting EC2 where possible."""
    claim = end.claim
    instance = cluster.instance_of_claim(claim)
    instance_id = instance.id if instance is not None else (claim.provider_id or "").rpartition("/")[2]
    if instance is not None and instance.state not in {"pending", "running"}:
        outcome = "has stopped" if instance.alive else "was terminated"
        return Reason("InstanceGone", f"instance {instance_id} {outcome}{instance.state_reason_suffix}")
    if claim.interruption is not None:
        return Reason("Interrupted", f"EC2 gave notice that it will reclaim instance {instance_id}")
    if not claim.is_true("Registered"):
        return Reason("RegistrationTimeout", f"instance {instance_id} did not join")

    node_name = claim.node_name or instance_id
    initialized_at = initialized_since(claim)
    if initialized_at is None:
        return Reason("Unhealthy", f"node {node_name} joined, but did not become ready for pods")
    lifetime = format_duration((end.failed_at - initialized_at).total_seconds())
    return Reason("NodeDeleted", f"node {node_name} was deleted or lost only {lifetime} after it became ready")
