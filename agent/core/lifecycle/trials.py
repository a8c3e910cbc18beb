"""Handles the NodeClaims that `joinery try` creates. They are like other claims, but have a deadline.

The command normally deletes its claim itself. The deadline cleans up after a command that was killed.
"""

import msgspec

from agent.core.cluster import ClusterState, target
from agent.core.lifecycle import claims
from agent.model import names
from agent.model.actions import DeleteClaim
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import Reason
from agent.model.times import parse_time


def next_trial_step(cluster: ClusterState, claim: NodeClaim) -> claims.Step:
    """Return the next step of a claim that `joinery try` created.

    The claim takes the same steps as any other until its deadline, and is then deleted. An unreadable deadline counts
    as passed. Even if its node joins, the pool stays in protected mode.
    """
    deadline = parse_time(claim.meta.annotations[names.TRIAL])
    if deadline is None or cluster.snapshot.now >= deadline:
        reason = Reason("TrialEnded", f"`joinery try` has not given NodeClaim {claim.name} back in time")
        return claims.Step((DeleteClaim(reason=reason, claim=target(claim.meta)),))
    step = claims.next_step(cluster, claim)
    return msgspec.structs.replace(step, joined=False, next_at=min(deadline, step.next_at or deadline))
