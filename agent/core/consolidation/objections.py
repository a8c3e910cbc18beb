"""Describes the two ways in which the consolidation of a set of nodes can fail."""

from collections.abc import Sequence
from enum import Enum, auto

import msgspec

from agent.core.consolidation.savings import Replacement
from agent.core.disruption_blockers.candidates import Candidate


class ObjectionCause(Enum):
    NO_REPLACEMENT = auto()
    """The pods cannot be moved, or there are no cheaper nodes for them."""
    CPU_CREDITS = auto()
    """There is a replacement, but the CPU credits of burstable (T) instances would use up its saving."""
    VALIDATION = auto()
    """There is a replacement, but ``validation`` would reject it."""


class Objection(msgspec.Struct, frozen=True):
    """Why there is no usable replacement for a set of nodes."""

    cause: ObjectionCause
    message: str
    """The reason, for users."""
    retry_objection: Objection | None = None
    """For the cause ``VALIDATION``: why the retry on new nodes found no replacement, if that is what happened."""

    @property
    def is_rejection(self) -> bool:
        """Whether the scheduler did find a replacement, which a later check has turned down."""
        return self.cause in {ObjectionCause.CPU_CREDITS, ObjectionCause.VALIDATION}


class NotWorthwhile(msgspec.Struct, frozen=True):
    """A cheaper replacement that ``SavingsPolicy`` turns down. It serves only for comparison with other attempts."""

    to_remove: Sequence[Candidate]
    replacement: Replacement
    message: str
    """The reason, for users."""
