"""Tells whether a bake is still running, has produced its image, or has failed.

A *bake* is one attempt to build an AMI: a *builder* instance installs the node's software and powers off, and EC2 makes
an image of its disk. Progress is read from EC2, where both are tagged with the bake's ID. The ``BakeRecord`` in the
EC2NodeClass's annotations adds only what EC2 does not keep, so the daemon may restart between any two steps.
"""

from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.state.cluster import ClusterState
from agent.model.baking.inventory import BakedImage, BakingState, BuilderConsole
from agent.model.baking.records import BakeRecord
from agent.model.ec2 import Instance
from agent.model.reasons import format_duration

BUILDER_LISTING_TIMEOUT: Final = timedelta(minutes=5)
"""A builder that EC2 does not list this long after the request was never launched."""
_IMAGE_PULL_TIMEOUT: Final = timedelta(minutes=10)
"""The time that a builder gets for pulling container images, on top of the time that a node gets to join."""
_CREATE_IMAGE_TIMEOUT: Final = timedelta(hours=1)
"""How long EC2 may take to make an image of the builder's disk."""
_POWERED_OFF: Final = "Client.InstanceInitiatedShutdown"
"""EC2's state reason for a shutdown from inside the instance. A builder powers off only when it has succeeded."""


def builder_timeout(cluster: ClusterState) -> timedelta:
    """Return how long a builder may run before it must have powered itself off."""
    return timedelta(seconds=cluster.snapshot.settings.registration_timeout_seconds) + _IMAGE_PULL_TIMEOUT


def bake_timeout(cluster: ClusterState) -> timedelta:
    """Return how long a whole bake may take, from the builder's launch until the image is available."""
    return builder_timeout(cluster) + _CREATE_IMAGE_TIMEOUT


def builder_of(cluster: ClusterState, bake_id: str) -> Instance | None:
    """Return the builder of a bake, even if it is terminated, or None if EC2 lists none."""
    return next((instance for instance in cluster.instances_by_id.values() if instance.bake == bake_id), None)


def image_of(baking: BakingState, bake_id: str) -> BakedImage | None:
    """Return the image of a bake, in whatever state, or None if EC2 lists none."""
    return next((image for image in baking.images if image.bake == bake_id), None)


def with_outcome(cluster: ClusterState, baking: BakingState, record: BakeRecord) -> BakeRecord:
    """Return the record of a running bake with its image or its failure filled in, or unchanged if it still runs."""
    image = image_of(baking, record.bake)
    if image is not None and image.state == "available":
        return replace(record, image=image.id)
    if failure := _bake_failure(cluster, baking, record, image):
        return replace(record, failure=failure, began_or_failed_at=cluster.snapshot.now)
    if image is None and _is_builder_missing(cluster, record):
        # The time is kept, so the delay before the next bake counts from the request for this builder.
        return replace(record, failure="EC2 does not list its builder")
    return record


def _bake_failure(cluster: ClusterState, baking: BakingState, record: BakeRecord, image: BakedImage | None) -> str:
    """Return why a bake that has no available image has failed, or "" if it may still succeed."""
    if image is not None and image.state != "pending":
        return f"EC2 could not create image {image.id} ({image.state_reason or image.state})"
    timeout = bake_timeout(cluster)
    if cluster.snapshot.now - record.began_or_failed_at >= timeout:
        return f"no image was created within {format_duration(timeout.total_seconds())}"
    if image is not None:
        return ""  # EC2 is still making the image, so the builder no longer matters
    builder = builder_of(cluster, record.bake)
    if builder is None:
        return ""
    return _builder_failure(cluster, builder, baking.consoles.get(builder.id, BuilderConsole()))


def _is_builder_missing(cluster: ClusterState, record: BakeRecord) -> bool:
    """Return whether the builder is absent from a listing that is recent enough to show it."""
    listed_at = cluster.snapshot.instances_listed_at or cluster.snapshot.now
    return builder_of(cluster, record.bake) is None and listed_at - record.began_or_failed_at >= BUILDER_LISTING_TIMEOUT


def _builder_failure(cluster: ClusterState, builder: Instance, console: BuilderConsole) -> str:
    """Return why no image can be made of the builder, or "" if it is still working or has succeeded."""
    name = f"builder {builder.id}"
    if console.failure:
        return f"{name} {console.failure}"

    is_stopped_from_outside = builder.state == "stopped" and builder.state_reason != _POWERED_OFF
    if not builder.alive or is_stopped_from_outside:
        outcome = "stopped" if builder.alive else "terminated"
        return f"{name} was {outcome} before it had finished ({builder.state_reason or 'EC2 gives no reason'})"

    timeout = builder_timeout(cluster)
    if builder.state in {"pending", "running"} and cluster.snapshot.now - builder.launched_at >= timeout:
        progress = f"it is in phase {console.phase}" if console.phase else "its script has printed nothing"
        return f"{name} did not finish within {format_duration(timeout.total_seconds())}; {progress}"
    return ""
