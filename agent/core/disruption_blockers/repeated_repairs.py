"""Counts the repairs in a row that did not help, because the replacement got the same problem."""

from collections.abc import Iterable
from datetime import timedelta
from typing import Final

from agent.core.disruption_blockers.candidates import Candidate
from agent.core.state import backoffs, node_health
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Backoff
from agent.model.reasons import Reason

REPAIRS_IN_VAIN: Final = 2
"""After so many repairs in a row for one problem, the next replacement is not repaired for it."""
REPLACED_WITHIN: Final = timedelta(minutes=30)
"""A node that is launched within this time after a repair began counts as its replacement."""
_CLOCKS_DIFFER: Final = timedelta(minutes=1)


def repair_subject(cluster: ClusterState, candidate: Candidate) -> str:
    """Return the subject under which the node's repair is counted: its pool and its first problem."""
    problems = node_health.problems(candidate.node, cluster.snapshot.settings)
    return f"{candidate.pool.name}/{problems[0].condition.type if problems else ''}"


def is_replacement(claim: NodeClaim, repair: Backoff) -> bool:
    """Return whether the claim was launched in place of the node that this back-off records as repaired."""
    created = claim.meta.created_at
    is_then = created is not None and -_CLOCKS_DIFFER <= created - repair.ended_at <= REPLACED_WITHIN
    return is_then and claim.name != repair.claim


def record_repairs(cluster: ClusterState, repaired: Iterable[Candidate]) -> Backoffs:
    """Return the back-offs that count the repairs of these nodes. An attempt that is repeated counts only once."""
    records = {}
    for candidate in repaired:
        subject = repair_subject(cluster, candidate)
        last = backoffs.last(cluster.snapshot, BackoffKind.REPAIR, subject)
        if last is None or last.claim != candidate.claim.name:
            before = last if last is not None and is_replacement(candidate.claim, last) else None
            reason = Reason(BackoffKind.REPAIR.code, f"node {candidate.node.name} was replaced")
            records[subject] = backoffs.after_failure(
                cluster, BackoffKind.REPAIR, before, reason, pool=candidate.pool, claim=candidate.claim.name
            )
    return backoffs.keyed(BackoffKind.REPAIR, records)
