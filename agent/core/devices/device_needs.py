"""Checks whether a node has the DRA devices that a resource name stands for.

The name is one of these:

* ``devices.joinery.sh/gpu.nvidia.com``: any device of that driver.
* ``nvidia.com/gpu``: an extended resource, from a device plugin or from the devices of a DeviceClass.
* ``claims.joinery.sh/paused-DIGEST``: devices that satisfy all ResourceClaims of a pod. ``DIGEST`` is their hash.
"""

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

from agent.core.devices.allocation import ClaimVariant, DeviceInventory
from agent.core.devices.claim_registry import ClaimRegistry
from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.pod_claims import PodClaimsIndex
from agent.core.devices.virtual_resources import pause_resource_for
from agent.model.devices import Device, ResourceClaimSpec
from agent.model.kubernetes import Node
from agent.model.resources import DEVICE_RESOURCE_PREFIX


class DeviceNeed(NamedTuple):
    """A resource, and the devices that would provide it."""

    resource: str
    driver: str | None = None
    """If set, any device of this driver will do."""
    variants: tuple[ClaimVariant, ...] = ()
    """Otherwise, the alternative sets of device requests, of which one must be met. Empty for an unknown resource."""


class DeviceNeeds:
    """Turns resources and ResourceClaims into needs, and checks nodes against them."""

    def __init__(self, index: DeviceIndex, registry: ClaimRegistry, pod_claims: PodClaimsIndex) -> None:
        """``registry`` converts ResourceClaims. It remembers them, and ``device_supply`` later counts them on nodes."""
        self.index = index
        self.pod_claims = pod_claims
        self._registry = registry

    def of_resource(self, resource: str) -> DeviceNeed:
        """Return the need for a driver's devices, or for an extended resource."""
        if resource.startswith(DEVICE_RESOURCE_PREFIX):
            return DeviceNeed(resource, driver=resource.removeprefix(DEVICE_RESOURCE_PREFIX))
        return DeviceNeed(resource, variants=self._registry.variants_of(resource))

    def register_claims(self, specs: tuple[ResourceClaimSpec, ...]) -> DeviceNeed:
        """Add one pod's ResourceClaims to the registry, and return their need."""
        return DeviceNeed(pause_resource_for(specs), variants=self._registry.register(specs).variants)

    def register_paused(self, resource: str) -> DeviceNeed:
        """Return the need behind a stored pause, which has only the resource's name."""
        specs = self._specs_by_pause_resource.get(resource)
        return self.of_resource(resource) if specs is None else self.register_claims(specs)

    @cached_property
    def _specs_by_pause_resource(self) -> dict[str, tuple[ResourceClaimSpec, ...]]:
        return {pause_resource_for(claims.specs): claims.specs for claims in self.pod_claims.by_pod.values()}

    def is_met_on(self, need: DeviceNeed, node: Node) -> bool:
        """Return whether a device plugin or a DRA driver provides the resource on the node, allocated or not."""
        if node.allocatable.amount(need.resource):
            return True
        return self.is_met_by(need, self.index.inventories.published.get(node.name, ()))

    def is_met_by(self, need: DeviceNeed, devices: Sequence[Device]) -> bool:
        """Return whether these devices meet the need if all are free. Those with an untolerated taint do not count."""
        if need.driver is not None:
            return any(device.driver == need.driver and self.index.is_usable(device) for device in devices)
        return self.index.fits_any(need.variants, [DeviceInventory(tuple(devices))])
