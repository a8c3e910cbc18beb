"""Decides on the launch of a *test node*, which boots a baked image (an AMI) before any pod's node does.

Baking is optional, so the launch must take nothing that pods need, such as the rest of a limit or of EC2's quota.
The *base image* is the EC2NodeClass's own AMI. A ``BakeRecord`` says how far a bake has got.
"""

from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.image_bakes import bake_recipes
from agent.core.lifecycle.image_bakes.bake_recipes import BakeRecipe
from agent.core.lifecycle.image_tests import outcomes
from agent.core.provisioning.baking.blockers import (
    HELD_BACK,
    MAX_TEST_NODE_PRICE,
    Blocker,
    Delay,
    has_opted_in,
    may_launch_now,
    why_baking_is_blocked,
)
from agent.core.provisioning.baking.cycle import BakingCycle
from agent.core.provisioning.baking.image_test_offerings import RATE_LIMITED, cheapest_launch
from agent.core.provisioning.launch_drafts.edits import as_test_node
from agent.core.provisioning.limits import LAUNCH_RATE_WINDOW
from agent.model import actions, names
from agent.model.baking.records import BakeRecord
from agent.model.ec2 import FleetOverride, NodeClass
from agent.model.reasons import Reason

_MAX_CLAIM_NAME_LENGTH: Final = 63


def decide_test_node(
    cycle: BakingCycle,
    node_class: NodeClass,
    recipe: BakeRecipe,
    record: BakeRecord,
    image_id: str,
    *,
    are_records_saved: bool,
) -> actions.Launch | Blocker | Delay:
    """Return the launch of a node that tests ``image_id`` if that is allowed now, or else what it waits for.

    A ``Blocker`` may last, and is shown to the user. A ``Delay`` only means that it is not this launch's turn.
    ``are_records_saved`` says whether the class's annotation already has its present bake records.
    """
    if blocker := why_baking_is_blocked(cycle, node_class, recipe, is_requested=record.is_user_requested):
        return blocker
    if cycle.pods_hit_cluster_limit:
        return Blocker(
            HELD_BACK,
            "pods are pending because of a cluster-wide limit, so no node is launched to test the baked image for now",
        )

    max_price = None if has_opted_in(cycle, node_class) else MAX_TEST_NODE_PRICE
    pools = bake_recipes.pools_of(cycle.cluster, node_class)
    launch = cheapest_launch(cycle.cluster, cycle.limit_tracker, pools, recipe.base_image, max_price)
    if isinstance(launch, Reason):
        retry_at = cycle.now + LAUNCH_RATE_WINDOW
        if launch.code == RATE_LIMITED:
            return Delay(until=retry_at)
        return Blocker(HELD_BACK, f"no test node is launched: {launch}", until=retry_at)

    if not are_records_saved:
        return Delay()  # a test must follow from stored records; their write in this cycle causes the next one
    if cycle.scheduled.launches:
        return Delay()  # launches for pods go first; their NodeClaims cause the next cycle
    if not may_launch_now(cycle, node_class):
        return Delay()  # until pod batching, another launch for baking, or a builder's termination has ended

    expires_at = cycle.now + outcomes.time_limit(cycle.cluster, record) + outcomes.TEST_NODE_EXPIRY_MARGIN
    return _as_image_test(launch, image_id, expires_at)


def _as_image_test(launch: actions.Launch, tested_image_id: str, expires_at: datetime) -> actions.Launch:
    """Turn an ordinary launch of the base image into that of a test node."""
    draft = as_test_node(launch.draft, expires_at)
    # Without the annotation that lists its pods, a NodeClaim does not count for launchesPerMinute.
    annotations = {key: value for key, value in draft.annotations.items() if key != names.LAUNCHED_FOR_PODS}
    annotations[names.TESTED_IMAGE] = tested_image_id
    return replace(
        launch,
        reason=Reason("TestingImage", f"tests image {tested_image_id} of EC2NodeClass {draft.node_class}"),
        draft=replace(draft, name=_test_claim_name(draft.name), annotations=annotations),
        candidates=tuple(with_image(override, tested_image_id) for override in launch.candidates),
    )


def _test_claim_name(name: str) -> names.ClaimName:
    """Return the name with the suffix of test nodes. If it gets too long, its random end is the part that is kept."""
    max_stem_length = _MAX_CLAIM_NAME_LENGTH - len(names.TEST_NODE_SUFFIX)
    stem = name[-max_stem_length:].lstrip("-.")
    return names.ClaimName(stem + names.TEST_NODE_SUFFIX)


def with_image(override: FleetOverride, image_id: str) -> FleetOverride:
    """Return the override with this image, which is either its base image or was baked from that."""
    if image_id == override.image_id:
        return override
    return replace(override, image_id=image_id, base_image_id=override.image_id)
