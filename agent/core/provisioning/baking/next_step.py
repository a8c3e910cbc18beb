"""Decides whether an EC2NodeClass needs a new bake or a test now, for one architecture, or what it waits for.

A *bake* makes an AMI from a *builder* instance that boots the class's own AMI, the *base image*. It is *open* until it
has given an image or failed. A *test node* then boots that image. The ``_plan`` functions add their launches and wake
times to the ``BakingCycle``, and return a *status*: the reason and message for the class's condition Baked.

A bake's ID starts with that of its *recipe*: a digest of the base image and the builder's script (the *base part*), and
one of the container images to pull.
"""

from datetime import timedelta
from typing import Final

from agent.core.lifecycle.image_bakes import bake_progress
from agent.core.lifecycle.image_bakes.bake_recipes import BakeRecipe
from agent.core.lifecycle.image_tests import outcomes, verdicts
from agent.core.provisioning.baking.blockers import Blocker, Delay
from agent.core.provisioning.baking.builder_launch import decide_builder, is_bake_requested
from agent.core.provisioning.baking.class_condition import UP_TO_DATE
from agent.core.provisioning.baking.cycle import BakingCycle
from agent.core.provisioning.baking.image_test_launch import decide_test_node
from agent.core.provisioning.baking.progress import BakeProgress, ClassProgress, is_expired, test_claims_of
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch, LaunchBuilder
from agent.model.baking.bake_ids import base_part_of_bake_id, recipe_part_of_bake_id
from agent.model.baking.inventory import BakedImage, BuilderConsole
from agent.model.baking.records import BakeRecord, BakeState
from agent.model.ec2 import NodeClass
from agent.model.reasons import Reason

_FIRST_RETRY_DELAY: Final = timedelta(minutes=5)
"""The wait after a failed bake, or after a test without a result. It triples with each further failure."""
_FIRST_RETRY_DELAY_AFTER_REJECTION: Final = timedelta(days=1)
"""The wait after an image was made but rejected. It is longer, because the next image will hardly be better."""
_MAX_RETRY_DELAY: Final = timedelta(days=30)
_MAX_TRIPLINGS: Final = 9
"""Enough to reach ``_MAX_RETRY_DELAY``. Without a cap, many failures would overflow ``timedelta``."""
_MIN_REBAKE_INTERVAL: Final = timedelta(hours=1)
"""The least time between successful bakes of one base image and script, unless the user runs `joinery bake`."""
_REBAKE_AT_AGE: Final = timedelta(days=7)
"""An older image is baked again, so that nodes get the security updates of its packages. It stays in use meanwhile,
up to ``image_expiry.MAX_IMAGE_AGE``."""
_LAUNCHING_BUILDER: Final = "a temporary instance is being launched to build a new AMI, from which nodes start faster"


def plan_next_step(cycle: BakingCycle, progress: ClassProgress, bake: BakeProgress) -> Reason:
    """Plan a new bake or a test for one architecture if one is due, and return its status.

    The first case that applies decides.
    """
    recipe, record, newest_image = bake.recipe, bake.record, bake.newest_image
    if cycle.baking.fault is not None:
        return cycle.baking.fault
    if record is not None and record.state is BakeState.RUNNING:
        return Reason("Baking", _watch_open_bake(cycle, record))
    if is_bake_requested(progress.node_class, record):
        return _plan_builder(cycle, progress, recipe, "a user requested it with joinery bake")
    if not progress.records and not _has_ready_node(cycle.cluster, progress.node_class):
        return Reason(
            "AwaitingNode",
            "the first image is baked once a node of this EC2NodeClass is ready; to bake now: `joinery bake`",
        )
    if record is not None and (image_id := verdicts.image_to_test(record, newest_image, recipe.base_image)):
        return _plan_test(cycle, progress, recipe, record, image_id)

    if newest_image is not None and recipe_part_of_bake_id(newest_image.bake) == recipe.id:
        outdated_at = newest_image.created_at + _REBAKE_AT_AGE
        if cycle.now < outdated_at:
            cycle.wake_at(outdated_at)
            return Reason(UP_TO_DATE, "this AMI is up to date")
    return _plan_rebake(cycle, progress, bake)


def _plan_rebake(cycle: BakingCycle, progress: ClassProgress, bake: BakeProgress) -> Reason:
    """Plan a bake for a missing or outdated image, unless the last bake was too recent. Return the status."""
    recipe, record, newest_image = bake.recipe, bake.record, bake.newest_image
    if record is not None and record.failure and _would_repeat_bake(record, progress.node_class, recipe):
        was_rejected = record.state is BakeState.REJECTED
        first_delay = _FIRST_RETRY_DELAY_AFTER_REJECTION if was_rejected else _FIRST_RETRY_DELAY
        retry_at = record.began_or_failed_at + _retry_delay(first_delay, record.tries)
        if cycle.now < retry_at:
            cycle.wake_at(retry_at)
            retry_text = f"the image is baked again at {retry_at:%Y-%m-%d %H:%M} UTC; to retry now: `joinery bake`"
            return Reason("ImageRejected" if was_rejected else "BakeFailed", f"{record.failure}; {retry_text}")

    last_success = None
    if record is not None and not record.failure and base_part_of_bake_id(record.bake) == recipe.base_digest:
        last_success = record
    cause = _why_bake_is_needed(cycle, recipe, newest_image, last_success)
    if last_success is not None:
        rebake_at = last_success.began_or_failed_at + _MIN_REBAKE_INTERVAL
        if cycle.now < rebake_at:
            cycle.wake_at(rebake_at)
            return Reason("Outdated", f"{cause}; it is baked again at {rebake_at:%H:%M} UTC")
    return _plan_builder(cycle, progress, recipe, cause)


def _plan_builder(cycle: BakingCycle, progress: ClassProgress, recipe: BakeRecipe, cause: str) -> Reason:
    outcome = decide_builder(
        cycle, progress.node_class, recipe, progress.records, cause, are_records_saved=progress.are_records_saved
    )
    return _add_to_cycle(cycle, outcome) or Reason("Baking", _LAUNCHING_BUILDER)


def _add_to_cycle(cycle: BakingCycle, outcome: Launch | LaunchBuilder | Blocker | Delay) -> Reason | None:
    """Plan the launch, or the next attempt at it. Return the status if it is blocked."""
    if isinstance(outcome, Launch | LaunchBuilder):
        cycle.actions.append(outcome)
        return None
    if outcome.until is not None:
        cycle.wake_at(outcome.until)
    return Reason(outcome.code, outcome.message) if isinstance(outcome, Blocker) else None


def _why_bake_is_needed(
    cycle: BakingCycle, recipe: BakeRecipe, newest_image: BakedImage | None, last_success: BakeRecord | None
) -> str:
    if newest_image is not None:
        if recipe_part_of_bake_id(newest_image.bake) == recipe.id:
            return f"{newest_image.id} has reached the rebuild age of {_REBAKE_AT_AGE.days} days"
        return "the DaemonSets now use different images"
    if last_success is None:
        return (
            f"the EC2NodeClass has no baked image for the base image {recipe.base_image.id} and this Kubernetes release"
        )
    if is_expired(cycle, last_success.image):
        return f"the previous AMI {last_success.image} is too old to be used for new nodes"
    return f"{last_success.image} no longer exists"


def _watch_open_bake(cycle: BakingCycle, record: BakeRecord) -> str:
    """Ask for a decision at each timeout of an open bake, and return a message on how far it has got."""
    builder = bake_progress.builder_of(cycle.cluster, record.bake)
    cycle.wake_at(record.began_or_failed_at + bake_progress.bake_timeout(cycle.cluster))
    if builder is None:
        cycle.wake_at(record.began_or_failed_at + bake_progress.BUILDER_LISTING_TIMEOUT)
        return _LAUNCHING_BUILDER
    if builder.state in {"stopping", "stopped"}:
        return f"builder {builder.id} has finished, and EC2 is creating the image"

    cycle.wake_at(builder.launched_at + bake_progress.builder_timeout(cycle.cluster))
    console = cycle.baking.consoles.get(builder.id, BuilderConsole())
    if console.phase_description:
        activity = console.phase_description
    elif console.phase:
        activity = f"it is in phase {console.phase}"
    else:
        activity = "it is booting"
    return f"builder {builder.id} ({builder.instance_type}): {activity}"


def _plan_test(
    cycle: BakingCycle, progress: ClassProgress, recipe: BakeRecipe, record: BakeRecord, image_id: str
) -> Reason:
    """Plan the launch of a test node from this image if that is allowed now, and return the status."""
    test_claims = test_claims_of(cycle, progress.node_class)
    running_names = {test.claim_name for test in progress.tests if test.is_running}
    running_claims = [claim for claim in test_claims if claim.name in running_names]
    if running_claims:
        if (deadline := outcomes.deadline_of(running_claims[0])) is not None:
            cycle.wake_at(deadline)
    elif (test_ended_at := record.ignore_nodes_before) and record.inconclusive_tests:
        retry_at = test_ended_at + _retry_delay(_FIRST_RETRY_DELAY, record.inconclusive_tests)
        if cycle.now < retry_at:
            cycle.wake_at(retry_at)
            retry_text = f"the next test is at {retry_at:%Y-%m-%d %H:%M} UTC; to test now: `joinery bake`"
            return Reason("Untested", f"the image is untested, because {record.why_inconclusive}; {retry_text}")

    if not test_claims:  # a class has one test node at a time
        outcome = decide_test_node(
            cycle, progress.node_class, recipe, record, image_id, are_records_saved=progress.are_records_saved
        )
        if (blocked_status := _add_to_cycle(cycle, outcome)) is not None:
            return blocked_status
    image_text = "the base image, for comparison" if image_id == recipe.base_image.id else f"the new AMI {image_id}"
    return Reason("Testing", f"a temporary node is testing {image_text}")


def _has_ready_node(cluster: ClusterState, node_class: NodeClass) -> bool:
    """Return whether the class is in use.

    A node of `joinery try` does not count, because the user agreed to the price of that one node only.
    """
    claims = (claim for claim in cluster.snapshot.claims if claim.node_class == node_class.name)
    return any(claim.is_true("Initialized") and not claim.is_test_node for claim in claims)


def _retry_delay(first_delay: timedelta, failure_count: int) -> timedelta:
    """Return the wait after this many failures in a row. It begins at ``first_delay`` and triples each time."""
    triplings = min(max(failure_count - 1, 0), _MAX_TRIPLINGS)
    delay: timedelta = first_delay * 3**triplings
    return min(delay, _MAX_RETRY_DELAY)


def _would_repeat_bake(record: BakeRecord, node_class: NodeClass, recipe: BakeRecipe) -> bool:
    """Return whether the class, the base image and the builder's script are the same as for the recorded bake."""
    return record.generation == node_class.meta.generation and base_part_of_bake_id(record.bake) == recipe.base_digest
