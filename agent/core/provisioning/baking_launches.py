"""Plans the launch of a builder or a test node, or says what prevents it.

A *builder* is an instance whose disk becomes a baked image (an AMI), and a *test node* boots that image first.
``image_baking`` decides when such an instance is needed, and ``baking_instances`` chooses its type.
This module checks that the launch takes nothing that pods need, such as the rest of a limit or of EC2's quota.

A ``Reason`` that is returned here becomes the reason and message of the EC2NodeClass's condition Baked.
Its code "Braked" is no typo: it means that the launch is held back, usually by a limit or a quota.
"""

from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle import image_bakes, image_tests
from agent.core.lifecycle.image_bakes import BakeRecipe
from agent.core.provisioning import baking_instances
from agent.core.provisioning.baking_cycle import BakingCycle
from agent.core.provisioning.limits import LAUNCH_RATE_WINDOW
from agent.core.provisioning.provisioner import may_launch
from agent.core.state.cluster import object_ref
from agent.model import actions, names
from agent.model.baking.bake_ids import format_bake_id
from agent.model.baking.records import BakeRecord
from agent.model.ec2 import FleetOverride, Instance, NodeClass
from agent.model.reasons import Reason

_MAX_INSTANCES_PER_HOUR: Final = 8
"""The most builders and test nodes for one class in an hour, even if something keeps erasing the class's records."""


def plan_builder(
    cycle: BakingCycle,
    node_class: NodeClass,
    recipe: BakeRecipe,
    records: dict[str, BakeRecord],
    cause: str,
    *,
    are_records_saved: bool,
) -> Reason:
    """Plan a builder's launch if that is allowed now, and return the status. ``cause`` says why it is needed.

    ``records`` are the class's bake records by architecture. A launch that is only delayed briefly has the same status
    as one that is planned.
    """
    architecture = recipe.base_image.architecture
    previous_record = records.get(architecture)
    is_requested = is_bake_requested(node_class, previous_record)
    if blocker := _why_baking_is_blocked(cycle, node_class, recipe, is_requested=is_requested):
        return blocker
    offerings = _choose_builder_offerings(cycle, node_class, recipe, is_requested=is_requested)
    if isinstance(offerings, Reason):
        return offerings

    if cycle.usage.check_cluster_limits() is not None:
        # A cluster-wide limit forbids any launch now. If that limit is launchesPerMinute, decide again when it ends.
        if (allowed_at := cycle.usage.next_launch_at()) is not None:
            cycle.wake_times.append(allowed_at)
    elif are_records_saved and _may_launch(cycle, node_class):
        # The builder counts as the most expensive offering that EC2 may choose.
        most_expensive = offerings[-1]
        record = _new_record(cycle, node_class, recipe, previous_record, most_expensive.override)
        launch = actions.LaunchBuilder(
            reason=Reason("Baking", f"bakes an {architecture} image for EC2NodeClass {node_class.name}: {cause}"),
            name=node_class.name,
            node_class=object_ref(node_class.meta),
            architecture=architecture,
            records=records | {architecture: record},
            containers=recipe.container_images,
            candidates=tuple(offering.override for offering in offerings),
            price_nano_usd=most_expensive.price,
        )
        cycle.actions.append(launch)
    return Reason("Baking", "a builder is being launched")


def _choose_builder_offerings(
    cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe, *, is_requested: bool
) -> list[baking_instances.PricedOverride] | Reason:
    """Return the offerings for a builder within the limits and quotas, cheapest first, or why there are none."""
    settings = cycle.cluster.snapshot.settings
    # A cluster may be at a limit for weeks, so the limits are checked before the slower choice of a builder.
    at_cluster_limit = Reason("Braked", "maxNodes or maxPricePerHour does not allow a builder")
    if cycle.pods_hit_cluster_limit or cycle.usage.node_count >= settings.max_nodes:
        return at_cluster_limit

    # An image that cannot be tested is never used. This launch only checks the pools' limits, and is discarded.
    pools = image_bakes.pools_of(cycle.cluster, node_class)
    test_launch = baking_instances.plan_test_node_launch(
        cycle.cluster,
        cycle.usage,
        pools,
        recipe.base_image,
        tested_image_id="",
        expires_at=cycle.now,
        max_price=None,
    )
    if isinstance(test_launch, Reason) and test_launch.code == "LimitExceeded":
        return Reason("Braked", f"no image could be tested: {test_launch}")

    offerings = baking_instances.builder_offerings(cycle.cluster, node_class, recipe.base_image)
    if not offerings:
        max_price = f"${baking_instances.MAX_BUILDER_PRICE / 1e9:.2f}/h"
        return Reason(
            "NoBuilder",
            "no image is baked for now: the temporary instance that builds it must be on-demand and cost at most "
            f"{max_price} (a built-in limit), and no such type is available. Nodes still launch, so no action is "
            "needed",
        )
    cheapest_type = offerings[0].override.instance_type
    if blocker := _why_quota_blocks(cycle, node_class, cheapest_type, "on-demand", is_requested=is_requested):
        return blocker

    if settings.max_price_nano_usd is not None:
        remaining_budget = settings.max_price_nano_usd - cycle.usage.total_price
        offerings = [offering for offering in offerings if offering.price <= remaining_budget]
    if not offerings:
        return at_cluster_limit
    return offerings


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


def launch_test_node(
    cycle: BakingCycle,
    node_class: NodeClass,
    recipe: BakeRecipe,
    record: BakeRecord,
    image_id: str,
    *,
    are_records_saved: bool,
) -> Reason | None:
    """Plan the launch of a test node. Return what blocks it, or None if it is planned or only delayed briefly."""
    if blocker := _why_baking_is_blocked(cycle, node_class, recipe, is_requested=record.is_user_requested):
        return blocker
    if cycle.pods_hit_cluster_limit:
        return Reason(
            "Braked",
            "pods are pending because of a cluster-wide limit, so no node is launched to test the baked image for now",
        )

    max_price = None if _has_opted_in(cycle, node_class) else baking_instances.MAX_TEST_NODE_PRICE
    expires_at = cycle.now + image_tests.time_limit(cycle.cluster, record) + image_tests.TEST_NODE_EXPIRY_MARGIN
    pools = image_bakes.pools_of(cycle.cluster, node_class)
    launch = baking_instances.plan_test_node_launch(
        cycle.cluster, cycle.usage, pools, recipe.base_image, image_id, expires_at, max_price
    )
    if isinstance(launch, Reason):
        cycle.wait_until(cycle.now + LAUNCH_RATE_WINDOW)
        return None if launch.code == "LaunchRate" else Reason("Braked", f"no test node is launched: {launch}")

    is_launching_for_pods = bool(cycle.scheduled.launches)
    if are_records_saved and _may_launch(cycle, node_class) and not is_launching_for_pods:
        candidates = tuple(with_image(override, image_id) for override in launch.candidates)
        cycle.actions.append(replace(launch, candidates=candidates))
    return None


def _has_opted_in(cycle: BakingCycle, node_class: NodeClass) -> bool:
    """Return whether the class has ``bake: true``, which allows a test node at any price."""
    return cycle.baking.classes[node_class.name].is_wanted


def _why_baking_is_blocked(
    cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe, *, is_requested: bool
) -> Reason | None:
    """Return why the class gets neither a builder nor a test node, or None if it may get them.

    Whatever blocks the test node blocks the builder too, because an untested image is never used.
    """
    snapshot = cycle.cluster.snapshot
    if snapshot.configmap.paused:
        return Reason("Paused", "nothing is baked until `joinery resume`")
    if snapshot.network_tests is None:
        cause = f"no image can be tested without DaemonSet {names.NETWORK_TEST}"
        return Reason("NoNetworkTest", f"{cause}; to create it: `joinery install`")

    cheapest = baking_instances.cheapest_test_node(cycle.cluster, node_class, recipe.base_image)
    if cheapest is None:
        return Reason(
            "NotSuited",
            "no image is baked, because the EC2NodeClass's NodePools allow only reserved capacity, which a node that "
            "tests the image would take from pods",
        )
    instance_type, offering = cheapest
    if offering.price_nano_usd > baking_instances.MAX_TEST_NODE_PRICE and not _has_opted_in(cycle, node_class):
        cause = (
            "baking is skipped because of its cost: each baked image is tested for a few minutes on a node that "
            f"costs ${offering.price_nano_usd / 1e9:.2f}/h"
        )
        return Reason("NotSuited", f"{cause}; set spec.bake: true in the EC2NodeClass to bake anyway")

    launch_times = sorted(instance.launched_at for instance in _baking_instances_of(cycle, node_class))
    if len(launch_times) >= _MAX_INSTANCES_PER_HOUR:
        next_allowed_at = launch_times[-_MAX_INSTANCES_PER_HOUR] + timedelta(hours=1)
        if cycle.wait_until(next_allowed_at):
            message = (
                f"baking continues within an hour: Joinery has reached its hourly limit of {_MAX_INSTANCES_PER_HOUR} "
                "instances for building and testing this EC2NodeClass's images"
            )
            return Reason("Braked", message)
    return _why_quota_blocks(cycle, node_class, instance_type, offering.capacity_type, is_requested=is_requested)


def _why_quota_blocks(
    cycle: BakingCycle, node_class: NodeClass, instance_type: str, capacity_type: str, *, is_requested: bool
) -> Reason | None:
    """Return why EC2's vCPU quota forbids such an instance for baking, or None if it does not."""
    if quota_errors := image_bakes.active_quota_errors(cycle.cluster, instance_type, capacity_type):
        cycle.wait_until(max(error.until for error in quota_errors))
        return Reason("Braked", "EC2's vCPU quota is used up")
    if is_requested:
        return None  # with `joinery bake`, even the vCPUs that are otherwise left to pods may be used
    cause = baking_instances.why_quota_is_tight(cycle.cluster, node_class.name, instance_type, capacity_type)
    return Reason("TightQuota", f"{cause}; to bake anyway: `joinery bake`") if cause else None


def _may_launch(cycle: BakingCycle, node_class: NodeClass) -> bool:
    """Return whether a builder or a test node may be launched for the class in this cycle.

    Only one is launched at a time, across all classes. The class must also wait until the builders of its finished
    bakes are terminated.
    """
    snapshot = cycle.cluster.snapshot
    if not may_launch(snapshot) or any(key.startswith(image_bakes.BUILDER_BUSY_PREFIX) for key in snapshot.busy):
        return False
    if any(isinstance(action, actions.LaunchBuilder | actions.Launch) for action in cycle.actions):
        return False
    builders = [instance for instance in _baking_instances_of(cycle, node_class) if instance.bake and instance.alive]
    return all(builder.bake in cycle.open_bakes for builder in builders)


def _baking_instances_of(cycle: BakingCycle, node_class: NodeClass) -> list[Instance]:
    """Return the class's builders and test nodes, with the terminated ones, which EC2 lists for about an hour."""
    return [
        instance
        for instance in cycle.cluster.instances_by_id.values()
        if instance.is_for_baking and instance.tags.get(names.TAG_CLASS) == node_class.name
    ]


def is_bake_requested(node_class: NodeClass, record: BakeRecord | None) -> bool:
    """Return whether `joinery bake` has asked for a bake that has not begun."""
    request = node_class.meta.annotations.get(names.BAKE_NOW, "")
    handled_request = record.handled_request if record is not None else ""
    return bool(request) and request != handled_request


def with_image(override: FleetOverride, image_id: str) -> FleetOverride:
    """Return the override with this image, which is either its base image or was baked from that."""
    if image_id == override.image_id:
        return override
    return replace(override, image_id=image_id, base_image_id=override.image_id)
