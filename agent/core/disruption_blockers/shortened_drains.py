"""Shortens the drain of a node that has spent most of its terminationGracePeriod waiting for its pods.

Example: with a period of 24 hours, a PodDisruptionBudget blocks a drifted node for 23 of them. Its drain must then end
24 hours after the drift, and does not get another 24.
"""

from datetime import datetime, timedelta

from agent.core.disruption_blockers.blocking_rules import rules_for
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.override_deadlines import blocker_override_deadline, time_to_drain
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model.reasons import ReasonCode


def drain_deadline(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> datetime | None:
    """Return when the node's drain must end, or None if the drain gets the whole terminationGracePeriod."""
    grace_seconds = candidate.claim.termination_grace_seconds
    is_period_running = policy_of(reason).grace_period_start is not None  # otherwise it starts with the drain
    deadline = blocker_override_deadline(cluster, candidate, reason)
    if grace_seconds is None or deadline is None or not is_period_running:
        return None

    drain_time = time_to_drain(candidate)
    if timedelta(seconds=grace_seconds) <= drain_time:
        return None  # so short a period left no time for waiting
    is_overriding_blocker = any(rule.ends_at_deadline and rule.find(cluster, candidate) for rule in rules_for(reason))
    if not is_overriding_blocker:
        return None
    # If the disruption begins late, the drain still gets at least half of its usual time.
    return max(deadline, cluster.snapshot.now + drain_time / 2)
