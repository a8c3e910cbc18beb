"""Defines how a rule requests a cordon, and picks the request that wins.

Several rules cordon nodes: a drain, a database switchover, `joinery replace` and others. If each one wrote to the Node
itself, it could lift another rule's cordon, or forget to lift its own. So in each cycle, a rule only makes a *request*
for the nodes that it cares about, and ``cordons`` writes the winner. A rule is identified by its *purpose*, a
``CordonReason``, which the write records on the Node.

* No rule needs code to undo its cordon: a node that no rule wants cordoned is uncordoned.
* If a rule did not run in this cycle, the nodes that it has cordoned are left as they are.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from agent.core.state.cordon_annotations import (
    CordonReason,
    cordon_reason_of,
    is_cordoned_by_other,
)
from agent.model import names
from agent.model.actions import ObjectRef
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import Reason

_PRECEDENCE: Final = (
    CordonReason.DRAIN,
    CordonReason.SWITCHOVER,
    CordonReason.ROLLBACK,
    CordonReason.REPLACE,
    CordonReason.BOOKING,
    CordonReason.START,
)
"""If several rules want a node cordoned, the first of these wins."""
_PURPOSE_DESCRIPTIONS: Final = {
    CordonReason.DRAIN: "a drain",
    CordonReason.SWITCHOVER: "an operator to move its pods off the node",
    CordonReason.ROLLBACK: "moving a pod that could not start there back to its old node",
    CordonReason.REPLACE: "the node's replacement",
    CordonReason.BOOKING: "reserving the node for a ProvisioningRequest",
    CordonReason.START: "reserving the new node for the pods that it was launched for",
}
assert set(_PRECEDENCE) == set(_PURPOSE_DESCRIPTIONS) == set(CordonReason)


class CordonState(IntEnum):
    """The state that a rule can request for a node. If one rule makes several requests, the highest value wins."""

    UNCORDONED = 0
    """The rule does not need the node cordoned."""
    UNCHANGED = 1
    """The rule cannot tell in this cycle, so nothing is written."""
    CORDONED = 2
    """The node takes no new pods, because of ``spec.unschedulable``, a taint or both."""
    EXCLUDED = 3
    """As CORDONED, and the node is also excluded from load balancers."""


class CordonRequest(NamedTuple):
    """One rule's request for one node. With CORDONED and EXCLUDED, two flags say how pods are kept off.

    wants_cordon  wants_taint  used by
    True          False        most rules
    True          True         the drain of a deleted NodeClaim
    False         True         such a drain, while the node has to be uncordoned for Longhorn
    """

    state: CordonState
    reason: Reason = Reason("Opened", "")
    """Reported with the write."""
    wants_cordon: bool = True
    """Whether CORDONED and EXCLUDED set ``spec.unschedulable``."""
    wants_taint: bool = False
    """Whether they set the disruption taint. This has an effect only once the NodeClaim is being deleted."""
    evictions: tuple[ObjectRef, ...] = ()
    """Pods whose eviction is requested once after the write. Their PodDisruptionBudgets are expected to reject it."""


UNCHANGED: Final = CordonRequest(CordonState.UNCHANGED)

type CordonRequests = Mapping[CordonReason, Mapping[str, CordonRequest]]
"""The requests of each rule, by node name. A rule that did not run in this cycle has no entry at all.

That differs from an empty entry, which uncordons all nodes that the rule has cordoned.
"""


class WinningRequest(NamedTuple):
    purpose: CordonReason
    request: CordonRequest


def request_uncordon(reason: Reason) -> CordonRequest:
    """Return the request of a rule that no longer needs the node cordoned."""
    return CordonRequest(CordonState.UNCORDONED, reason)


def winning_request(node: Node, claim: NodeClaim | None, requests: CordonRequests) -> WinningRequest | None:
    """Return the first request to cordon the node or to leave it unchanged, or None if there is none."""
    for purpose in _PRECEDENCE:
        if purpose in requests:
            request = requests[purpose].get(node.name)
        else:
            request = _request_of_skipped_rule(node, claim, purpose)
        if request is not None and request.state is not CordonState.UNCORDONED:
            return WinningRequest(purpose, request)
    return None


def uncordon_request_for(node: Node, claim: NodeClaim | None, requests: CordonRequests) -> CordonRequest | None:
    """Return the request to uncordon a node that has no ``winning_request``, or None if it is too early for that."""
    if _is_too_early_to_uncordon(node, claim):
        return None
    # A rule's own request has a more specific message.
    for purpose in reversed(_PRECEDENCE):
        request = requests.get(purpose, {}).get(node.name)
        if request is not None:
            return request
    message = f"Joinery uncordons node {node.name}, because it no longer needs to keep pods off it"
    if (ended := cordon_reason_of(node, claim)) is not None:
        message += f"; the cordon was for {_PURPOSE_DESCRIPTIONS[ended]}"
    return request_uncordon(Reason("Opened", message))


def _request_of_skipped_rule(node: Node, claim: NodeClaim | None, purpose: CordonReason) -> CordonRequest | None:
    """Return the request that stands in for a rule that did not run: it keeps a cordon that it already has."""
    keeps_cordon = cordon_reason_of(node, claim) is purpose and not _is_purpose_over(node, claim, purpose)
    return UNCHANGED if keeps_cordon else None


def _is_purpose_over(node: Node, claim: NodeClaim | None, purpose: CordonReason) -> bool:
    """Return whether the Node or its NodeClaim shows that the cordon's purpose is over.

    These three purposes are ended by an action and not by a request, so their cordons would otherwise stay forever.
    """
    match purpose:
        case CordonReason.START:
            return names.STARTUP_CORDON not in node.meta.annotations
        case CordonReason.BOOKING:
            return claim is None or names.BOOKED_FOR not in claim.meta.annotations
        case CordonReason.REPLACE:
            # `joinery replace` first cordons a node, and later labels it to start the drain, which has its own request.
            # In the other two cases, the command's cordon has been lifted.
            return (
                names.REPLACE_LABEL in node.meta.labels or not node.unschedulable or is_cordoned_by_other(node, claim)
            )
        case _:
            return False


def _is_too_early_to_uncordon(node: Node, claim: NodeClaim | None) -> bool:
    """Return whether the node is still starting, is waiting for its drain to begin, or lacks its NodeClaim."""
    if claim is None:
        # The finalizer shows that it should have one. A lost NodeClaim is rebuilt, and the watch may just be late.
        return names.TERMINATION_FINALIZER in node.meta.finalizers
    is_awaiting_drain = claim.is_being_removed and claim.meta.deleted_at is None
    return names.STARTUP_CORDON in node.meta.annotations or is_awaiting_drain
