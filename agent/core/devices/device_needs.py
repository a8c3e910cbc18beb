"""Checks whether a node has the DRA devices that a resource name stands for. Those devices are the name's *need*.

The name is one of these:

* ``devices.joinery.sh/gpu.nvidia.com``: any device of that driver.
* ``nvidia.com/gpu``: an extended resource, from a device plugin or from the devices of a DeviceClass.
* ``claims.joinery.sh/paused-DIGEST``: devices that satisfy all ResourceClaims of a pod. ``DIGEST`` is their hash.

If a node lacks the devices, its NodePool launches no more nodes for them. That *pause* is stored under the name. The
prefix ``paused-`` marks only the third kind of name, and does not mean that there is a pause.
"""

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

from agent.core.devices.allocation import ClaimVariant, DeviceInventory
from agent.core.devices.claim_registry import ClaimRegistry
from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.pod_claims import PodClaimsIndex
from agent.core.devices.virtual_resources import PAUSED_PREFIX, pause_resource_for
from agent.model.devices import Device, ResourceClaimSpec
from agent.model.kubernetes import Node
from agent.model.resources import DEVICE_RESOURCE_PREFIX


class DriverNeed(NamedTuple):
    """Any device of this driver will do."""

    resource: str
    driver: str


class ClaimsNeed(NamedTuple):
    """The devices must satisfy one of the ``variants``, which are alternative sets of device requests."""

    resource: str
    variants: tuple[ClaimVariant, ...]


type DeviceNeed = DriverNeed | ClaimsNeed


class DeviceChecker:
    """Turns resources and ResourceClaims into needs, and checks nodes against them.

    The ``register_`` methods add ResourceClaims to the ``registry``, which decides what ``device_supply`` counts on
    nodes. So call them before ``registry.requested_resources()``. Repeating a call changes nothing.
    """

    def __init__(self, index: DeviceIndex, registry: ClaimRegistry, pod_claims: PodClaimsIndex) -> None:
        self.index = index
        self.pod_claims = pod_claims
        self._registry = registry

    def need_for(self, resource: str) -> DeviceNeed:
        """Return the need for a driver's devices, or for an extended resource. Not for a ``paused-`` name."""
        if resource.startswith(DEVICE_RESOURCE_PREFIX):
            return DriverNeed(resource, driver=resource.removeprefix(DEVICE_RESOURCE_PREFIX))
        return ClaimsNeed(resource, variants=self._registry.variants_of(resource))

    def register_claims(self, specs: tuple[ResourceClaimSpec, ...]) -> DeviceNeed:
        """Add one pod's ResourceClaims to the registry, and return their need."""
        return ClaimsNeed(pause_resource_for(specs), variants=self._registry.register(specs).variants)

    def register_resource(self, resource: str) -> DeviceNeed:
        """Return the need for a name of any kind. If it stands for ResourceClaims, add those to the registry."""
        if not resource.startswith(PAUSED_PREFIX):
            return self.need_for(resource)
        specs = self._specs_by_pause_resource.get(resource)
        if specs is None:
            # No pod has these ResourceClaims any more, and a hash cannot be reversed. No devices meet this need.
            return ClaimsNeed(resource, variants=())
        return self.register_claims(specs)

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
        if isinstance(need, DriverNeed):
            return any(device.driver == need.driver and self.index.is_usable(device) for device in devices)
        return self.index.fits_any(need.variants, [DeviceInventory(tuple(devices))])
