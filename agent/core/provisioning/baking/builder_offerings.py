"""Chooses cheap offerings for a *builder*: the instance that boots the *base image*, and whose disk becomes an AMI.

An *offering* is an instance type in one zone with one capacity type. Prices are in nano-dollars per hour.
"""

from typing import Final, NamedTuple

from agent.core.lifecycle.image_bakes import bake_recipes
from agent.core.provisioning.node_templates import MIN_NODE_MEMORY_MIB
from agent.core.scheduling.offerings import best_subnets, can_boot_image, is_exhausted
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import FleetOverride, Image, NodeClass

_MAX_BUILDER_TYPES: Final = 5
"""How many instance types EC2 may choose from for a builder."""
MAX_BUILDER_PRICE: Final = 500_000_000
"""The most that a builder may cost: $0.50 per hour."""
_MAX_PRICE_FACTOR: Final = 2
"""The fallback offerings of a builder cost at most this many times as much as the cheapest one."""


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
    """Return EC2's own price, without NodeOverlays, of every on-demand offering that could be a builder now."""
    snapshot = cluster.snapshot
    capacity_errors = [error for error in snapshot.in_process_state.capacity_errors if error.until > snapshot.now]
    subnet_by_zone = best_subnets(node_class.subnets, capacity_errors)
    pool_requirements = [Requirements.of(pool.requirements) for pool in bake_recipes.pools_of(cluster, node_class)]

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
                # The list price is set only if a NodeOverlay has changed the price.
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
