"""Warns about a node whose removal is not urgent, but has been blocked for too long.

* *Long blocked:* it has been due for removal for ``BLOCKED_TOO_LONG`` (two days), or has waited that long for a Job.
* *Stalled:* it has drifted or expired, and only the user can unblock it. Reported after ``_STALLED_AFTER``.

``blocked`` are the plan's entries for one node. A *closed* pool runs no nodes at present (``joinery.sh/closed``).
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from agent.core.disruption.methods.emptiness import EmptinessMethod, is_empty_and_unneeded
from agent.core.disruption.methods.underutilization import UnderutilizationMethod
from agent.core.disruption.warnings.blocker_endings import needs_user_action
from agent.core.disruption.warnings.fixes import describe_with_fix, with_silencing_advice
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.disruption_blockers.switchovers import has_pdb_with_unready_pods
from agent.core.draining.delay_warnings import BLOCKED_TOO_LONG, blocked_node_warning
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.disruption_policies import POLICIES_BY_REASON
from agent.model.kubernetes import NodePool
from agent.model.plan import Notice
from agent.model.reasons import BlockedNode, Reason, ReasonCode
from agent.model.resources import Resources

_INTENDED_KINDS: Final = frozenset({BlockerKind.CONSOLIDATE_AFTER, BlockerKind.POOL_BUDGET})
"""The kinds of blockers that the user has configured on the pool on purpose."""
_STALLED_AFTER: Final = timedelta(minutes=45)
"""The manual promises a warning within the hour."""
_JUST_OPENED_FOR: Final = timedelta(minutes=30)
"""How long the pods of a pool that has opened may take to become ready."""
_WARN_WHILE_CLOSED_AFTER: Final = timedelta(days=1)
"""A node stalled for this long keeps its warning at night, so that it is not sent again each morning."""
_SMALL_JOBS_PER_NODE: Final = 4
"""A node's Jobs are small if it could hold their total requests more than this many times."""


class _Due(NamedTuple):
    """Why a node should be removed, and since when."""

    reason: ReasonCode
    since: datetime


def long_blocked_warning(cluster: ClusterState, candidate: Candidate, blocked: Sequence[BlockedNode]) -> Notice | None:
    """Return a warning if the node should have been removed long ago, and is not blocked on purpose; else None."""
    oldest_job_start = min((pod.started_at for pod in candidate.pods_to_wait_for if pod.started_at), default=None)
    due = _due_by_drift_or_expiry(cluster, candidate) or _due_by_consolidation(candidate, oldest_job_start)
    if due is None:
        return None
    now = cluster.snapshot.now
    is_long_due = now - due.since >= BLOCKED_TOO_LONG
    has_long_running_job = oldest_job_start is not None and now - oldest_job_start >= BLOCKED_TOO_LONG
    if not (is_long_due or has_long_running_job):
        return None

    causes = _own_blockers_or_plan_entry(cluster, candidate, due.reason, blocked)
    causes = _without_closed_pool_shortages(cluster, candidate, causes)
    # With an intended blocker, the node would stay even if the user removed all others.
    if not causes or any(cause.kind in _INTENDED_KINDS for cause in causes):
        return None
    description = describe_with_fix(cluster, candidate, causes[0])
    return with_silencing_advice(
        blocked_node_warning(cluster, candidate.claim, candidate.node, due, description), due.reason
    )


def stalled_warning(cluster: ClusterState, candidate: Candidate, blocked: Sequence[BlockedNode]) -> Notice | None:
    """Return a warning if the node drifted or expired a while ago, and only the user can unblock it; else None."""
    due = _due_by_drift_or_expiry(cluster, candidate)
    if due is None or cluster.snapshot.now < _stalled_at(candidate, due):
        return None

    causes = _causes_needing_user(cluster, candidate, due.reason, blocked)
    causes = _without_closed_pool_shortages(cluster, candidate, causes)
    if not causes:
        return None

    node = candidate.node
    state = f"has been {due.reason} since {due.since.astimezone(UTC):%Y-%m-%d %H:%M} UTC"
    cause = describe_with_fix(cluster, candidate, causes[0])
    message = f"node {node.name} {state}, but cannot be replaced, because {cause}"
    return with_silencing_advice(Notice("Node", node.name, Reason("NodeKept", message), uid=node.meta.uid), due.reason)


def _own_blockers_or_plan_entry(
    cluster: ClusterState, candidate: Candidate, reason: ReasonCode, blocked: Sequence[BlockedNode]
) -> list[BlockedNode]:
    """Return the node's own blockers. Without any, return the plan's first entry, such as a used-up budget."""
    blockers = find_blockers(cluster, candidate, reason)
    own = [blocker.as_blocked_node(candidate.node.name, reason) for blocker in blockers]
    return own or [entry for entry in blocked if entry.reason == reason][:1]


def _causes_needing_user(
    cluster: ClusterState, candidate: Candidate, reason: ReasonCode, blocked: Sequence[BlockedNode]
) -> list[BlockedNode]:
    """Return the node's own blockers that only a user can end, and then its pods' lasting lack of another node."""
    causes: list[BlockedNode] = []
    for blocker in find_blockers(cluster, candidate, reason):
        if needs_user_action(cluster, candidate, blocker):
            causes.append(blocker.as_blocked_node(candidate.node.name, reason))
    for entry in blocked:  # only the plan knows of a pod that fits nowhere else
        if entry.reason == reason and entry.kind == BlockerKind.NO_TARGET_NODE and entry.until is None:
            causes.append(entry)
    return causes


def _stalled_at(candidate: Candidate, due: _Due) -> datetime:
    """Return when a drifted or expired node counts as stalled."""
    # A closed pool launches no replacement, so the time counts from its opening.
    return (launches_resume_at(candidate.pool, due.since) or due.since) + _STALLED_AFTER


def _due_by_drift_or_expiry(cluster: ClusterState, candidate: Candidate) -> _Due | None:
    """Return the earlier of the node's drift and its expiry, or None if neither has happened."""
    past: list[_Due] = []
    for reason, policy in POLICIES_BY_REASON.items():  # only Drifted and Expired have a `grace_period_start`
        since = policy.grace_period_start(candidate.claim) if policy.grace_period_start is not None else None
        if since is not None and since <= cluster.snapshot.now:
            past.append(_Due(reason, since))
    return min(past, key=lambda due: due.since, default=None)


def _due_by_consolidation(candidate: Candidate, oldest_job_start: datetime | None) -> _Due | None:
    """Return since when the node has been empty, or has run only small Jobs. None if it has not."""
    if candidate.idle_since is None:
        return None
    if is_empty_and_unneeded(candidate):
        return _Due(EmptinessMethod.reason, candidate.idle_since)
    is_static_pool = candidate.pool.replicas is not None
    if oldest_job_start is not None and not is_static_pool and _runs_only_small_jobs(candidate):
        return _Due(UnderutilizationMethod.reason, max(oldest_job_start, candidate.idle_since))
    return None


def _runs_only_small_jobs(candidate: Candidate) -> bool:
    """Return whether the node has only pods that must finish, and they are small."""
    holds_spare_capacity = bool(candidate.headroom)  # the plan reserves room here for pods that may come
    if len(candidate.pods_to_wait_for) != len(candidate.pods) or holds_spare_capacity:
        return False
    allocatable = candidate.node.allocatable
    requests = Resources.total(pod.requests for pod in candidate.pods_to_wait_for)
    return all(_SMALL_JOBS_PER_NODE * amount < allocatable.amount(name) for name, amount in requests.items() if amount)


def _without_closed_pool_shortages(
    cluster: ClusterState, candidate: Candidate, causes: list[BlockedNode]
) -> list[BlockedNode]:
    """Drop the lack of nodes or replicas that is normal while the node's pool is closed, or has just opened."""
    if not causes:
        return causes
    now = cluster.snapshot.now
    is_or_was_closed = _is_closed(candidate.pool, now) or _is_closed(candidate.pool, now - _JUST_OPENED_FOR)
    if not is_or_was_closed or _stalled_long_ago_while_open(cluster, candidate):
        return causes
    return [cause for cause in causes if not _is_lack_of_nodes_or_replicas(cluster, candidate, cause)]


def _stalled_long_ago_while_open(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether the node stalled over a day ago, during open hours. Closed hours then do not explain its blockers.

    For example, a node that stalls on Monday at noon loses its warning on Monday night, but keeps it on Tuesday night.
    """
    due = _due_by_drift_or_expiry(cluster, candidate)
    if due is None:
        return False
    stalled_at = _stalled_at(candidate, due)
    return cluster.snapshot.now - stalled_at > _WARN_WHILE_CLOSED_AFTER and not _is_closed(candidate.pool, stalled_at)


def _is_closed(pool: NodePool, at: datetime) -> bool:
    return launches_resume_at(pool, at) is not None


def _is_lack_of_nodes_or_replicas(cluster: ClusterState, candidate: Candidate, cause: BlockedNode) -> bool:
    """Return whether the cause is that too few nodes or replicas run. A PDB counts if it has unready pods."""
    if cause.kind == BlockerKind.PDB:
        return has_pdb_with_unready_pods(cluster, candidate)
    return cause.kind in {BlockerKind.NO_TARGET_NODE, BlockerKind.NO_REPLACEMENT, BlockerKind.REPLICAS}
