"""Chooses the two instances that baking an image needs, within the limits and EC2's vCPU quotas.

A *baked image* is an AMI on which everything is already installed, so that nodes start faster. A *builder* instance
boots the EC2NodeClass's own AMI, the *base image*, and its disk becomes the baked image. A *test node* then boots the
baked image before any pod's node does. ``image_baking`` decides when to launch them.

Baking is optional, so both instances are cheap and must leave enough capacity for pods. An *offering* is an instance
type in one zone with one capacity type. All prices are in nano-dollars per hour.
"""

import math
from collections.abc import Iterator
from datetime import datetime
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.lifecycle import image_bakes
from agent.core.lifecycle.unexpected_daemonsets import expected_daemonsets
from agent.core.provisioning.bin_packing.offering_index import (
    BASE_RESOURCES,
    OfferingIndex,
    OfferingIndexInput,
    lowest_bit,
)
from agent.core.provisioning.bin_packing.pool_offerings import PoolOffering
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.node_templates import MIN_NODE_MEMORY_MIB, why_unready
from agent.core.provisioning.nodeclaims import LaunchFactory, as_test_node
from agent.core.provisioning.provisioner import with_fleet_overrides
from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.offerings import best_subnets, can_boot_image, is_exhausted, is_offering_allowed
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.ec2 import FleetOverride, Image, NodeClass, Offering
from agent.model.kubernetes import Node, NodeClaim, NodePool, Pod
from agent.model.names import ClassName, InstanceTypeName
from agent.model.reasons import Reason
from agent.model.vcpu_quotas import quota_group, quota_name

_MAX_BUILDER_TYPES: Final = 5
"""How many instance types EC2 may choose from for a builder."""
MAX_BUILDER_PRICE: Final = 500_000_000
"""The most that a builder may cost: $0.50 per hour."""
MAX_TEST_NODE_PRICE: Final = 1_000_000_000
"""The most that a test node may cost unless its class has ``bake: true``: $1 per hour, or five cents per test."""
_MAX_PRICE_FACTOR: Final = 2
"""The fallback offerings of a builder or test node cost at most this many times as much as the cheapest one."""
_SPARE_VCPUS: Final = 16
"""How much of a quota must stay free. EC2 may need a minute to give the vCPUs of a terminated instance to a node."""
_DEFAULT_BUILDER_VCPUS: Final = 2
"""What a builder counts for while its instance type is not known."""
_MAX_CLAIM_NAME_LENGTH: Final = 63


class PricedOverride(NamedTuple):
    """One offering for a CreateFleet request, with its price."""

    price: int
    override: FleetOverride


def builder_offerings(cluster: ClusterState, node_class: NodeClass, base_image: Image) -> list[PricedOverride]:
    """Return the on-demand offerings to request for a builder, cheapest first; empty if none is cheap enough."""
    prices = _builder_prices(cluster, node_class, base_image)
    offerings = [PricedOverride(price, override) for override, price in prices.items()]
    if not offerings:
        return []
    offerings.sort(key=lambda offering: (offering.price, offering.override.instance_type, offering.override.zone))

    types_by_price = list(dict.fromkeys(offering.override.instance_type for offering in offerings))
    cheapest_types = types_by_price[:_MAX_BUILDER_TYPES]
    max_price = min(_MAX_PRICE_FACTOR * offerings[0].price, MAX_BUILDER_PRICE)
    return [
        offering
        for offering in offerings
        if offering.override.instance_type in cheapest_types and offering.price <= max_price
    ]


def _builder_prices(cluster: ClusterState, node_class: NodeClass, base_image: Image) -> dict[FleetOverride, int]:
    """Return the price of every on-demand offering that could be a builder now."""
    snapshot = cluster.snapshot
    capacity_errors = [error for error in snapshot.in_process_state.capacity_errors if error.until > snapshot.now]
    subnet_by_zone = best_subnets(node_class.subnets, capacity_errors)
    pool_requirements = [Requirements.of(pool.requirements) for pool in image_bakes.pools_of(cluster, node_class)]

    prices: dict[FleetOverride, int] = {}
    for instance_type in snapshot.instance_types[node_class.name]:
        labels = type_labels(instance_type.requirements)
        if not _can_be_builder(labels, base_image):
            continue
        # A builder need not be of a type that the pools allow, so even a GPU image is baked on a small instance.
        # The exception is an image from AWS Marketplace.
        if base_image.is_from_marketplace and not any(
            labels.overlaps(requirements) for requirements in pool_requirements
        ):
            continue
        for offering in instance_type.offerings:
            is_shared_on_demand = offering.capacity_type == "on-demand" and offering.tenancy == "default"
            if not (offering.available and is_shared_on_demand and offering.zone in subnet_by_zone):
                continue
            if not is_exhausted(instance_type, offering, capacity_errors):
                override = FleetOverride(
                    instance_type.name, offering.zone, subnet_by_zone[offering.zone].id, base_image.id
                )
                prices[override] = offering.list_price_nano_usd or offering.price_nano_usd
    return prices


def _can_be_builder(labels: Requirements, base_image: Image) -> bool:
    """Return whether an instance type with these labels boots the image, has enough memory, and has a live console.

    The console output of a Xen type lags, so the failure of its builder might show only at the timeout.
    """
    return (
        can_boot_image(base_image, labels)
        and int(labels.get(names.INSTANCE_MEMORY).only_value or 0) >= MIN_NODE_MEMORY_MIB
        and labels.get("karpenter.k8s.aws/instance-hypervisor").only_value != "xen"
    )


def cheapest_test_node(
    cluster: ClusterState, node_class: NodeClass, base_image: Image
) -> tuple[InstanceTypeName, Offering] | None:
    """Return the cheapest type and offering for a test node, or None if the pools allow only reserved capacity.

    Unlike ``plan_test_node_launch``, this ignores limits and EC2's capacity errors.
    """
    pool_requirements = [image_bakes.requirements_of(pool) for pool in image_bakes.pools_of(cluster, node_class)]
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


def plan_test_node_launch(
    cluster: ClusterState,
    usage: LimitTracker,
    pools: list[NodePool],
    base_image: Image,
    tested_image_id: str,
    expires_at: datetime,
    max_price: int | None,
) -> Launch | Reason:
    """Return the launch of a test node in the pool where it is cheapest, or the first pool's reason if none can.

    ``pools`` must not be empty. ``usage`` is what counts against the limits already. A ``max_price`` of None means any
    price. The launch's candidates still name the base image; the caller replaces it with the tested one.
    """
    outcomes = list(_test_launch_per_pool(cluster, usage, pools, base_image, max_price))
    launches = [outcome for outcome in outcomes if isinstance(outcome, Launch)]
    if not launches:
        return outcomes[0]
    cheapest = min(launches, key=lambda launch: (launch.price_nano_usd, launch.draft.pool))

    draft = as_test_node(cheapest.draft, expires_at)
    # Without the annotation that lists its pods, a NodeClaim does not count for launchesPerMinute.
    annotations = {key: value for key, value in draft.annotations.items() if key != names.LAUNCHED_FOR_PODS}
    annotations[names.TESTED_IMAGE] = tested_image_id
    return replace(
        cheapest,
        reason=Reason("TestingImage", f"tests image {tested_image_id} of EC2NodeClass {draft.node_class}"),
        draft=replace(draft, name=_test_claim_name(draft.name), annotations=annotations),
    )


def _test_claim_name(name: str) -> names.ClaimName:
    """Return the name with the suffix of test nodes. If it gets too long, its random end is the part that is kept."""
    max_stem_length = _MAX_CLAIM_NAME_LENGTH - len(names.TEST_NODE_SUFFIX)
    stem = name[-max_stem_length:].lstrip("-.")
    return names.ClaimName(stem + names.TEST_NODE_SUFFIX)


def _test_launch_per_pool(
    cluster: ClusterState, usage: LimitTracker, pools: list[NodePool], base_image: Image, max_price: int | None
) -> Iterator[Launch | Reason]:
    """Yield for each pool the launch of a cheap node within all limits, or the reason why there is none."""
    inputs = usage.inputs
    daemons = cluster.once(_daemon_pods)
    index_inputs = (
        OfferingIndexInput((pool,), (inputs.instance_types[pool.node_class],), BASE_RESOURCES, daemons)
        for pool in pools
    )
    # ``OfferingIndex.of`` caches the indexes between cycles. That matters, as a pool may be at its limit for weeks.
    for pool, offerings in zip(pools, OfferingIndex.of(*index_inputs), strict=True):
        if unready_reason := why_unready(pool, inputs):
            yield unready_reason
        else:
            yield _test_launch_in_pool(cluster, usage, pool, offerings, base_image, max_price)


def _test_launch_in_pool(
    cluster: ClusterState,
    usage: LimitTracker,
    pool: NodePool,
    offerings: OfferingIndex,
    base_image: Image,
    max_price: int | None,
) -> Launch | Reason:
    def can_be_test_node(entry: PoolOffering) -> bool:
        return not entry.offering.reservation and can_boot_image(base_image, type_labels(entry.type.requirements))

    # ``suitable`` and ``allowed`` are bit masks over ``offerings``, whose lowest bit is the cheapest offering.
    # ``suitable`` could be a test node now, and ``allowed`` is the part of it that is also within the limits.
    suitable = (
        offerings.mask_where(can_be_test_node)
        & offerings.usable_mask
        & ~offerings.mask_of_capacity_errors(usage.inputs.current_capacity_errors)
    )
    if max_price is not None:
        suitable &= offerings.mask_up_to_price(max_price)

    # A shortcut for a full pool: ``why_forbidden`` finds that too, but walks through all nodes for its message.
    # ``baking_launches`` tests for the codes LimitExceeded and LaunchRate, so pass the codes on unchanged.
    if suitable and usage.is_pool_full(offerings, pool.name, suitable):
        return Reason("LimitExceeded", f"NodePool {pool.name} is at its limit")
    allowed = suitable & usage.mask_within_limits(offerings)
    if suitable and (forbidden := usage.why_forbidden(offerings, pool.name, allowed or suitable)):
        return Reason(
            forbidden.code,
            f"spec.limits of NodePool {pool.name}, or a cluster-wide limit in Joinery's settings, does not allow "
            "another node",
        )

    if allowed:
        # Allow fallbacks, because EC2 may lack the cheapest offering for days, as is common for spot.
        lowest_price = offerings.by_price[lowest_bit(allowed)].price
        allowed = offerings.narrow_to_one_launch(allowed & offerings.mask_up_to_price(_MAX_PRICE_FACTOR * lowest_price))
        [launch] = with_fleet_overrides(cluster, [LaunchFactory(usage.inputs).build_launch(offerings, allowed, 0)])
        candidates = tuple(override for override in launch.candidates if override.image_id == base_image.id)
        if candidates:
            return replace(launch, candidates=candidates)
    return Reason("InsufficientCapacity", f"NodePool {pool.name} has no suitable instance type at present")


def _daemon_pods(cluster: ClusterState) -> tuple[Pod, ...]:
    return build_daemonset_pods(expected_daemonsets(cluster), cluster.bound_pods)


def why_quota_is_tight(cluster: ClusterState, node_class: ClassName, instance_type: str, capacity_type: str) -> str:
    """Return a message if one more such instance would leave pods fewer than ``_SPARE_VCPUS`` of EC2's quota.

    Return "" if it would not, or if the quota is not known. Only the cluster's own instances are counted. If others
    fill the quota, the bake ends when EC2 rejects the launch of a node.
    """
    baking = cluster.snapshot.baking
    group = quota_group(instance_type, capacity_type)
    quota = baking.quotas.get(f"{group}/{capacity_type}") if baking is not None else None
    if quota is None:
        return ""
    used = cluster.once(_used_vcpus, group, capacity_type)
    needed = _vcpus_of_type(cluster, node_class, instance_type)
    if quota - used - needed >= _SPARE_VCPUS:
        return ""
    name = quota_name(instance_type, capacity_type)
    return (
        f'EC2\'s quota "{name}" is {quota} vCPUs, and Joinery bakes images only if {_SPARE_VCPUS} of those vCPUs '
        "remain free for nodes"
    )


def _used_vcpus(cluster: ClusterState, group: str, capacity_type: str) -> int:
    """Return how many vCPUs the cluster's nodes and builders use of the quota for a group of instance families."""

    def counts_in_quota(instance_type: str, *, is_spot: bool) -> bool:
        # An instance of unknown type could be in any group.
        is_in_group = not instance_type or quota_group(instance_type, capacity_type) == group
        return is_in_group and is_spot == (capacity_type == "spot")

    nodes_without_claim = [node for node in cluster.snapshot.nodes if cluster.claim_of(node.name) is None]
    nodes: list[NodeClaim | Node] = [*cluster.snapshot.claims, *nodes_without_claim]
    used = 0
    for node in nodes:
        labels = node.meta.labels
        if counts_in_quota(labels.get(names.INSTANCE_TYPE, ""), is_spot=labels.get(names.CAPACITY_TYPE) == "spot"):
            used += node.capacity.cpu_milli // 1000
    for builder in image_bakes.list_builders(cluster):
        # EC2 does not count a stopped instance.
        if builder.state != "stopped" and counts_in_quota(builder.instance_type, is_spot=False):
            node_class = ClassName(builder.tags.get(names.TAG_CLASS, ""))
            used += _vcpus_of_type(cluster, node_class, builder.instance_type)
    return used


def _vcpus_of_type(cluster: ClusterState, node_class: ClassName, type_name: str) -> int:
    instance_type = cluster.find_instance_type(node_class, type_name)
    return instance_type.capacity.cpu_milli // 1000 if instance_type is not None else _DEFAULT_BUILDER_VCPUS
