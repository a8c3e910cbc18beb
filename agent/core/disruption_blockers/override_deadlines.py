"""Says when a node's removal can wait no longer, so that blockers such as a PodDisruptionBudget are overridden.

The deadline comes from terminationGracePeriod or from EC2. The disruption begins ``time_to_drain`` before it.

Example: a node with a terminationGracePeriod of 24 hours drifts on Monday at 09:00. Its deadline is Tuesday at 09:00,
so a PodDisruptionBudget blocks it until shortly before 08:00.
"""

from datetime import datetime, timedelta
from typing import Final

from agent.core.disruption_blockers.candidates import Candidate
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.disruption_policies import CLOSED, policy_of
from agent.model.reasons import ReasonCode

DRAIN_LEAD_TIME: Final = timedelta(hours=1)
"""The time that is reserved before a deadline for launching the replacement and draining the node."""


def blocker_override_deadline(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> datetime | None:
    """Return the deadline that overrides the rules with ``BlockingRule.ends_at_deadline``, or None if there is none.

    It comes from the NodeClaim's terminationGracePeriod or, without one, from EC2.
    """
    policy = policy_of(reason)
    now = cluster.snapshot.now
    grace_seconds = candidate.claim.termination_grace_seconds
    if grace_seconds is None or policy.is_consolidation:
        return policy.ec2_deadline(candidate.claim) if policy.ec2_deadline is not None else None

    grace_period = timedelta(seconds=grace_seconds)
    if reason == CLOSED:
        reopens_at = launches_resume_at(candidate.pool, now) or now
        if now + grace_period > reopens_at:
            return None  # the pool's closed hours end before the grace period would
    if policy.grace_period_start is None:
        return now  # the period counts from the drain's start, so these rules are overridden at once

    period_start = policy.grace_period_start(candidate.claim) or now
    # A pod that has to finish, and that started after the node became due, gets the whole period too.
    for pod in candidate.must_finish_pods:
        if pod.started_at is not None:
            period_start = max(period_start, pod.started_at)
    return min(now, period_start) + grace_period


def time_to_drain(candidate: Candidate) -> timedelta:
    """Return how long before a deadline the node's replacement and drain have to begin."""
    longest_shutdown_seconds = max((pod.termination_grace_seconds or 0 for pod in candidate.pods), default=0)
    return DRAIN_LEAD_TIME + timedelta(seconds=longest_shutdown_seconds)
