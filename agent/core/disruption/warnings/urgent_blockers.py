"""Finds the blockers that a user must hear of at once, such as one that keeps a node until EC2's maintenance stops it.

``blocked`` are the plan's entries for one node. A *closed* pool runs no nodes at present (``joinery.sh/closed``).
"""

from collections.abc import Sequence
from datetime import UTC
from typing import Final

from agent.core.disruption.methods.closed_hours import ClosedHoursMethod
from agent.core.disruption.warnings.blocker_endings import KINDS_NEEDING_USER, may_pdb_recover
from agent.core.disruption.warnings.fixes import describe_with_fix
from agent.core.disruption.warnings_during_closed_hours import LONG_WEEKEND
from agent.core.disruption_blockers.blocker import PDB_KINDS, BlockerKind
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.delay_warnings import BLOCKED_TOO_LONG
from agent.core.scheduling.unrepeatable_work import may_never_finish
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.disruption_policies import policy_of
from agent.model.reasons import BlockedNode

_WHY_BY_REASON: Final[dict[str, str]] = {
    "Closed": "for its NodePool's scheduled shutdown",
    "Maintenance": "for EC2's scheduled maintenance",
    "Static": "to scale its NodePool down to spec.replicas",
}


def urgent_message(cluster: ClusterState, candidate: Candidate, blocked: Sequence[BlockedNode]) -> str:
    """Return a message about the last of the node's ``blocked`` entries that is urgent, or "" if none is."""
    for entry in reversed(blocked):
        if not _is_urgent(cluster, candidate, entry):
            continue
        find_ec2_deadline = policy_of(entry.reason).ec2_deadline
        deadline = find_ec2_deadline(candidate.claim) if find_ec2_deadline is not None else None
        when = ""
        if deadline is not None:
            when = (
                f" before {deadline.astimezone(UTC):%Y-%m-%d %H:%M} UTC, when EC2 may stop the instance with all its "
                "pods"
            )
        cause = describe_with_fix(cluster, candidate, entry)
        if entry.kind == BlockerKind.ANNOTATION:
            cause += "; to allow the drain, remove that annotation"
        why = _WHY_BY_REASON.get(entry.reason, f"({entry.reason})")
        return f"Joinery needs to remove node {entry.node} {why}{when}, but {cause}"
    return ""


def _is_urgent(cluster: ClusterState, candidate: Candidate, entry: BlockedNode) -> bool:
    """Return whether the user should know about this blocker at once."""
    now = cluster.snapshot.now
    if entry.reason == ClosedHoursMethod.reason and entry.kind in {BlockerKind.PDB, BlockerKind.NO_TARGET_NODE}:
        return _runs_through_long_closure(cluster, candidate, entry)

    policy = policy_of(entry.reason)
    if not policy.warns_immediately:
        return False  # drift, expiration and consolidation can wait; EC2's maintenance, for example, cannot
    if entry.kind in KINDS_NEEDING_USER:
        return True
    has_ec2_deadline = policy.ec2_deadline is not None
    if not has_ec2_deadline:
        return False

    # EC2's deadline is going to override the following protections.
    if entry.kind in PDB_KINDS:
        # A database operator first gets its chance to switch over. A back-off shows that this has failed.
        return backoffs.find_last(cluster.snapshot, BackoffKind.SWITCHOVER, candidate.claim.name) is not None
    if entry.kind == BlockerKind.WORK:
        is_deadline_near = entry.until is not None and entry.until - now < BLOCKED_TOO_LONG
        return is_deadline_near or may_never_finish(candidate.pods_to_wait_for, now)
    return entry.kind == BlockerKind.PROTECTED_POD


def _runs_through_long_closure(cluster: ClusterState, candidate: Candidate, entry: BlockedNode) -> bool:
    """Return whether the blocker keeps the node of a closed pool running for long enough to be worth a warning."""
    now = cluster.snapshot.now
    opens_at = launches_resume_at(candidate.pool, now)  # None if the pool is open, or about to open
    is_closed_for_long = opens_at is not None and opens_at - now > LONG_WEEKEND
    # A blocker that names no PodDisruptionBudget is taken to last.
    return is_closed_for_long and not may_pdb_recover(cluster, entry.blocker)
