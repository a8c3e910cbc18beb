"""Suspends the drain of a deleted NodeClaim, so that its node accepts pods again.

A drain can be stuck for days, as when its NodePool was deleted and its pods have no other node. Leaving the node
cordoned would keep new pods Pending for nothing. The NodeClaim's condition Drained=False records the suspension.
"""

from agent.core.lifecycle.nodeclaims import Step
from agent.core.lifecycle.openness import open_because
from agent.core.state.cluster import target
from agent.model.actions import SetCondition
from agent.model.kubernetes import Condition, NodeClaim
from agent.model.reasons import Reason


def is_resting(claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's drain is suspended."""
    drained = claim.condition("Drained")
    return drained is not None and drained.status == "False"


def resting_step(claim: NodeClaim, reason: Reason, code: str) -> Step:
    """Return the next step of suspending the drain: first set the condition, and in a later cycle uncordon the node.

    ``code`` becomes the condition's reason.
    """
    if is_resting(claim):
        return Step(wish=open_because(reason))
    # The condition must come first. Without it, the node still counts as cordoned, and pods that arrive would be
    # mistaken for pods whose template names the node (``eviction_order.is_pinned``).
    condition = Condition("Drained", "False", code, code)
    return Step(actions=(SetCondition(reason, target(claim.meta), condition),))
