"""Collects what the ResourceClaims of one snapshot request, so that ``device_supply`` knows which amounts to compute.

Which virtual resources exist depends on the claims: ``claims_as_resources`` can define new ones with each conversion.
``virtual_resources`` lists all kinds. A *variant* is one way to satisfy a set of claims, and a *digest resource* stands
for one particular set. In this module, "claim" always means ResourceClaim.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping

import msgspec

from agent.core.devices.allocation import ClaimVariant
from agent.core.devices.claims_as_resources import ClaimConversion, DeviceDemand, convert_claims
from agent.core.devices.device_index import UNKNOWN_DRIVER, DeviceIndex
from agent.core.devices.variant_requests import min_capacity_consumption
from agent.core.devices.virtual_resources import COUNTER_PREFIX
from agent.model.devices import DeviceRequest, ResourceClaimSpec
from agent.model.resources import DEVICE_RESOURCE_PREFIX


class RequestedResources(msgspec.Struct, frozen=True):
    """What the registered claims request, as far as a node's amounts of the virtual resources depend on it."""

    variants_by_resource: Mapping[str, tuple[ClaimVariant, ...]]
    """The resources whose amount on a node is the number of times that these variants can be allocated there."""
    sizes_by_capacity: Mapping[str, frozenset[int]]
    """The different amounts that requests consume of each capacity of shared devices."""
    largest_counter_requests: Mapping[str, int]
    """The largest request for each ``counter-NAME`` resource, which the partitions of a device compete for."""
    drivers_by_resource: Mapping[str, str]
    """The driver behind each resource that counts requested devices, sorted by resource."""


class ClaimRegistry:
    """Converts claims into resource requests, and collects the ``RequestedResources`` of all that it has converted."""

    def __init__(self, index: DeviceIndex) -> None:
        """Start with the extended resources that DeviceClasses serve, which pods request without a claim."""
        self._index = index
        self._conversion_by_specs: dict[tuple[ResourceClaimSpec, ...], ClaimConversion] = {}
        self._variants_by_resource: dict[str, tuple[ClaimVariant, ...]] = {}
        for resource, device_class in index.class_by_extended_resource.items():
            one_device = DeviceRequest("", device_class.meta.name, device_class.selectors)
            self._variants_by_resource[resource] = (ClaimVariant((one_device,)),)

    def register(self, specs: tuple[ResourceClaimSpec, ...]) -> DeviceDemand:
        """Add these claims, unless they are known, and return the resource requests that stand for them together."""
        if specs not in self._conversion_by_specs:
            conversion = convert_claims(self._index, specs)
            self._conversion_by_specs[specs] = conversion
            if conversion.digest_resource is not None:
                self._variants_by_resource[conversion.digest_resource] = conversion.demand.variants
        return self._conversion_by_specs[specs].demand

    def variants_of(self, resource: str) -> tuple[ClaimVariant, ...]:
        """Return the variants that an extended or digest resource stands for. Empty if it is not defined so far."""
        return self._variants_by_resource.get(resource, ())

    def requested_resources(self) -> RequestedResources:
        """Return what the claims that were registered so far request."""
        return RequestedResources(
            variants_by_resource=dict(self._variants_by_resource),
            sizes_by_capacity=self._sizes_by_capacity(),
            largest_counter_requests=self._largest_requests(COUNTER_PREFIX),
            drivers_by_resource=self._drivers_by_resource(),
        )

    def _sizes_by_capacity(self) -> dict[str, frozenset[int]]:
        sizes: dict[str, set[int]] = defaultdict(set)
        for conversion in self._conversion_by_specs.values():
            for request in conversion.planned_requests:
                for name, amount in min_capacity_consumption(self._index, request).items():
                    sizes[name].add(amount)
        return {name: frozenset(amounts) for name, amounts in sizes.items()}

    def _largest_requests(self, prefix: str) -> dict[str, int]:
        """Return the largest request for each resource whose name has this prefix."""
        largest: Counter[str] = Counter()
        for conversion in self._conversion_by_specs.values():
            for resource, amount in conversion.demand.requests.extended:
                if resource.startswith(prefix) and amount > largest[resource]:
                    largest[resource] = amount
        return dict(largest)

    def _drivers_by_resource(self) -> dict[str, str]:
        drivers = {}
        for resource, device_class in self._index.class_by_extended_resource.items():
            drivers[resource] = self._index.driver_of(device_class.meta.name)
        for resource in self._largest_requests(DEVICE_RESOURCE_PREFIX):
            drivers[resource] = resource.removeprefix(DEVICE_RESOURCE_PREFIX)
        return {resource: driver for resource, driver in sorted(drivers.items()) if driver != UNKNOWN_DRIVER}
