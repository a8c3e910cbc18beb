"""Times how long nodes take to start, and compares a baked image with the base image (see the package's docstring).

``BakeRecord.starts`` holds a baked image's times under its ID, and the base image's under the key ``BASE_IMAGE``.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.failed_launches import initialized_since
from agent.core.state.cluster import ClusterState
from agent.model.baking.records import BASE_IMAGE, BakeRecord, NodeStartTime
from agent.model.ec2 import Image
from agent.model.kubernetes import NodeClaim

_MAX_STARTUP_RATIO: Final = 0.9
"""A baked image must take less than this fraction of the base image's startup time. A smaller gain may be chance."""
_STARTS_KEPT_PER_IMAGE: Final = 5
_MAX_CLOCK_SKEW: Final = timedelta(seconds=10)
"""The allowed difference between the daemon's clock and EC2's."""


def why_too_slow(record: BakeRecord, image_id: str) -> str | None:
    """Return a message if the baked image is not clearly faster than the base image; None if it is, or is not timed."""
    baked_seconds = record.median_start_seconds(image_id)
    base_seconds = record.median_start_seconds(BASE_IMAGE)
    if baked_seconds is None or base_seconds is None or baked_seconds < _MAX_STARTUP_RATIO * base_seconds:
        return None
    return (
        f"baking does not save enough time: a node takes {baked_seconds}s to become ready with the baked image "
        f"{image_id}, and {base_seconds}s with the base image"
    )


def with_real_starts(
    cluster: ClusterState, record: BakeRecord, claims: Iterable[NodeClaim], base_image: Image
) -> BakeRecord:
    """Return the record with the startup time of each initialized node that runs the base image or the one in use."""
    key_by_image_id = {base_image.id: BASE_IMAGE}
    if record.proven_image:
        key_by_image_id[record.proven_image] = record.proven_image
    starts: list[NodeStartTime] = []
    for claim in claims:
        key = key_by_image_id.get(claim.image_id or "")
        if key is None or (initialized_at := initialized_since(claim)) is None:
            continue
        if (requested_at := requested_by_this_process_at(cluster, claim)) is not None:
            starts.append(start_time(key, requested_at, initialized_at))
    return with_starts(record, starts)


def with_starts(record: BakeRecord, new_starts: Iterable[NodeStartTime], tested_image_id: str = "") -> BakeRecord:
    """Return the record with these starts added.

    Only the latest starts are kept, and only for the base image, the image in use, the latest baked image, and
    ``tested_image_id``.
    """
    all_starts = sorted({*record.starts, *new_starts})  # by image, then by time
    kept_starts: list[NodeStartTime] = []
    for image in sorted({BASE_IMAGE, record.proven_image, record.image, tested_image_id}):
        starts_of_image = [start for start in all_starts if start.image == image]
        kept_starts += starts_of_image[-_STARTS_KEPT_PER_IMAGE:]
    return replace(record, starts=tuple(kept_starts))


def requested_by_this_process_at(cluster: ClusterState, claim: NodeClaim) -> datetime | None:
    """Return when this process requested the NodeClaim's instance, or None if an earlier process launched it.

    No node can join while the daemon is down, so a startup that spans a restart says nothing about the image.
    """
    sent_at = cluster.snapshot.in_process_state.launch_sent_at.get(claim.uid)
    instance = cluster.instance_of_claim(claim)
    if sent_at is None:
        return None
    if instance is not None and sent_at > instance.launched_at + _MAX_CLOCK_SKEW:
        return None  # the request was only a repetition, for an instance that already existed
    return sent_at


def start_time(image_key: str, requested_at: datetime, ready_at: datetime) -> NodeStartTime:
    seconds = max(0, int(ready_at.timestamp()) - int(requested_at.timestamp()))
    return NodeStartTime(image_key, ready_at, seconds)
