"""Defines ``DisruptionBlocker``, which says what blocks the disruption of a node, and until when.

It also has the wording that the messages of several blockers share: ``ALSO_BLOCKED_BY`` and ``format_time``.

A *node pod* is one that an operator or a storage driver runs for its node, such as Longhorn's instance manager.
"""

from datetime import datetime
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.model.reasons import BlockedNode, ReasonCode

ALSO_BLOCKED_BY: Final = "something else also blocks removal"


class BlockerKind(StrEnum):
    """The kind of a blocker. Code must decide by this, and never by the blocker's message.

    Plans carry the values as strings (``BlockedNode.kind``). Add a new kind to the sets below if they apply to it.
    """

    ANNOTATION = "Annotation"
    """The Node or its NodeClaim has an annotation such as do-not-disrupt."""
    LOST_TAG = "LostTag"
    """The instance lacks a tag that proves it to be Joinery's."""
    DATA = "Data"
    NODE_POD_PDB = "NodePodDisruptionBudget"
    """The PDB of a node pod, or a last Longhorn replica that Longhorn can still copy elsewhere."""
    NO_CONTROLLER = "NoController"
    BACKOFF = "BackOff"
    PROTECTED_POD = "ProtectedPod"
    """A pod has an annotation such as do-not-disrupt."""
    PDB = "PodDisruptionBudget"
    GANG = "Gang"
    """The node belongs to a gang, which is a group of pods that must start together."""
    CONSOLIDATE_AFTER = "ConsolidateAfter"
    RECENT_MOVE = "RecentMove"
    CORDON = "Cordon"
    WORK = "Work"
    """A pod has to run to completion first."""
    TERMINATING_POD = "EndingPod"
    ONLY_REPLICA = "OnlyReplica"
    """An eviction would stop the only replica of a Service or a StatefulSet."""
    REPLICAS = "Replicas"
    """A workload cannot spare a pod at the moment."""
    TIED_REPLICAS = "TiedReplicas"
    """A workload's pods could only be evicted all at once."""
    OVERLAP = "Overlap"
    """An eviction would let two pods write to one volume."""
    POOL_BUDGET = "DisruptionBudget"
    EMPTY_FIRST = "EmptyNodesFirst"
    """Consolidation waits until an empty node has been removed."""
    TOO_MANY_UNHEALTHY = "TooManyUnhealthy"
    NO_REPLACEMENT = "NoReplacement"
    """No replacement node can be launched."""
    NO_TARGET_NODE = "NoPlace"
    """A pod has no suitable node to go to."""
    NO_SAVING = "NoSaving"


POOL_LEVEL_KINDS: Final = frozenset(
    {
        BlockerKind.CONSOLIDATE_AFTER,
        BlockerKind.POOL_BUDGET,
        BlockerKind.EMPTY_FIRST,
        BlockerKind.TOO_MANY_UNHEALTHY,
        BlockerKind.NO_REPLACEMENT,
    }
)
"""The kinds that come from the NodePool's settings or its other nodes, and not from the node itself."""
START_DELAYING_KINDS: Final = frozenset(
    {
        BlockerKind.CONSOLIDATE_AFTER,
        BlockerKind.RECENT_MOVE,
        BlockerKind.CORDON,
        BlockerKind.BACKOFF,
        BlockerKind.TERMINATING_POD,
        BlockerKind.REPLICAS,
    }
)
"""The kinds that only delay the start of a disruption, and do not cancel one that has begun."""
PDB_KINDS: Final = frozenset({BlockerKind.PDB, BlockerKind.NODE_POD_PDB})
"""The kinds that come from a PodDisruptionBudget (PDB), whose end nobody can foresee."""


class DisruptionBlocker(msgspec.Struct, frozen=True):
    """Something that blocks the disruption of a node."""

    source: str
    """The object that is responsible, such as "Pod shop/web-0"."""
    message: str
    """The explanation for the user, in which "it" is the node."""
    kind: BlockerKind
    until: datetime | None = None
    """When it expires, or is worth checking again. None if that is not known."""
    cause: DowntimeCause | None = None
    """The property of a pod that causes it. None if it comes from the node, the NodePool or a passing state."""

    @property
    def is_temporary(self) -> bool:
        """Whether it is sure to end at ``until``. A PDB is only checked again at that time."""
        return self.until is not None and self.kind not in PDB_KINDS

    def as_blocked_node(self, node: str, reason: ReasonCode) -> BlockedNode:
        """Return this blocker as an entry for the plan's list of blocked nodes."""
        return BlockedNode(node, reason, self.source, self.message, self.until, self.kind)


class BlockingObject(NamedTuple):
    """The parts of ``DisruptionBlocker.source`` or ``BlockedNode.blocker``, such as "Pod" and "shop/web-0"."""

    kind: str
    key: str

    @classmethod
    def parse(cls, source: str) -> BlockingObject:
        """Split a source, which is written as "Kind namespace/name" or "Kind name"."""
        kind, _, key = source.partition(" ")
        return cls(kind, key)


def format_time(time: datetime, now: datetime) -> str:
    """Format a time in UTC, with the date unless it is today."""
    day = f"{time:%Y-%m-%d} " if time.date() != now.date() else ""
    return f"{day}{time:%H:%M:%S} UTC"
