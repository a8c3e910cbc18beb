"""Defines the result of one *step*: what to do for one NodeClaim in one cycle."""

from datetime import datetime, timedelta

import msgspec

from agent.core.lifecycle.cordoning.cordon_requests import UNCHANGED, CordonRequest
from agent.model.actions import Action, DeleteClaim, object_ref
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Notice
from agent.model.reasons import Reason, ReasonCode


class ReconcileResult(msgspec.Struct, frozen=True):
    """What to do for one NodeClaim in this cycle. An empty one means that there is nothing to do."""

    actions: tuple[Action, ...] = ()
    notices: tuple[Notice, ...] = ()
    joined: bool = False
    """Whether the step registers the node, which counts as a successful join for its NodePool."""
    next_at: datetime | None = None
    """When to decide again even if nothing changes, because a wait or a timeout ends then."""
    cordon_request: CordonRequest = UNCHANGED
    """Whether the node should be cordoned. Only the steps of a drain set this, in other modules."""


def delete_step(claim: NodeClaim, code: ReasonCode, message: str) -> ReconcileResult:
    """Return the step that deletes the NodeClaim, which also terminates its instance."""
    return ReconcileResult((DeleteClaim(reason=Reason(code, message), claim=object_ref(claim.meta)),))


def deadline_after(since: datetime | None, seconds: int) -> datetime | None:
    """Return the end of a timeout, or None if its start is unknown."""
    return since + timedelta(seconds=seconds) if since is not None else None
