"""Removes what baking has left behind: test nodes, builders, baked images and their EBS snapshots.

All of these cost money. A *bake* is one attempt to make an AMI from the disk of a *builder* instance, and is *open*
until it has given an image or failed. A *test node* then boots that image. ``image_baking`` calls ``plan_cleanup``
after it has planned every class, and says which test nodes and images are still needed.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from agent.core.lifecycle.image_bakes import bake_progress, builder_capacity
from agent.core.lifecycle.nodeclaim_launch import stored_launch_request_of
from agent.core.provisioning.baking.cycle import BakingCycle
from agent.core.state.cluster import ClusterState
from agent.model import actions, names
from agent.model.actions import object_ref
from agent.model.reasons import Reason

_DEREGISTER_AFTER: Final = timedelta(hours=1)
"""How long an image must have been unused before it is deregistered."""
_MIN_EBS_SNAPSHOT_AGE: Final = timedelta(minutes=10)
"""A younger EBS snapshot is never deleted, because EC2 may list it earlier than its image."""


def plan_cleanup(cycle: BakingCycle, needed_test_claims: set[str], needed_bakes: set[str]) -> dict[str, datetime]:
    """Plan the removal of all that is not needed. Return since when each baked image has been unused, by ID.

    Args:
        cycle: Gets the actions.
        needed_test_claims: The names of the test nodes' NodeClaims to keep, for all classes.
        needed_bakes: The IDs of the bakes whose images to keep, for all classes. Those of open bakes are always kept.
    """
    snapshot = cycle.cluster.snapshot
    _delete_finished_test_nodes(cycle, needed_test_claims)
    _wake_for_quota_retry(cycle)
    _terminate_finished_builders(cycle)
    # The steps above act on instances that are seen to exist. To call an image unused takes complete listings.
    if not cycle.has_ec2_listings or snapshot.configmap.paused:
        return snapshot.in_process_state.unused_images

    unused_ids = _unused_image_ids(cycle, needed_bakes | cycle.open_bakes)
    previously_unused = snapshot.in_process_state.unused_images
    unused_since = {image_id: previously_unused.get(image_id, cycle.now) for image_id in unused_ids}
    for image_id in unused_ids:
        due_at = unused_since[image_id] + _DEREGISTER_AFTER
        cycle.wake_at(due_at)
        if cycle.now >= due_at:
            reason = Reason("Unused", f"no EC2NodeClass or node needs the baked image {image_id}")
            cycle.actions.append(actions.DeregisterImage(reason, image_id))
    _delete_orphaned_ebs_snapshots(cycle)
    return unused_since


def _delete_finished_test_nodes(cycle: BakingCycle, needed_test_claims: set[str]) -> None:
    for claim in cycle.test_claims:
        is_being_created = not claim.uid
        if is_being_created or claim.meta.deleted_at is not None:
            continue
        if claim.name not in needed_test_claims or cycle.may_block_pods(claim):
            reason = Reason("TestEnded", f"the test of image {claim.tested_image} has ended")
            cycle.actions.append(actions.DeleteClaim(reason=reason, claim=object_ref(claim.meta)))


def _wake_for_quota_retry(cycle: BakingCycle) -> None:
    """Decide again soon if a builder or test node is freeing a quota for which EC2 has rejected another launch."""
    for instance in cycle.cluster.instances_by_id.values():
        if builder_capacity.quota_errors_caused_by(cycle.cluster, instance):
            cycle.wake_at(cycle.now + builder_capacity.QUOTA_RETRY_DELAY)


def _terminate_finished_builders(cycle: BakingCycle) -> None:
    for instance in cycle.cluster.instances_by_id.values():
        if not instance.bake or not instance.alive:  # only a builder has a bake ID
            continue
        is_overdue = cycle.now - instance.launched_at >= bake_progress.bake_timeout(cycle.cluster)
        is_launching = cycle.is_launching_builder(instance.tags.get(names.TAG_CLASS, ""))
        is_needed = instance.bake in cycle.open_bakes or is_launching
        if is_overdue or not is_needed:
            reason = Reason("BakeEnded", f"the bake of builder {instance.id} has ended")
            cycle.actions.append(actions.TerminateBuilder(reason, instance.id))


def _unused_image_ids(cycle: BakingCycle, needed_bakes: set[str]) -> list[str]:
    referenced_ids = set(_referenced_image_ids(cycle.cluster))
    return [
        image.id
        for image in cycle.baking.images
        if image.id and image.bake not in needed_bakes and image.id not in referenced_ids
    ]


def _delete_orphaned_ebs_snapshots(cycle: BakingCycle) -> None:
    # Snapshots are matched by ID, not by bake. A bake has two if its image was deregistered while it was pending,
    # and then made again.
    used_ids: set[str] = set()
    bakes_with_unknown_snapshots = set(cycle.open_bakes)
    for image in cycle.baking.images:
        used_ids.update(image.snapshot_ids)
        if not image.snapshot_ids:
            bakes_with_unknown_snapshots.add(image.bake)

    for ebs_snapshot in cycle.baking.snapshots:
        if ebs_snapshot.id in used_ids or ebs_snapshot.bake in bakes_with_unknown_snapshots:
            continue
        due_at = ebs_snapshot.created_at + _MIN_EBS_SNAPSHOT_AGE
        cycle.wake_at(due_at)
        if cycle.now >= due_at:
            reason = Reason("Unused", f"the baked image of snapshot {ebs_snapshot.id} no longer exists")
            cycle.actions.append(actions.DeleteSnapshot(reason, ebs_snapshot.id))


def _referenced_image_ids(cluster: ClusterState) -> Iterator[str]:
    """Yield the IDs of the images that instances run, that classes select, or that NodeClaims are about to launch."""
    snapshot = cluster.snapshot
    yield from (instance.image_id for instance in snapshot.instances or () if instance.alive)
    for node_class in snapshot.classes:
        yield from (image.id for image in node_class.images)
    for claim in snapshot.claims:
        if claim.provider_id is None and (stored_request := stored_launch_request_of(claim)) is not None:
            yield from (override.image_id for override in stored_request.overrides)
