"""Computes the annotations that record an interruption notice on a NodeClaim. ``interruptions`` writes them.

The same notice can arrive many times, so only the annotations that are missing or outdated are returned.
"""

from datetime import datetime

from agent.aws.interruptions import InterruptionNotice
from agent.core.disruption_blockers.override_deadlines import DRAIN_LEAD_TIME
from agent.core.state.disruption_times import maintenance_at, parse_time_annotation
from agent.model import names
from agent.model.kubernetes import NodeClaim
from agent.model.times import parse_time, rfc3339


def missing_annotations(claim: NodeClaim, notice: InterruptionNotice, now: datetime) -> dict[str, str | None]:
    """Return the annotations that the NodeClaim still needs for this notice; empty if it has them all.

    They record the time of the notice, the drain deadline, and the failed status check if there is one.
    An annotation whose value is None is to be removed. ``notice.ends`` is when EC2 takes the instance or begins its
    maintenance, or None if the notice gives no time.
    """
    if notice.kind == "rebalance":
        if names.REBALANCE in claim.meta.annotations:
            return {}
        return {names.REBALANCE: rfc3339(min(notice.at, now))}
    if notice.kind == "scheduled":
        return _maintenance_annotations(claim, notice, now)

    annotations: dict[str, str | None] = {}
    # For a NodeClaim that is already being deleted, a notice only matters if it sets a deadline.
    is_relevant = claim.meta.deleted_at is None or notice.ends is not None
    if claim.interruption is None and is_relevant:
        annotations[names.INTERRUPTION] = rfc3339(min(notice.at, now))

    deadline = parse_time(claim.meta.annotations.get(names.TERMINATION_TIMESTAMP, ""))
    if notice.ends is not None and (deadline is None or notice.ends < deadline):
        annotations[names.TERMINATION_TIMESTAMP] = rfc3339(notice.ends)

    if annotations and notice.failed_check:
        annotations[names.FAILED_STATUS_CHECK] = notice.failed_check
    return annotations


def _maintenance_annotations(claim: NodeClaim, notice: InterruptionNotice, now: datetime) -> dict[str, str | None]:
    """Return the annotations that update the start of the NodeClaim's maintenance; empty if it is up to date."""
    recorded_start = maintenance_at(claim)
    # Annotations store whole seconds. A start in the past counts as unknown.
    start = notice.ends.replace(microsecond=0) if notice.ends is not None and notice.ends > now else None

    # Only EC2's full list of events can postpone or cancel the maintenance. A message from the queue may be about a
    # second, later event, so it can only move the start earlier. Only notices from that list have ``is_over`` (no
    # event is left) or ``is_next`` (this is the earliest event).
    is_authoritative = notice.is_over or (notice.is_next and start is not None)
    if not is_authoritative:
        if start is None:
            # The maintenance may begin at any time, but the drain still gets its lead time.
            start = now + DRAIN_LEAD_TIME
        has_earlier_start = recorded_start is not None and now < recorded_start <= start
        return {} if has_earlier_start else {names.MAINTENANCE: rfc3339(start)}

    if start == recorded_start:
        return {}
    annotations = {names.MAINTENANCE: rfc3339(start) if start is not None else None}
    deadline = parse_time_annotation(claim.meta, names.TERMINATION_TIMESTAMP)
    if recorded_start is not None and deadline == recorded_start and claim.interruption is None:
        # A drain has copied the old start as its deadline. The next cycle sets a new one.
        annotations[names.TERMINATION_TIMESTAMP] = None
    return annotations
