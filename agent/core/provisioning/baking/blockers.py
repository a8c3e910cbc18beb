"""Says what keeps Joinery from launching an instance for baking, such as its cost or a quota that pods need.

A *builder* is an instance whose disk becomes a baked image (an AMI), and a *test node* boots that image first.
``is_requested`` means that the user has asked for the bake with `joinery bake`.
"""

from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.lifecycle.image_bakes import builder_capacity
from agent.core.lifecycle.image_bakes.bake_recipes import BakeRecipe
from agent.core.provisioning.baking.cycle import BakingCycle
from agent.core.provisioning.baking.image_test_offerings import cheapest_test_node
from agent.core.provisioning.baking.vcpu_quotas import why_quota_is_tight
from agent.core.provisioning.provisioner import may_launch
from agent.model import names
from agent.model.ec2 import Instance, NodeClass

HELD_BACK: Final = "Braked"
"""The reason code for a launch that is held back, usually by a limit or a quota. Users' programs read this value."""
MAX_TEST_NODE_PRICE: Final = 1_000_000_000
"""The most nano-dollars per hour for a test node unless its class has ``bake: true``: $1, or five cents per test."""
_MAX_INSTANCES_PER_HOUR: Final = 8
"""The most builders and test nodes for one class in an hour, even if something keeps erasing the class's records."""


class Blocker(NamedTuple):
    """Why nothing is launched. The code and message become those of the EC2NodeClass's condition Baked."""

    code: str
    message: str
    until: datetime | None = None
    """When it is worth trying again, if that is known."""


class Delay(NamedTuple):
    """The launch has to wait for a later cycle. Unlike a ``Blocker``, this is not shown to the user."""

    until: datetime | None = None
    """When to try again, or None if the wait ends with a change that causes a new cycle anyway."""


def has_opted_in(cycle: BakingCycle, node_class: NodeClass) -> bool:
    """Return whether the class has ``bake: true``, which allows a test node at any price."""
    return cycle.baking.classes[node_class.name].is_wanted


def why_baking_is_blocked(
    cycle: BakingCycle, node_class: NodeClass, recipe: BakeRecipe, *, is_requested: bool
) -> Blocker | None:
    """Return why the class gets neither a builder nor a test node, or None if it may get them.

    Whatever blocks the test node blocks the builder too, because an untested image is never used.
    """
    snapshot = cycle.cluster.snapshot
    if snapshot.configmap.paused:
        return Blocker("Paused", "nothing is baked until `joinery resume`")
    if snapshot.network_tests is None:
        cause = f"no image can be tested without DaemonSet {names.NETWORK_TEST}"
        return Blocker("NoNetworkTest", f"{cause}; to create it: `joinery install`")

    cheapest = cheapest_test_node(cycle.cluster, node_class, recipe.base_image)
    if cheapest is None:
        return Blocker(
            "NotSuited",
            "no image is baked, because the EC2NodeClass's NodePools allow only reserved capacity, which a node that "
            "tests the image would take from pods",
        )
    instance_type, offering = cheapest
    if offering.price_nano_usd > MAX_TEST_NODE_PRICE and not has_opted_in(cycle, node_class):
        cause = (
            "Joinery does not bake (prebuild) an AMI that would start nodes faster, because testing each AMI takes a "
            f"few minutes on a node that costs ${offering.price_nano_usd / 1e9:.2f}/h"
        )
        return Blocker("NotSuited", f"{cause}; set spec.bake: true in the EC2NodeClass to bake anyway")

    return _why_hourly_limit_blocks(cycle, node_class) or why_quota_blocks(
        cycle, node_class, instance_type, offering.capacity_type, is_requested=is_requested
    )


def _why_hourly_limit_blocks(cycle: BakingCycle, node_class: NodeClass) -> Blocker | None:
    launch_times = sorted(instance.launched_at for instance in _baking_instances_of(cycle, node_class))
    if len(launch_times) < _MAX_INSTANCES_PER_HOUR:
        return None
    next_allowed_at = launch_times[-_MAX_INSTANCES_PER_HOUR] + timedelta(hours=1)
    message = (
        f"baking continues within an hour: Joinery has reached its hourly limit of {_MAX_INSTANCES_PER_HOUR} "
        "instances for building and testing this EC2NodeClass's images"
    )
    return Blocker(HELD_BACK, message, until=next_allowed_at) if cycle.now < next_allowed_at else None


def why_quota_blocks(
    cycle: BakingCycle, node_class: NodeClass, instance_type: str, capacity_type: str, *, is_requested: bool
) -> Blocker | None:
    """Return why EC2's vCPU quota forbids such an instance for baking, or None if it does not."""
    if quota_errors := builder_capacity.active_quota_errors(cycle.cluster, instance_type, capacity_type):
        return Blocker(HELD_BACK, "EC2's vCPU quota is used up", until=max(error.until for error in quota_errors))
    if is_requested:
        return None  # with `joinery bake`, even the vCPUs that are otherwise left to pods may be used
    cause = why_quota_is_tight(cycle.cluster, node_class.name, instance_type, capacity_type)
    return (
        Blocker("TightQuota", f"{cause}; raise the quota, or build the AMI anyway: `joinery bake`") if cause else None
    )


def may_launch_now(cycle: BakingCycle, node_class: NodeClass) -> bool:
    """Return whether a builder or a test node may be launched for the class in this cycle.

    Only one is launched at a time, across all classes. The class must also wait until the builders of its finished
    bakes are terminated.
    """
    snapshot = cycle.cluster.snapshot
    if not may_launch(snapshot) or any(key.startswith(builder_capacity.BUILDER_BUSY_PREFIX) for key in snapshot.busy):
        return False
    if cycle.has_launch:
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
