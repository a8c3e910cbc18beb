"""Chooses the NodePool and the offerings for a *test node*, which boots a baked image before any pod's node does.

That image was baked from the EC2NodeClass's own AMI, the *base image*, and so boots on the same instance types. The
launch is therefore planned for the base image, and ``image_test_launch`` swaps in the image to test.

* ``cheapest_test_node`` tells ``blockers`` whether a test is possible at all, and what it costs.
* ``cheapest_launch`` gives ``image_test_launch`` its launch, and tells ``builder_launch`` whether limits allow one.

Both must rule out the same offerings: reserved ones, which pods need, and those that cannot boot the base image.

An *offering* is an instance type in one zone with one capacity type. Prices are in nano-dollars per hour.
A *mask* is a set of offerings, as the bits of an int, in which lower bits are cheaper.
"""

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.lifecycle.image_bakes import bake_recipes
from agent.core.lifecycle.unexpected_daemonsets import expected_daemonsets
from agent.core.provisioning.bin_packing.index_cache import OfferingIndexInput, cached_indexes
from agent.core.provisioning.bin_packing.launch_offerings import narrow_to_one_launch
from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES, OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit
from agent.core.provisioning.bin_packing.pool_offerings import PoolOffering
from agent.core.provisioning.launch_drafts.factory import LaunchFactory
from agent.core.provisioning.launch_drafts.fleet_overrides import with_fleet_overrides
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.node_templates import why_unready
from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.offerings import can_boot_image, is_offering_allowed
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.ec2 import Image, InstanceType, NodeClass, Offering
from agent.model.kubernetes import NodePool, Pod
from agent.model.names import InstanceTypeName
from agent.model.reasons import Reason

POOL_AT_LIMIT: Final = "LimitExceeded"
RATE_LIMITED: Final = "LaunchRate"
"""Two reason codes of ``LimitTracker``, which ``cheapest_launch`` passes on."""
_MAX_PRICE_FACTOR: Final = 2
"""The fallback offerings of a test node cost at most this many times as much as the cheapest one."""


class _LaunchSearch(NamedTuple):
    """What is the same for all pools in one call of ``cheapest_launch``."""

    cluster: ClusterState
    limits: LimitTracker
    base_image: Image
    max_price: int | None


def cheapest_test_node(
    cluster: ClusterState, node_class: NodeClass, base_image: Image
) -> tuple[InstanceTypeName, Offering] | None:
    """Return the cheapest type and offering for a test node, or None if the pools allow only reserved capacity.

    Unlike ``cheapest_launch``, this ignores limits and EC2's capacity errors.
    """
    pool_requirements = [bake_recipes.requirements_of(pool) for pool in bake_recipes.pools_of(cluster, node_class)]
    cheapest: tuple[InstanceTypeName, Offering] | None = None
    lowest_price = math.inf
    for instance_type in cluster.snapshot.instance_types[node_class.name]:
        if offering := _cheapest_offering_below(lowest_price, instance_type, pool_requirements, base_image):
            cheapest = (instance_type.name, offering)
            lowest_price = offering.price_nano_usd
    return cheapest


def _cheapest_offering_below(
    price: float, instance_type: InstanceType, pool_requirements: list[Requirements], base_image: Image
) -> Offering | None:
    """Return the type's cheapest offering that some pool allows for a test node, if it costs less than ``price``."""
    # Prices are compared first, which rules out most of the hundreds of types without looking at their labels.
    cheaper = [offering for offering in instance_type.offerings if offering.price_nano_usd < price]
    if not cheaper:
        return None
    labels = type_labels(instance_type.requirements)
    if not can_boot_image(base_image, labels):
        return None
    usable: list[Offering] = []
    for requirements in filter(labels.overlaps, pool_requirements):
        usable += [each for each in cheaper if is_offering_allowed(requirements, each) and not each.reservation]
    return min(usable, key=lambda offering: offering.price_nano_usd, default=None)


def cheapest_launch(
    cluster: ClusterState, limits: LimitTracker, pools: list[NodePool], base_image: Image, max_price: int | None
) -> Launch | Reason:
    """Return the launch of the base image in the pool where that is cheapest, or the first pool's reason if none can.

    ``pools`` must not be empty. A ``max_price`` of None means any price.
    """
    outcomes = list(_test_launch_per_pool(_LaunchSearch(cluster, limits, base_image, max_price), pools))
    launches = [outcome for outcome in outcomes if isinstance(outcome, Launch)]
    if not launches:
        return outcomes[0]
    return min(launches, key=lambda launch: (launch.price_nano_usd, launch.draft.pool))


def _test_launch_per_pool(search: _LaunchSearch, pools: list[NodePool]) -> Iterator[Launch | Reason]:
    """Yield for each pool the launch of a cheap node within all limits, or the reason why there is none."""
    inputs = search.limits.inputs
    daemons = search.cluster.once(_daemon_pods)
    index_inputs = (
        OfferingIndexInput((pool,), (inputs.instance_types[pool.node_class],), BASE_RESOURCES, daemons)
        for pool in pools
    )
    # ``cached_indexes`` caches the indexes between cycles. That matters, as a pool may be at its limit for weeks.
    for pool, offerings in zip(pools, cached_indexes(*index_inputs), strict=True):
        if unready_reason := why_unready(pool, inputs):
            yield unready_reason
        else:
            yield _test_launch_in_pool(search, pool, offerings)


def _test_launch_in_pool(search: _LaunchSearch, pool: NodePool, offerings: OfferingIndex) -> Launch | Reason:
    price_text = "" if search.max_price is None else " at a low enough price"
    no_suitable_type = Reason(
        "InsufficientCapacity",
        f"NodePool {pool.name} cannot launch an instance type to test the AMI on{price_text} right now; Joinery will "
        "try again",
    )
    suitable = _suitable_mask(search, offerings)
    if not suitable:
        return no_suitable_type
    allowed = suitable & search.limits.mask_within_limits(offerings)
    if reason := _why_over_limit(search.limits, pool, offerings, suitable, allowed):
        return reason
    if not allowed:
        return no_suitable_type
    return _build_launch(search, offerings, allowed) or no_suitable_type


def _suitable_mask(search: _LaunchSearch, offerings: OfferingIndex) -> OfferingMask:
    """Return the offerings that could be a test node now if there were no limits."""
    base_image = search.base_image

    def can_be_test_node(entry: PoolOffering) -> bool:
        return not entry.offering.reservation and can_boot_image(base_image, type_labels(entry.type.requirements))

    suitable = (
        offerings.mask_where(can_be_test_node)
        & offerings.usable_mask
        & ~offerings.mask_of_capacity_errors(search.limits.inputs.current_capacity_errors)
    )
    return suitable if search.max_price is None else suitable & offerings.mask_up_to_price(search.max_price)


def _why_over_limit(
    limits: LimitTracker, pool: NodePool, offerings: OfferingIndex, suitable: OfferingMask, allowed: OfferingMask
) -> Reason | None:
    """Return the limit that forbids the launch, or None. ``allowed`` is the part of ``suitable`` within the limits."""
    # A shortcut for a full pool: ``why_forbidden`` finds that too, but walks through all nodes for its message.
    if limits.is_pool_full(offerings, pool.name, suitable):
        return Reason(POOL_AT_LIMIT, f"NodePool {pool.name} is at its limit")
    # If no offering is allowed, ask about the suitable ones to learn which limit rules them out.
    forbidden = limits.why_forbidden(offerings, pool.name, allowed or suitable)
    if forbidden is None:
        return None
    return Reason(
        forbidden.code,
        f"spec.limits of NodePool {pool.name}, or a cluster-wide limit in Joinery's settings, does not allow "
        "another node",
    )


def _build_launch(search: _LaunchSearch, offerings: OfferingIndex, allowed: OfferingMask) -> Launch | None:
    """Return the launch of the cheapest allowed offerings, or None if none of them would get the base image."""
    # Allow fallbacks, because EC2 may lack the cheapest offering for days, as is common for spot.
    lowest_price = offerings.by_price[lowest_bit(allowed)].price
    mask = narrow_to_one_launch(offerings, allowed & offerings.mask_up_to_price(_MAX_PRICE_FACTOR * lowest_price))
    # Any ID will do: pods refer to their launch by it, and a test node has none.
    launch = LaunchFactory(search.limits.inputs).build_launch(offerings, mask, launch_id=0)
    [launch] = with_fleet_overrides(search.cluster, [launch])
    # Each type gets the class's newest AMI that it can boot. If the class has several, that may not be the base image.
    candidates = tuple(override for override in launch.candidates if override.image_id == search.base_image.id)
    return replace(launch, candidates=candidates) if candidates else None


def _daemon_pods(cluster: ClusterState) -> tuple[Pod, ...]:
    return build_daemonset_pods(expected_daemonsets(cluster), cluster.bound_pods)
