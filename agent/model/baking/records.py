"""The progress of baking for an EC2NodeClass, which is stored in its annotation ``names.BAKES`` to survive a restart.

A *bake* is one attempt to build a *baked image*: an AMI from which nodes start sooner than from the *base image*, the
AMI that the class selects. A *builder* instance prepares it, and a *test node* boots it before any real node does.

Other releases read the annotation. Its keys are the fields' names in camelCase, or those given as ``name=``. A new
field needs a default, because one record that cannot be decoded discards the records of all architectures.
"""

from collections.abc import Iterable
from datetime import datetime
from enum import Enum, auto
from statistics import median_low
from typing import Final

import msgspec

from agent.model import names

BASE_IMAGE: Final = "plain"
"""The value of ``NodeStartTime.image`` for a node that booted the base image."""


class BakeState(Enum):
    """How far a bake has got."""

    RUNNING = auto()
    PRODUCED = auto()
    """It has given an image, which may still be untested."""
    FAILED = auto()
    """It has given no image."""
    REJECTED = auto()
    """It has given an image, but nodes failed to start from that, or started no sooner."""


class NodeStartTime(msgspec.Struct, frozen=True, gc=False, order=True, array_like=True):
    """How long one node took, from the request to EC2 until it was ready for pods. It is stored by position."""

    image: str
    """The ID of a baked image, or ``BASE_IMAGE``."""
    ready_at: datetime
    seconds: int


class _Suspicion(msgspec.Struct, frozen=True, gc=False):
    """The format of ``BakeRecord.obsolete_suspicion``."""

    image: str


class BakeRecord(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, rename="camel"):
    """The latest bake of one EC2NodeClass and architecture, and the test results of its images.

    Each bake gets a new record. ``with_history_of`` lists the fields that carry over, and all others start afresh.
    """

    # The bake.
    bake: str
    """Its ID."""
    began_or_failed_at: datetime = msgspec.field(name="at")
    """The timeouts of a running bake count from this time, and so does the delay before the next bake."""
    offering: tuple[str, str] = ("", "")
    """(instance type, zone) of the most expensive offering that its builder may have."""
    tries: int = 1
    """The number of bakes in a row that gave no usable image, counting this one."""
    generation: int = 0
    """The generation of the EC2NodeClass. After the class has changed, a failed bake is repeated at once."""
    handled_request: str = msgspec.field(default="", name="request")
    """The value of the annotation ``names.BAKE_NOW`` when the bake began. `joinery bake` writes a new value there."""
    image: str = ""
    """The ID of the resulting image, once it is available."""
    failure: str = ""
    """Why the bake failed or its image was rejected, or ""."""

    # Which images nodes may use. These may come from earlier bakes.
    rejected_images: tuple[str, ...] = msgspec.field(default=(), name="rejected")
    """The IDs of baked images from which nodes failed to start, or started no sooner. They are never used again."""
    proven_image: str = msgspec.field(default="", name="proven")
    """The ID of the baked image that has passed its test, and from which new nodes start. "" if there is none."""

    is_user_requested: bool = msgspec.field(default=False, name="isAsked")
    """Whether `joinery bake` started this bake."""

    # How nodes have started.
    starts: tuple[NodeStartTime, ...] = ()
    """The latest start times of the class's nodes, to compare baked images with the base image."""
    failed_starts: int = 0
    """How often since this bake began ``proven_image`` was withdrawn, because real nodes failed or were slow."""
    once_slow_image: str = msgspec.field(default="", name="slowOnce")
    """The ID of a baked image that was too slow once, and is rejected if it is too slow again."""

    # The latest test that has ended.
    last_test_claim: str = msgspec.field(default="", name="test")
    """The name of its test node's NodeClaim."""
    ignore_nodes_before: datetime | None = msgspec.field(default=None, name="testedAt")
    """When it ended or, if later, when a slow image was withdrawn. Older nodes say nothing about an image any more."""
    inconclusive_tests: int = msgspec.field(default=0, name="voidTests")
    """The number of tests in a row that ended without a result."""
    why_inconclusive: str = msgspec.field(default="", name="whyVoid")

    obsolete_suspicion: _Suspicion | None = msgspec.field(default=None, name="suspicion")
    """How 0.12.0 recorded that a node had failed to start from an image. ``read_bake_records`` converts it."""

    @property
    def state(self) -> BakeState:
        if self.failure:
            return BakeState.REJECTED if self.image else BakeState.FAILED
        return BakeState.PRODUCED if self.image else BakeState.RUNNING

    def with_history_of(self, previous: BakeRecord, existing_images: Iterable[str]) -> BakeRecord:
        """Return this record of a new bake, with what it inherits from the record of the previous one.

        Rejected images are forgotten once their IDs are not among ``existing_images``. The fields that are not set
        here start afresh with each bake, including ``failed_starts`` and ``once_slow_image``.
        """
        is_retry = bool(previous.failure) and previous.generation == self.generation
        return msgspec.structs.replace(
            self,
            tries=previous.tries + 1 if is_retry else 1,
            rejected_images=tuple(image for image in existing_images if image in previous.rejected_images),
            proven_image=previous.proven_image,
            starts=previous.starts,
            last_test_claim=previous.last_test_claim,
            ignore_nodes_before=previous.ignore_nodes_before,
        )

    def median_start_seconds(self, image: str) -> int | None:
        """Return the median start time in seconds for a baked image's ID or for ``BASE_IMAGE``, or None if unknown."""
        durations = [start.seconds for start in self.starts if start.image == image]
        return median_low(durations) if durations else None


def read_bake_records(annotations: dict[str, str]) -> dict[str, BakeRecord]:
    """Return the bake records in an EC2NodeClass's annotations, by architecture.

    If any record cannot be decoded, the result is empty. A record with a time that lacks its zone is left out.
    """
    try:
        records = msgspec.json.decode(annotations.get(names.BAKES, "{}"), type=dict[str, BakeRecord])
    except msgspec.DecodeError:
        return {}
    return {arch: _without_suspicion(record) for arch, record in records.items() if _has_time_zones(record)}


def _has_time_zones(record: BakeRecord) -> bool:
    """Return whether all times in the record have a time zone. Without one, they cannot be compared with the clock."""
    times = [record.began_or_failed_at, record.ignore_nodes_before]
    times += [start.ready_at for start in record.starts]
    return all(time.tzinfo for time in times if time is not None)


def _without_suspicion(record: BakeRecord) -> BakeRecord:
    """Return the record without ``obsolete_suspicion``. A suspected image must pass a test again before use."""
    if record.obsolete_suspicion is None:
        return record
    proven = "" if record.proven_image == record.obsolete_suspicion.image else record.proven_image
    return msgspec.structs.replace(record, obsolete_suspicion=None, proven_image=proven)
