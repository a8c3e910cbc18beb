"""Suspends the drain of a deleted NodeClaim, so that its node accepts pods again.

A drain can be stuck for days, as when its NodePool was deleted and its pods have no other node. Leaving the node
cordoned would keep new pods Pending for nothing. The NodeClaim's condition Drained records the state:

* Missing: the drain has not begun.
* Unknown, and later True: the drain runs, or is complete. ``termination`` sets these.
* False: the drain is suspended. It resumes when no caller suspends it any more, and ``termination`` sets Unknown.
"""

from agent.core.lifecycle.cordoning.cordon_requests import request_uncordon
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.model.actions import SetCondition, object_ref
from agent.model.kubernetes import Condition, NodeClaim
from agent.model.reasons import Reason


def is_drain_suspended(claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's drain is suspended."""
    drained = claim.condition("Drained")
    return drained is not None and drained.status == "False"


def suspend_drain_step(claim: NodeClaim, reason: Reason, condition_reason: str) -> ReconcileResult:
    """Return the next step of suspending the drain: first set the condition, and in a later cycle uncordon the node."""
    if is_drain_suspended(claim):
        return ReconcileResult(cordon_request=request_uncordon(reason))
    # The condition must come first. Without it, the node still counts as cordoned, and pods that arrive would be
    # mistaken for pods whose template names the node (``returning_pods.arrived_despite_cordon``).
    condition = Condition("Drained", "False", condition_reason, condition_reason)
    return ReconcileResult(actions=(SetCondition(reason, object_ref(claim.meta), condition),))
