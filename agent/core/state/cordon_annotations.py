"""Tells who cordoned a node and, if it was Joinery, why.

``spec.unschedulable`` does not say who set it, and Joinery must never lift the cordon of a user or of a tool such as
kured. So whenever Joinery wants a node cordoned, it writes the reason to the annotation joinery.sh/closed-for:

    drain                   Joinery cordoned the node to drain it.
    drain,without-cordon    Joinery is draining the node, but any cordon on it is somebody else's.

This module only reads the annotation. ``core/lifecycle/cordoning/cordons.py`` writes it.
"""

from datetime import datetime
from enum import StrEnum
from typing import Final, NamedTuple

from agent.model import names
from agent.model.kubernetes import Node, NodeClaim
from agent.model.times import parse_time

_WITHOUT_CORDON_SUFFIX: Final = ",without-cordon"


class CordonReason(StrEnum):
    """Why Joinery wants a node cordoned. ``cordon_requests`` says which one is recorded if several apply."""

    DRAIN = "drain"
    SWITCHOVER = "switchover"
    """The cordon asks an operator, such as CloudNativePG, to move its pods off the node."""
    ROLLBACK = "return"
    """A rescheduled pod cannot start on this node, and is being rolled back to its old one."""
    REPLACE = "replace"
    """`joinery replace` has chosen the node, and its drain has not begun or is paused."""
    BOOKING = "booking"
    """The node is reserved for the pods of a ProvisioningRequest."""
    START = "start"
    """The node is new, and is reserved until the pods that it was launched for can be bound to it."""


class CordonAnnotation(NamedTuple):
    """The parsed value of the annotation joinery.sh/closed-for."""

    reason: CordonReason
    is_joinerys_cordon: bool = True
    """Whether Joinery has set the cordon. If not, any cordon on the node is somebody else's."""

    @property
    def text(self) -> str:
        """The value as it is stored in the annotation."""
        suffix = "" if self.is_joinerys_cordon else _WITHOUT_CORDON_SUFFIX
        return self.reason + suffix


def _valid_annotations() -> dict[str, CordonAnnotation]:
    """Return every valid value of the annotation, by its stored text."""
    annotations = {}
    for reason in CordonReason:
        for is_joinerys_cordon in (True, False):
            annotation = CordonAnnotation(reason, is_joinerys_cordon)
            annotations[annotation.text] = annotation
    return annotations


_ANNOTATIONS_BY_TEXT: Final = _valid_annotations()


def read_cordon_annotation(node: Node, claim: NodeClaim | None) -> CordonAnnotation | None:
    """Return the node's cordon annotation, or None if it has none or its value is unknown.

    ``claim`` is the node's NodeClaim, or None if Joinery did not launch the node.
    """
    annotations = node.meta.annotations
    if names.CORDON_REASON not in annotations:
        return _infer_from_old_release(node, claim)
    annotation = _ANNOTATIONS_BY_TEXT.get(annotations[names.CORDON_REASON])
    # A user can take over the cordon of a new node by removing the annotation joinery.sh/starting.
    if annotation == CordonAnnotation(CordonReason.START) and names.STARTUP_CORDON not in annotations:
        return CordonAnnotation(CordonReason.START, is_joinerys_cordon=False)
    return annotation


def _infer_from_old_release(node: Node, claim: NodeClaim | None) -> CordonAnnotation | None:
    """Return the equivalent annotation for a node that Joinery 0.12 or older cordoned, or None for any other node.

    Those releases wrote a different label or annotation for each reason. If a node has several, the first check wins.
    """
    annotations = node.meta.annotations
    is_draining = claim is not None and claim.condition("Drained") is not None and node.is_disrupted
    if is_draining or is_excluded_by_drain(node):
        return CordonAnnotation(CordonReason.DRAIN, is_joinerys_cordon=node.unschedulable)
    if names.LEGACY_CORDONED_FOR_RETURN in annotations:
        return CordonAnnotation(CordonReason.ROLLBACK)
    if names.CORDONED_AT in annotations:
        is_being_removed = claim is None or claim.meta.deleted_at is not None
        return CordonAnnotation(CordonReason.DRAIN if is_being_removed else CordonReason.SWITCHOVER)
    # An old `joinery replace` on a user's laptop can still write this after the daemon was upgraded.
    if node.meta.labels.get(names.REPLACE_LABEL) == "":
        return CordonAnnotation(CordonReason.REPLACE)
    if names.STARTUP_CORDON in annotations:
        return CordonAnnotation(CordonReason.START)
    if claim is not None and names.BOOKED_FOR in claim.meta.annotations:
        return CordonAnnotation(CordonReason.BOOKING)
    return None


def cordon_reason_of(node: Node, claim: NodeClaim | None) -> CordonReason | None:
    """Return why Joinery wants the node cordoned, or None if it does not.

    The cordon itself may be somebody else's (``is_joinerys_cordon``), or a user may have lifted it since.
    """
    annotation = read_cordon_annotation(node, claim)
    return annotation.reason if annotation is not None else None


def cordon_time_for(node: Node, claim: NodeClaim | None, reason: CordonReason) -> datetime | None:
    """Return when Joinery cordoned the node for this reason, or None if it did not or recorded no valid time."""
    if cordon_reason_of(node, claim) is not reason:
        return None
    return parse_time(node.meta.annotations.get(names.CORDONED_AT, ""))


def is_cordoned_by_other(node: Node, claim: NodeClaim | None) -> bool:
    """Return whether the node has a cordon that Joinery did not set, and therefore never lifts."""
    if not node.unschedulable:
        return False
    annotation = read_cordon_annotation(node, claim)
    return annotation is None or not annotation.is_joinerys_cordon


def is_excluded_by_drain(node: Node) -> bool:
    """Return whether Joinery has taken the node out of load balancers to drain it.

    Joinery also excludes idle nodes, but gives their exclusion label the value "idle".
    """
    label_value = node.meta.labels.get(names.EXCLUDE_FROM_LOAD_BALANCERS)
    return names.EXCLUDED_AT in node.meta.annotations and label_value != names.EXCLUDED_AS_IDLE
