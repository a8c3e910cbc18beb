"""Works out how far the bakes of an EC2NodeClass have got, from its stored records and what EC2 and the nodes show.

A *bake* makes an AMI from the disk of a *builder* instance. The image is *proven* once a *test node* has booted it
well. Nothing here changes the ``BakingCycle``. ``BakeRecord.state`` is derived from the fields ``image`` and
``failure``, so setting them changes it:

* RUNNING (neither is set) -> PRODUCED (``image``), when the AMI is available.
* RUNNING -> FAILED (``failure``), when the bake fails or is canceled. ``cleanup`` then terminates the builder.
* PRODUCED or FAILED -> REJECTED (both), when ``image_tests`` rejects an image.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.lifecycle.image_bakes import bake_progress, builder_capacity, image_expiry
from agent.core.lifecycle.image_bakes.bake_recipes import BakeRecipe
from agent.core.lifecycle.image_tests import verdicts
from agent.core.provisioning.baking.cycle import BakingCycle
from agent.model import actions, names
from agent.model.actions import Action
from agent.model.baking.bake_ids import base_part_of_bake_id
from agent.model.baking.inventory import BakedImage
from agent.model.baking.records import BakeRecord, BakeState, read_bake_records
from agent.model.ec2 import NodeClass
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import Reason

_TEST_NODE_REMOVAL_TIMEOUT: Final = timedelta(minutes=5)
"""How long the next test waits for a deleted test node. A user's pod or data can block its removal for much longer."""


class ImageTest(NamedTuple):
    """A test whose result is not stored yet, so that its node is still needed."""

    claim_name: str
    base_image_id: str
    tested_image_id: str
    is_running: bool
    """False if it has ended in this cycle."""


class BakeProgress(NamedTuple):
    """How far baking has got for one class and architecture."""

    recipe: BakeRecipe
    record: BakeRecord | None = None
    newest_image: BakedImage | None = None
    """The newest one that is neither rejected nor expired. It may be untested."""
    proven_image: BakedImage | None = None
    """The one from which nodes start."""
    test: ImageTest | None = None
    create_image: Action | None = None


class ClassProgress(NamedTuple):
    node_class: NodeClass
    by_architecture: dict[str, BakeProgress]
    records: dict[str, BakeRecord]
    """The updated records, by architecture."""
    are_records_saved: bool
    """Whether the class's annotation already has ``records``."""

    @property
    def tests(self) -> list[ImageTest]:
        return [bake.test for bake in self.by_architecture.values() if bake.test is not None]


def advance_class(cycle: BakingCycle, node_class: NodeClass, recipes: Mapping[str, BakeRecipe]) -> ClassProgress:
    """Return the class's progress. ``recipes`` is by architecture, and the records of all others are dropped."""
    stored_records = read_bake_records(node_class.meta.annotations)
    by_architecture = {
        architecture: _advance_architecture(cycle, node_class, recipe, stored_records.get(architecture))
        for architecture, recipe in recipes.items()
    }
    records = {architecture: bake.record for architecture, bake in by_architecture.items() if bake.record is not None}
    return ClassProgress(node_class, by_architecture, records, are_records_saved=records == stored_records)


def _advance_architecture(
    cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe, stored_record: BakeRecord | None
) -> BakeProgress:
    """Update the record step by step. The bake comes first, as a rejected image leaves a running bake untouched."""
    record = stored_record or _recover_record(cycle, node_class, recipe)
    if record is None:
        return BakeProgress(recipe)
    record = _advance_bake(cycle, recipe, record)
    create_image = _image_creation(cycle, node_class, recipe, record)

    # Real nodes come before the test, because an image that they failed to start from must be tested again.
    claims = [claim for claim in cycle.cluster.snapshot.claims if claim.node_class == node_class.name]
    record = verdicts.with_real_node_starts(cycle.cluster, record, claims, recipe.base_image)
    images = image_expiry.usable_images(cycle.cluster, cycle.baking, recipe, record)
    record = _without_unusable_proven_image(cycle, record, images)
    record, test = _advance_test(cycle, node_class, recipe, record, images)

    remaining = image_expiry.usable_images(cycle.cluster, cycle.baking, recipe, record)  # the test may reject one
    proven = next((image for image in remaining if image.id == record.proven_image), None)
    newest = remaining[0] if remaining else None
    return BakeProgress(recipe, record, newest_image=newest, proven_image=proven, test=test, create_image=create_image)


def _recover_record(cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe) -> BakeRecord | None:
    """Return a record for the recipe's newest image, or None if there is none. A recreated class has no records."""
    usable_images = image_expiry.usable_images(cycle.cluster, cycle.baking, recipe, None)
    if not usable_images:
        return None
    image = usable_images[0]
    return BakeRecord(
        bake=image.bake,
        began_or_failed_at=image.created_at,
        generation=node_class.meta.generation,
        handled_request=node_class.meta.annotations.get(names.BAKE_NOW, ""),
        image=image.id,
    )


def _advance_bake(cycle: BakingCycle, recipe: BakeRecipe, record: BakeRecord) -> BakeRecord:
    """Return the bake's record, updated if the bake has ended or must be canceled."""
    if record.state is BakeState.RUNNING and cycle.has_ec2_listings:
        record = bake_progress.with_outcome(cycle.cluster, cycle.baking, record)
    return _canceled_if_needed(cycle, recipe, record) if record.state is BakeState.RUNNING else record


def _canceled_if_needed(cycle: BakingCycle, recipe: BakeRecipe, record: BakeRecord) -> BakeRecord:
    """Return a running bake's record, with a failure if the bake is outdated or its builder is in the way of pods."""
    builder = bake_progress.builder_of(cycle.cluster, record.bake)
    if builder is None:
        return record

    if base_part_of_bake_id(record.bake) != recipe.base_digest:
        # This failure needs no time of its own: the bake of a changed recipe starts without a delay.
        return replace(record, failure="the base image or the script has changed")
    if cycle.pods_hit_cluster_limit:
        purpose = "a node for pending pods fits within the cluster-wide limits"
    elif builder_capacity.quota_errors_caused_by(cycle.cluster, builder):
        purpose = "a new node fits within EC2's vCPU quota"
    else:
        return record
    failure = f"the instance that was building the image was terminated, so that {purpose}"
    return replace(record, failure=failure, began_or_failed_at=cycle.now)


def _image_creation(cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe, record: BakeRecord) -> Action | None:
    """Return the action that creates the image if the bake is running and its builder has powered off."""
    if record.state is not BakeState.RUNNING or not cycle.has_ec2_listings:
        return None
    builder = bake_progress.builder_of(cycle.cluster, record.bake)
    has_image = bake_progress.image_of(cycle.baking, record.bake) is not None
    if builder is None or builder.state != "stopped" or has_image:
        return None
    reason = Reason("Baking", f"builder {builder.id} of EC2NodeClass {node_class.name} has finished")
    return actions.CreateImage(reason, builder.id, node_class.name, record.bake, recipe.base_image.id)


def _without_unusable_proven_image(cycle: BakingCycle, record: BakeRecord, usable: list[BakedImage]) -> BakeRecord:
    """Return the record, without its proven image if that is not among the ``usable`` ones or has expired."""
    is_unusable = cycle.has_ec2_listings and all(image.id != record.proven_image for image in usable)
    if is_unusable or is_expired(cycle, record.proven_image):  # its age is known even while EC2 cannot be listed
        return replace(record, proven_image="")
    return record


def _advance_test(
    cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe, record: BakeRecord, usable: list[BakedImage]
) -> tuple[BakeRecord, ImageTest | None]:
    """Return the record, with the test's result if it has just ended, and the test if its node is still needed."""
    newest = usable[0] if usable else None
    image_id = verdicts.image_to_test(record, newest, recipe.base_image)
    claim = next((claim for claim in test_claims_of(cycle, node_class) if claim.tested_image == image_id), None)
    if claim is None or claim.name == record.last_test_claim:
        return record, None  # there is no test node, or the record already has its result
    ended_record = _record_if_test_ended(cycle, recipe, record, claim)
    test = ImageTest(claim.name, recipe.base_image.id, claim.tested_image, is_running=ended_record is None)
    return ended_record or record, test


def _record_if_test_ended(
    cycle: BakingCycle, recipe: BakeRecipe, record: BakeRecord, claim: NodeClaim
) -> BakeRecord | None:
    """Return the record with the result of this test node, or None if its test goes on."""
    updated = verdicts.with_test_result(cycle.cluster, record, claim, recipe.base_image)
    if updated != record:
        return updated
    if cycle.may_block_pods(claim):
        cause = "the image's test node was removed to free capacity for pending pods"
        return verdicts.with_inconclusive_test(record, claim, cause, cycle.now)
    return None


def test_claims_of(cycle: BakingCycle, node_class: NodeClass) -> list[NodeClaim]:
    """Return the NodeClaims of the class's test nodes, except those that were deleted long ago and still exist."""
    claims = []
    for claim in cycle.test_claims:
        deleted_at = claim.meta.deleted_at
        is_removal_stuck = deleted_at is not None and cycle.now >= deleted_at + _TEST_NODE_REMOVAL_TIMEOUT
        if claim.node_class == node_class.name and not is_removal_stuck:
            claims.append(claim)
    return claims


def is_expired(cycle: BakingCycle, image_id: str) -> bool:
    return image_id in cycle.cluster.once(image_expiry.expired_image_ids)
