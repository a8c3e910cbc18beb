"""Chooses the NodePool and the offerings for a *test node*, which boots a baked image before any pod's node does.

That image was baked from the EC2NodeClass's own AMI, the *base image*, and so boots on the same instance types.
An *offering* is an instance type in one zone with one capacity type. Prices are in nano-dollars per hour.
A *mask* is a set of offerings, as the bits of an int, in which lower bits are cheaper.
"""

import math
from collections.abc import Iterator
from typing import Final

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
from agent.core.scheduling.requirements import type_labels
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.ec2 import Image, NodeClass, Offering
from agent.model.kubernetes import NodePool, Pod
from agent.model.names import InstanceTypeName
from agent.model.reasons import Reason

POOL_AT_LIMIT: Final = "LimitExceeded"
RATE_LIMITED: Final = "LaunchRate"
"""Two reason codes of ``LimitTracker``, which ``cheapest_launch`` passes on."""
_MAX_PRICE_FACTOR: Final = 2
"""The fallback offerings of a test node cost at most this many times as much as the cheapest one."""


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
        # Prices are compared first, which rules out most of the hundreds of types without looking at their labels.
        cheaper_offerings = [offering for offering in instance_type.offerings if offering.price_nano_usd < lowest_price]
        if not cheaper_offerings:
            continue
        labels = type_labels(instance_type.requirements)
        if not can_boot_image(base_image, labels):
            continue
        for requirements in filter(labels.overlaps, pool_requirements):
            for offering in cheaper_offerings:
                is_usable = is_offering_allowed(requirements, offering) and not offering.reservation
                if is_usable and offering.price_nano_usd < lowest_price:
                    cheapest = (instance_type.name, offering)
                    lowest_price = offering.price_nano_usd
    return cheapest


def cheapest_launch(
    cluster: ClusterState, limits: LimitTracker, pools: list[NodePool], base_image: Image, max_price: int | None
) -> Launch | Reason:
    """Return the launch of the base image in the pool where that is cheapest, or the first pool's reason if none can.

    ``pools`` must not be empty. A ``max_price`` of None means any price.
    """
    outcomes = list(_test_launch_per_pool(cluster, limits, pools, base_image, max_price))
    launches = [outcome for outcome in outcomes if isinstance(outcome, Launch)]
    if not launches:
        return outcomes[0]
    return min(launches, key=lambda launch: (launch.price_nano_usd, launch.draft.pool))


def _test_launch_per_pool(
    cluster: ClusterState, limits: LimitTracker, pools: list[NodePool], base_image: Image, max_price: int | None
) -> Iterator[Launch | Reason]:
    """Yield for each pool the launch of a cheap node within all limits, or the reason why there is none."""
    inputs = limits.inputs
    daemons = cluster.once(_daemon_pods)
    index_inputs = (
        OfferingIndexInput((pool,), (inputs.instance_types[pool.node_class],), BASE_RESOURCES, daemons)
        for pool in pools
    )
    # ``cached_indexes`` caches the indexes between cycles. That matters, as a pool may be at its limit for weeks.
    for pool, offerings in zip(pools, cached_indexes(*index_inputs), strict=True):
        if unready_reason := why_unready(pool, inputs):
            yield unready_reason
        else:
            yield _test_launch_in_pool(cluster, limits, pool, offerings, base_image, max_price)


def _test_launch_in_pool(
    cluster: ClusterState,
    limits: LimitTracker,
    pool: NodePool,
    offerings: OfferingIndex,
    base_image: Image,
    max_price: int | None,
) -> Launch | Reason:
    if suitable := _suitable_mask(limits, offerings, base_image, max_price):
        allowed = suitable & limits.mask_within_limits(offerings)
        if reason := _why_over_limit(limits, pool, offerings, suitable, allowed):
            return reason
        if allowed and (launch := _build_launch(cluster, limits, offerings, allowed, base_image)):
            return launch
    return Reason("InsufficientCapacity", f"NodePool {pool.name} has no suitable instance type at present")


def _suitable_mask(
    limits: LimitTracker, offerings: OfferingIndex, base_image: Image, max_price: int | None
) -> OfferingMask:
    """Return the offerings that could be a test node now if there were no limits."""

    def can_be_test_node(entry: PoolOffering) -> bool:
        return not entry.offering.reservation and can_boot_image(base_image, type_labels(entry.type.requirements))

    suitable = (
        offerings.mask_where(can_be_test_node)
        & offerings.usable_mask
        & ~offerings.mask_of_capacity_errors(limits.inputs.current_capacity_errors)
    )
    return suitable if max_price is None else suitable & offerings.mask_up_to_price(max_price)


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


def _build_launch(
    cluster: ClusterState, limits: LimitTracker, offerings: OfferingIndex, allowed: OfferingMask, base_image: Image
) -> Launch | None:
    """Return the launch of the cheapest allowed offerings, or None if none of them would get the base image."""
    # Allow fallbacks, because EC2 may lack the cheapest offering for days, as is common for spot.
    lowest_price = offerings.by_price[lowest_bit(allowed)].price
    mask = narrow_to_one_launch(offerings, allowed & offerings.mask_up_to_price(_MAX_PRICE_FACTOR * lowest_price))
    [launch] = with_fleet_overrides(cluster, [LaunchFactory(limits.inputs).build_launch(offerings, mask, launch_id=0)])
    candidates = tuple(override for override in launch.candidates if override.image_id == base_image.id)
    return replace(launch, candidates=candidates) if candidates else None


def _daemon_pods(cluster: ClusterState) -> tuple[Pod, ...]:
    return build_daemonset_pods(expected_daemonsets(cluster), cluster.bound_pods)
