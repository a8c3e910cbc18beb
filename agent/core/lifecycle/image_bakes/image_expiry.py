"""Tells which baked images (AMIs that Joinery has built) new nodes may still start from."""

from datetime import datetime, timedelta
from typing import Final

from agent.core.lifecycle.image_bakes.bake_recipes import BakeRecipe
from agent.core.state.cluster import ClusterState
from agent.model.baking.bake_ids import base_part_of_bake_id
from agent.model.baking.inventory import BakedImage, BakingState
from agent.model.baking.records import BakeRecord

MAX_IMAGE_AGE: Final = timedelta(days=10)
"""No node starts from an older baked image, whose containerd and kubelet may lack security fixes.

This applies even if no newer image can be baked, because a node from the base image installs the current packages.
"""


def usable_until(cluster: ClusterState, image: BakedImage) -> datetime:
    """Return the time from which no new launch request may name the baked image."""
    # If EC2's response is lost, the stored request is sent again unchanged until the launch times out. The image must
    # still be young enough by then.
    launch_timeout = timedelta(seconds=cluster.snapshot.settings.launch_timeout_seconds)
    return image.created_at + MAX_IMAGE_AGE - launch_timeout


def expired_image_ids(cluster: ClusterState) -> set[str]:
    """Return the IDs of the baked images that are too old for new nodes."""
    baking = cluster.snapshot.baking
    if baking is None:
        return set()
    return {image.id for image in baking.images if cluster.snapshot.now >= usable_until(cluster, image)}


def usable_images(
    cluster: ClusterState, baking: BakingState, recipe: BakeRecipe, record: BakeRecord | None
) -> list[BakedImage]:
    """Return the available baked images for the recipe that are neither rejected nor too old, newest first.

    They may be untested, and may lack container images that were added to the recipe after they were baked.
    """
    rejected_ids = record.rejected_images if record is not None else ()
    expired_ids = cluster.once(expired_image_ids)
    images = []
    for image in baking.images:
        matches_recipe = image.state == "available" and base_part_of_bake_id(image.bake) == recipe.base_digest
        if matches_recipe and image.id not in rejected_ids and image.id not in expired_ids:
            images.append(image)
    return sorted(images, key=lambda image: (image.created_at, image.id), reverse=True)
