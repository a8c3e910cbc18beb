"""Records of what earlier cycles saw of launches, nodes and pods. ``InProcessState`` carries them between cycles.

They are saved as JSON with each snapshot, and read by later releases. So a renamed field keeps its key with
``msgspec.field(name=...)``, and a new one needs a default. A NamedTuple is stored by position.
"""

from datetime import datetime
from typing import NamedTuple

import msgspec

from agent.model.resources import Resources


class LastLaunchError(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The error with which EC2 rejected the latest launch attempt of a NodeClaim."""

    attempt: int
    """The number of that attempt."""
    code: str
    message: str
    capacity: bool
    """Whether EC2 lacked capacity for every override of the request. The next attempt leaves those overrides out."""
    at: datetime
    retry_at: datetime | None = None
    """The earliest time to try again. Set for errors that are neither about capacity nor final (denied, invalid)."""


class OrphanSightings(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """When and how often an *orphan* was seen: an instance that Joinery launched, but that has no NodeClaim.

    It is terminated only after a grace period and several *listings*, which are polls of EC2's instances.
    """

    first_seen: datetime
    listing_count: int = msgspec.field(default=1, name="looks")
    """The number of listings in which it has appeared."""
    last_seen: datetime | None = None
    """``Snapshot.instances_listed_at`` of the last listing that was counted."""


class UnboundPlacement(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A pending pod for which Joinery has found a node, and that kube-scheduler has not bound yet."""

    since: datetime | None = None
    """Since when that node has accepted pods, or None if it does not yet."""
    scheduler_message: str = msgspec.field(default="", name="said")
    """kube-scheduler's message on the pod at that time. Only a different message shows that it has tried again."""


class EvictedRequests(NamedTuple):
    """What the pods that a drain has evicted from one controller requested, to compare with their replacements."""

    seen_at: datetime
    """When the controller last had a pod on a draining node."""
    requests: Resources
    """The largest among those pods."""


class AllocatableReport(NamedTuple):
    """The allocatable resources that one node has reported, capped at Joinery's estimate for its instance type."""

    seen_at: datetime
    """When the node was last seen."""
    allocatable: Resources


class WasteSample(NamedTuple):
    """An amount in nano-dollars per hour, which applies until the next sample."""

    since: datetime
    per_hour: int


class BlockedSavings(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What a NodePool could save if nothing blocked the consolidation of its nodes, tracked over days.

    The user is warned only when the amount has been large for long.
    """

    measured_at: datetime
    """When this record was last updated."""
    since: datetime
    """When the period that is being averaged began."""
    long_average: int = msgspec.field(name="per_hour")
    """The hourly average over the last days, in nano-dollars (10^-9 USD)."""
    large_at: datetime
    """When the amount was last large, or when this record was created if it never was."""
    nodes: tuple[str, ...] = ()
    """The nodes that caused it then, the most wasteful first. Empty if the amount has never been large."""
    is_reported: bool = msgspec.field(default=False, name="is_told")
    """Whether the amount has been large for long enough to warn the user."""
    is_from_jobs: bool = False
    """Whether Jobs use these nodes from time to time."""
    last_day: tuple[WasteSample, ...] = ()
    """Each value that the amount has had during the last day."""
