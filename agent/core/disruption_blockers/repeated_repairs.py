"""Counts the consecutive repairs that did not help, because the replacement node got the same problem.

Joinery repairs an unhealthy node by replacing it. If the cause is the image or a workload, each replacement becomes
unhealthy too, and that would go on forever. So repairs are counted for each NodePool and node condition, and
``node_rules.blocked_by_futile_repairs`` pauses them after ``MAX_FUTILE_REPAIRS``.

The count is stored as a back-off, which survives a restart of the daemon. In it, ``tries`` is the count, ``claim`` is
the NodeClaim that was repaired last, and ``failed_at`` is when that repair began.
"""

from collections.abc import Iterable
from datetime import timedelta
from typing import Final

from agent.core.disruption_blockers.candidates import Candidate
from agent.core.state import backoffs, node_health
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import Reason

MAX_FUTILE_REPAIRS: Final = 2
"""After this many consecutive repairs for one condition, the next replacement is not repaired for it."""
_REPLACEMENT_WINDOW: Final = timedelta(minutes=30)
"""A node that is launched within this time after a repair began counts as the replacement."""
_MAX_CLOCK_SKEW: Final = timedelta(minutes=1)
"""A repair is dated by the daemon's clock, but its replacement NodeClaim by the API server's."""


def repair_subject(cluster: ClusterState, candidate: Candidate) -> str:
    """Return the key under which the node's repair is counted, such as "default/Ready".

    It consists of the NodePool's name and the type of the unhealthy condition that is due first. The key is
    stored, so a change of its format resets all counts.
    """
    problems = node_health.unhealthy_conditions(candidate.node, cluster.snapshot.settings)
    condition_type = problems[0].condition.type if problems else ""
    return f"{candidate.pool.name}/{condition_type}"


def replaces_repaired_node(claim: NodeClaim, repair: Backoff) -> bool:
    """Return whether the NodeClaim seems to have been launched to replace the node of the recorded repair."""
    if claim.meta.created_at is None or claim.name == repair.claim:
        return False
    repair_began_at = repair.failed_at  # ``record_repairs`` writes the back-off at the start of the repair
    launch_delay = claim.meta.created_at - repair_began_at
    return -_MAX_CLOCK_SKEW <= launch_delay <= _REPLACEMENT_WINDOW


def record_repairs(cluster: ClusterState, repaired: Iterable[Candidate]) -> Backoffs:
    """Return the back-offs to store for the repairs of these nodes, which are about to begin.

    Call it in the cycle that starts the repairs. It sets ``Backoff.failed_at`` to now, and ``replaces_repaired_node``
    takes that for their start.
    """
    records = {}
    for candidate in repaired:
        subject = repair_subject(cluster, candidate)
        previous = backoffs.find_last(cluster.snapshot, BackoffKind.REPAIR, subject)
        if previous is not None and previous.claim == candidate.claim.name:
            continue  # another attempt to repair the same node does not count again
        if previous is not None and not replaces_repaired_node(candidate.claim, previous):
            previous = None  # an unrelated node starts the count anew
        reason = Reason(BackoffKind.REPAIR.code, f"node {candidate.node.name} was replaced")
        records[subject] = backoffs.after_failure(
            cluster, BackoffKind.REPAIR, previous, reason, pool=candidate.pool, claim=candidate.claim.name
        )
    return backoffs.by_stored_key(BackoffKind.REPAIR, records)
