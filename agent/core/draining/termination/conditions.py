"""Reports the progress of a termination in the NodeClaim's conditions, without writing one that is up to date."""

from collections.abc import Sequence
from datetime import datetime

from agent.core.state.node_disruptions import termination_deadline_of
from agent.model.actions import (
    Action,
    SetCondition,
    object_ref,
)
from agent.model.kubernetes import Condition, NodeClaim, Status, VolumeAttachment
from agent.model.reasons import Reason


def set_condition(claim: NodeClaim, condition_type: str, status: Status, reason: str = "") -> tuple[Action, ...]:
    """Return the action that sets a condition on the NodeClaim, or an empty tuple if it is already set.

    ``reason`` defaults to the condition's type. Use Karpenter's reasons, because dashboards rely on them.
    """
    reason_code = reason or condition_type
    current = claim.condition(condition_type)
    if current is not None and current.status == status and current.reason == reason_code:
        return ()
    condition = Condition(condition_type, status, reason_code, reason)
    return (SetCondition(deletion_reason(claim), object_ref(claim.meta), condition),)


def set_volumes_detached(
    claim: NodeClaim, attachments: Sequence[VolumeAttachment], now: datetime
) -> tuple[Action, ...]:
    """Return the action that updates the condition VolumesDetached, or an empty tuple if it is up to date."""
    if not attachments:
        return set_condition(claim, "VolumesDetached", "True")
    deadline = termination_deadline_of(claim)
    if deadline is not None and now >= deadline:
        return set_condition(claim, "VolumesDetached", "False", "TerminationGracePeriodElapsed")
    return set_condition(claim, "VolumesDetached", "Unknown", "AwaitingVolumeDetachment")


def deletion_reason(claim: NodeClaim) -> Reason:
    return Reason("ClaimDeleted", f"NodeClaim {claim.name} is being deleted")
