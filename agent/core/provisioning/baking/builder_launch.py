"""Decides on the launch of a *builder*, the instance whose disk becomes a baked image (an AMI).

Baking is optional, so the launch must take nothing that pods need, such as the rest of a limit or of EC2's quota.
A ``BakeRecord`` says how far a bake has got, and is stored in an annotation of the EC2NodeClass.
"""

from agent.core.lifecycle.image_bakes import bake_recipes
from agent.core.lifecycle.image_bakes.bake_recipes import BakeRecipe
from agent.core.provisioning.baking.blockers import (
    HELD_BACK,
    Blocker,
    Delay,
    may_launch_now,
    why_baking_is_blocked,
    why_quota_blocks,
)
from agent.core.provisioning.baking.builder_offerings import MAX_BUILDER_PRICE, PricedOverride, builder_offerings
from agent.core.provisioning.baking.cycle import BakingCycle
from agent.core.provisioning.baking.image_test_offerings import POOL_AT_LIMIT, cheapest_launch
from agent.model import actions, names
from agent.model.actions import object_ref
from agent.model.baking.bake_ids import format_bake_id
from agent.model.baking.records import BakeRecord
from agent.model.ec2 import FleetOverride, NodeClass
from agent.model.reasons import Reason


def decide_builder(
    cycle: BakingCycle,
    node_class: NodeClass,
    recipe: BakeRecipe,
    records: dict[str, BakeRecord],
    cause: str,
    *,
    are_records_saved: bool,
) -> actions.LaunchBuilder | Blocker | Delay:
    """Return the launch if it is allowed now, or else what it waits for.

    Args:
        cycle: What has been decided so far. It is not changed.
        node_class: The class to bake for.
        recipe: What the image should contain.
        records: The class's bake records, by architecture.
        cause: Why the builder is needed, for a message.
        are_records_saved: Whether the class's annotation already has ``records``.
    """
    is_requested = is_bake_requested(node_class, records.get(recipe.base_image.architecture))
    if blocker := why_baking_is_blocked(cycle, node_class, recipe, is_requested=is_requested):
        return blocker
    offerings = _choose_builder_offerings(cycle, node_class, recipe, is_requested=is_requested)
    if isinstance(offerings, Blocker):
        return offerings

    # The offerings are within maxNodes and maxPricePerHour. That leaves launchesPerMinute, or a node of unknown price.
    if (limit_reason := cycle.limit_tracker.why_cluster_limits_forbid()) is not None:
        if (until := cycle.limit_tracker.end_of_wait(limit_reason)) is not None:
            return Delay(until=until)
        return Blocker(HELD_BACK, f"no image is baked for now: {limit_reason.message}")
    if not are_records_saved:
        return Delay()  # this cycle already writes the annotation, which the launch would write too
    # This allows one launch per cycle, so the builder need not be added to ``limit_tracker``.
    if not may_launch_now(cycle, node_class):
        return Delay()
    return _launch_action(cycle, node_class, recipe, records, cause, offerings)


def _launch_action(
    cycle: BakingCycle,
    node_class: NodeClass,
    recipe: BakeRecipe,
    records: dict[str, BakeRecord],
    cause: str,
    offerings: list[PricedOverride],
) -> actions.LaunchBuilder:
    architecture = recipe.base_image.architecture
    most_expensive = offerings[-1]  # EC2 may choose it, so later cycles count it against maxPricePerHour
    record = _new_record(cycle, node_class, recipe, records.get(architecture), most_expensive.override)
    return actions.LaunchBuilder(
        reason=Reason("Baking", f"building an {architecture} AMI for EC2NodeClass {node_class.name}: {cause}"),
        name=node_class.name,
        node_class=object_ref(node_class.meta),
        architecture=architecture,
        records=records | {architecture: record},
        containers=recipe.container_images,
        candidates=tuple(offering.override for offering in offerings),
        price_nano_usd=most_expensive.price,
    )


def _choose_builder_offerings(
    cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe, *, is_requested: bool
) -> list[PricedOverride] | Blocker:
    """Return the offerings for a builder within the limits and quotas, cheapest first, or why there are none."""
    # A cluster may be at a limit for weeks, so the limits are checked before the slower choice of a builder.
    if cycle.limit_tracker.nodes_left <= 0:
        return _held_back_by("maxNodes")
    if cycle.pods_hit_cluster_limit:
        return _held_back_by("maxNodes or maxPricePerHour")

    if blocker := _why_pools_allow_no_test(cycle, node_class, recipe):
        return blocker

    offerings = builder_offerings(cycle.cluster, node_class, recipe.base_image)
    if not offerings:
        max_price = f"${MAX_BUILDER_PRICE / 1e9:.2f}/h"
        return Blocker(
            "NoBuilder",
            "no image is baked for now: the temporary instance that builds it must be on-demand and cost at most "
            f"{max_price} (a built-in limit), and no such type is available. Nodes still launch, so no action is "
            "needed",
        )
    cheapest_type = offerings[0].override.instance_type
    if blocker := why_quota_blocks(cycle, node_class, cheapest_type, "on-demand", is_requested=is_requested):
        return blocker

    affordable = [offering for offering in offerings if not cycle.limit_tracker.exceeds_price_cap(offering.price)]
    return affordable or _held_back_by("maxPricePerHour")


def _held_back_by(setting: str) -> Blocker:
    return Blocker(
        HELD_BACK,
        f"the setting {setting} leaves no room for the temporary instance that builds a faster-starting AMI; raise "
        "that limit, or Joinery builds the AMI once there is room",
    )


def _why_pools_allow_no_test(cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe) -> Blocker | None:
    """Return a blocker if the NodePools' limits leave no room for a test node. An untested image is never used."""
    pools = bake_recipes.pools_of(cycle.cluster, node_class)
    outcome = cheapest_launch(cycle.cluster, cycle.limit_tracker, pools, recipe.base_image, max_price=None)
    if isinstance(outcome, Reason) and outcome.code == POOL_AT_LIMIT:
        return Blocker(HELD_BACK, f"no image could be tested: {outcome}")
    return None


def _new_record(
    cycle: BakingCycle,
    node_class: NodeClass,
    recipe: BakeRecipe,
    previous: BakeRecord | None,
    most_expensive: FleetOverride,
) -> BakeRecord:
    """Return the record of a bake that begins now. It keeps what ``previous`` knows about the earlier images."""
    record = BakeRecord(
        bake=format_bake_id(recipe.id, cycle.now),
        began_or_failed_at=cycle.now,
        offering=(most_expensive.instance_type, most_expensive.zone),
        generation=node_class.meta.generation,
        handled_request=node_class.meta.annotations.get(names.BAKE_NOW, ""),
        is_user_requested=is_bake_requested(node_class, previous),
    )
    if previous is None:
        return record
    return record.with_history_of(previous, existing_images=[image.id for image in cycle.baking.images])


def is_bake_requested(node_class: NodeClass, record: BakeRecord | None) -> bool:
    """Return whether `joinery bake` has asked for a bake that has not begun."""
    request = node_class.meta.annotations.get(names.BAKE_NOW, "")
    handled_request = record.handled_request if record is not None else ""
    return bool(request) and request != handled_request
