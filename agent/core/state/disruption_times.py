"""Reads from a NodeClaim the times that matter for its node's removal: when that is due, when it began, and its limits.

These times are spread over conditions, annotations and the NodeClaim's spec. Each function here reads one of them.
``node_disruptions`` decides which ones apply to a drain, and combines them into its deadline.
"""

from datetime import UTC, datetime, timedelta
from typing import Final

from agent.core.state import node_health
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, Node, NodeClaim

STILL_BLOCKED_BY_DATA: Final = "data"
"""The value of the annotation ``names.BLOCKED_BY_DATA_UNTIL`` until the time at which the block ended is known."""


def expires_at(claim: NodeClaim) -> datetime | None:
    """Return when the node reaches its ``expireAfter``, or None if it never expires."""
    if claim.meta.created_at is None or claim.expire_after_seconds is None:
        return None
    return claim.meta.created_at + timedelta(seconds=claim.expire_after_seconds)


def drift_time_of(claim: NodeClaim) -> datetime | None:
    return claim.changed_at("Drifted") if claim.is_true("Drifted") else None


def maintenance_at(claim: NodeClaim) -> datetime | None:
    """Return the start of the maintenance that EC2 last announced for the instance, or None. It may be in the past."""
    return parse_time_annotation(claim.meta, names.MAINTENANCE)


def drain_began_at(claim: NodeClaim) -> datetime | None:
    """Return when the node's drain began, or None if its NodeClaim is not deleted.

    That is the time of the deletion. But if data blocked the drain at first, it is the time at which that ended.
    ``names.BLOCKED_BY_DATA_UNTIL`` is missing if data never did, is ``STILL_BLOCKED_BY_DATA`` while it does, and then
    holds that time.
    """
    if claim.meta.deleted_at is None:
        return None
    if is_annotated_blocked_by_data(claim):
        return claim.meta.deleted_at
    unblocked_at = parse_time_annotation(claim.meta, names.BLOCKED_BY_DATA_UNTIL)
    return unblocked_at or claim.meta.deleted_at


def is_annotated_blocked_by_data(claim: NodeClaim) -> bool:
    """Return whether an earlier cycle has recorded that data blocks the drain, and none has recorded the end of it."""
    return claim.meta.annotations.get(names.BLOCKED_BY_DATA_UNTIL) == STILL_BLOCKED_BY_DATA


def grace_period_end_of(claim: NodeClaim) -> datetime | None:
    """Return the start of the drain plus terminationGracePeriod, which a repair caps. None if either is missing."""
    grace_seconds = claim.termination_grace_seconds
    if node_health.is_under_repair(claim):
        limit_seconds = node_health.DEFAULT_REPAIR_POLICY.drain_timeout // timedelta(seconds=1)
        grace_seconds = limit_seconds if grace_seconds is None else min(grace_seconds, limit_seconds)
    began_at = drain_began_at(claim)
    if began_at is None or grace_seconds is None:
        return None
    return began_at + timedelta(seconds=grace_seconds)


def ec2_deadline_of(claim: NodeClaim, now: datetime) -> datetime | None:
    """Return when EC2 takes the instance down, for maintenance or an interruption, or None if it has not said so."""
    maintenance = maintenance_at(claim)
    if maintenance is not None and maintenance < (claim.meta.deleted_at or now):
        maintenance = None  # it began before the drain did, so it is over
    if claim.interruption is None:
        return maintenance
    # On an interrupted NodeClaim, this annotation is the end of EC2's notice.
    return earliest(maintenance, parse_time_annotation(claim.meta, names.TERMINATION_TIMESTAMP))


def repair_deadline_of(snapshot: Snapshot, claim: NodeClaim, node: Node | None) -> datetime | None:
    """Return the deadline for the drain of a node that is due for repair, whatever the drain's reason, else None."""
    began_at = drain_began_at(claim)
    if node is None or began_at is None or node_health.has_do_not_repair(claim, node):
        return None
    problems = node_health.conditions_due_for_repair(node, snapshot.settings, snapshot.now)
    deadlines = [max(problem.due_at, began_at) + problem.policy.drain_timeout for problem in problems]
    return min(deadlines, default=None)


def earliest(*times: datetime | None) -> datetime | None:
    return min((time for time in times if time is not None), default=None)


def parse_time_annotation(meta: Meta, annotation: str) -> datetime | None:
    """Return the time in an annotation, or None if that is missing or invalid. A time without a zone is in UTC."""
    try:
        time = datetime.fromisoformat(meta.annotations.get(annotation, ""))
    except ValueError:
        return None
    return time if time.tzinfo is not None else time.replace(tzinfo=UTC)
