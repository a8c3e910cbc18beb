"""Expresses ResourceClaims as resource requests, so that bin packing can place their pods by adding up numbers.

For example, a claim for two GPUs of at least 40 GiB requests 2 of ``devices.joinery.sh/gpu.nvidia.com``.
``variant_requests`` computes such amounts. But that count would also admit a node with small GPUs. So the claim also
requests 1 of a *digest resource*, which is named after a hash of this very claim. A node supplies one unit of it for
each time that its devices can satisfy the claim. The digest is left out if counting devices is exact everywhere.

A *variant* is one way to satisfy a set of claims. In this module, "claim" always means ResourceClaim.

An *inventory* is the devices of one node or instance type. From narrowest to widest, ``launchable`` has those of the
instance types that a NodePool allows, ``by_instance_type`` those of all types, and ``all_inventories`` also the nodes'.
"""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from agent.core.devices.allocation import (
    MAX_DEVICES_PER_CLAIM,
    ClaimVariant,
    DeviceInventory,
    claim_variants,
    count_allocations,
    is_selected,
)
from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.unschedulable_reasons import explain_no_instance_type
from agent.core.devices.variant_requests import min_device_count, resource_requests
from agent.core.devices.virtual_resources import digest_resource
from agent.model.devices import DeviceRequest, ResourceClaimSpec
from agent.model.resources import (
    ALLOCATION_RESOURCE_PREFIX,
    DEVICE_RESOURCE_PREFIX,
    TOO_MANY_DEVICES_PREFIX,
    ZERO,
    Resources,
)


class DeviceDemand(msgspec.Struct, frozen=True):
    """The resource requests that stand for a set of claims."""

    requests: Resources = ZERO
    unschedulable_reason: str = ""
    """Why no new node can satisfy the claims, or "" if one can. An existing node may still do."""
    variants: tuple[ClaimVariant, ...] = ()
    """The ways to satisfy the claims that result in exactly these requests."""


class ClaimConversion(NamedTuple):
    """A demand, with what ``claim_registry`` records about it."""

    demand: DeviceDemand
    device_requests: tuple[DeviceRequest, ...] = ()
    """The device requests of the variant that the demand was computed from."""
    digest_resource: str | None = None
    """The resource that stands for ``demand.variants``. None if the demand does not need one."""


def unsatisfiable_demand(reason: str) -> DeviceDemand:
    """Return a demand that no node can satisfy, because it requests a resource that nothing provides."""
    return DeviceDemand(requests=Resources.of({digest_resource(reason): 1}), unschedulable_reason=reason)


def convert_claims(index: DeviceIndex, specs: Sequence[ResourceClaimSpec]) -> ClaimConversion:
    """Convert claims that must be satisfied together, on one node, into resource requests."""
    for spec in specs:
        if reason := _why_unsupported(index, spec):
            return ClaimConversion(unsatisfiable_demand(reason))
    all_variants = tuple(claim_variants(specs, index.classes))
    takes_no_devices = not all_variants[0].requests
    if takes_no_devices:  # as with claims that only have adminAccess
        return ClaimConversion(DeviceDemand())

    # A pod has only one set of resource requests. So plan for one variant, and for those that need the same amounts.
    preferred = _preferred_variant(index, all_variants)
    amounts = resource_requests(index, preferred)
    variants = tuple(variant for variant in all_variants if resource_requests(index, variant) == amounts)

    # Only the inventories that satisfy the claims supply the digest. If no instance type does, none can be launched.
    reason = _why_no_instance_type(index, variants, preferred)
    needs_digest = bool(reason) or not all(
        _is_count_exact(index, variants, amounts, inventory) for inventory in index.all_inventories
    )
    digest = None
    if needs_digest:
        digest = digest_resource(variants, _digest_prefix(index, preferred))
        amounts += Resources.of({digest: 1})
    demand = DeviceDemand(requests=amounts, unschedulable_reason=reason, variants=variants)
    return ClaimConversion(demand=demand, device_requests=preferred.requests, digest_resource=digest)


def _why_unsupported(index: DeviceIndex, spec: ResourceClaimSpec) -> str:
    """Return why Joinery cannot launch a node for the claim, whatever the instance type, or "" if it may."""
    fewest_devices = 0
    for alternatives in spec.requests:
        fewest_devices += min(min_device_count(request) for request in alternatives)
    if fewest_devices > MAX_DEVICES_PER_CLAIM:
        return (
            f"it claims more than {MAX_DEVICES_PER_CLAIM} devices in one ResourceClaim, which is more than "
            "Kubernetes allows; split the ResourceClaim"
        )
    if spec.has_derived_attributes:
        return (
            "its ResourceClaim uses derivedAttributes, which Joinery does not support, so no node is launched for it; "
            "remove them from the ResourceClaim, or add a suitable node yourself"
        )

    for alternatives in spec.requests:
        for request in alternatives:
            if reason := _why_class_unsupported(index, request.device_class):
                return reason
    return ""


def _why_class_unsupported(index: DeviceIndex, class_name: str) -> str:
    device_class = index.classes.get(class_name)
    if device_class is None:
        return (
            f"its DeviceClass {class_name} does not exist; install the DRA driver, or correct deviceClassName in "
            "the ResourceClaim"
        )
    unattached_devices = index.inventories.unattached
    if any(is_selected(device_class.selectors, device, index.matches) for device in unattached_devices):
        return f"the devices of its DeviceClass {class_name} are not tied to one node, so a new node would not help"
    return ""


def _preferred_variant(index: DeviceIndex, variants: Sequence[ClaimVariant]) -> ClaimVariant:
    """Return the first variant that fits an instance type that a NodePool allows.

    Failing that, return the first that fits any node or instance type, and failing that, the first of all.
    """
    for inventories in (index.inventories.launchable, index.all_inventories):
        for variant in variants:
            if index.fits_any((variant,), inventories):
                return variant
    return variants[0]


def _why_no_instance_type(index: DeviceIndex, variants: tuple[ClaimVariant, ...], preferred: ClaimVariant) -> str:
    """Return "" if one of the variants fits an instance type. Otherwise return why the preferred one fits none."""
    if index.fits_any(variants, index.inventories.by_instance_type.values()):
        return ""
    return explain_no_instance_type(preferred, index.classes, index.inventories, index.matches)


def _is_count_exact(
    index: DeviceIndex, variants: tuple[ClaimVariant, ...], amounts: Resources, inventory: DeviceInventory
) -> bool:
    """Return whether simply counting the inventory's devices gives the right number of times that the claims fit.

    It does not if selectors or constraints rule out some of the devices.
    """
    device_counts = index.device_counts(inventory)
    fits_per_driver = [
        device_counts[resource] // amount
        for resource, amount in amounts.extended
        if resource.startswith(DEVICE_RESOURCE_PREFIX)
    ]
    if not fits_per_driver:
        return False  # no request has a known driver, so there is no device count to go by
    return min(fits_per_driver) == count_allocations(variants, inventory, index.matches)


def _digest_prefix(index: DeviceIndex, variant: ClaimVariant) -> str:
    """Return the start of the digest resource's name, which says why an instance type may lack the resource.

    Bin packing knows only resource names, so it chooses its advice to the user by this prefix.
    """
    if any(index.exceeds_device_limit(variant, inventory) for inventory in index.inventories.launchable):
        return TOO_MANY_DEVICES_PREFIX
    return ALLOCATION_RESOURCE_PREFIX
