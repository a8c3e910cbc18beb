"""Collects what the ResourceClaims of one snapshot request, so that ``device_supply`` knows which amounts to compute.

For example, a claim for two GPUs of at least 40 GiB is converted into requests for 2 of
``devices.joinery.sh/gpu.nvidia.com``, and for 1 of a *digest resource*, which is named after a hash of the claim. The
registry remembers what that name stands for. A node then supplies one unit for each pair of such GPUs that it has.

A *variant* is one way to satisfy a set of claims. In this module, "claim" always means ResourceClaim.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping

import msgspec

from agent.core.devices.allocation import ClaimVariant
from agent.core.devices.claims_as_resources import ClaimConversion, DeviceDemand, convert_claims
from agent.core.devices.device_index import UNKNOWN_DRIVER, DeviceIndex
from agent.core.devices.variant_requests import min_capacity_consumption
from agent.core.devices.virtual_resources import COUNTER_PREFIX
from agent.model.devices import DeviceRequest, ResourceClaimSpec
from agent.model.resources import DEVICE_RESOURCE_PREFIX


class RequestedResources(msgspec.Struct, frozen=True):
    """What the registered claims request, as far as the amounts that a node supplies depend on it."""

    variants_by_resource: Mapping[str, tuple[ClaimVariant, ...]]
    """Such as ``{"nvidia.com/gpu": (one GPU,)}``. A node supplies one unit for each time that it fits a variant."""
    sizes_by_capacity: Mapping[str, frozenset[int]]
    """Such as ``{"memory": {4, 6}}``, if some claims take 4 of a shared device's memory and others take 6.

    A request cannot be split between devices, so these sizes decide how much of a node's capacity may be unusable.
    """
    largest_counter_requests: Mapping[str, int]
    """Such as ``{"claims.joinery.sh/counter-memory": 20}``, for a *counter* that the partitions of a device share.

    A node without partitions supplies a large multiple of this, so that the counter never limits it.
    """
    drivers_by_resource: Mapping[str, str]
    """Such as ``{"nvidia.com/gpu": "gpu.nvidia.com"}``, sorted by resource: which driver must publish the devices."""


class ClaimRegistry:
    """Converts claims into resource requests, and collects the ``RequestedResources`` of all that it has converted."""

    def __init__(self, index: DeviceIndex) -> None:
        """Start with the extended resources that DeviceClasses serve, which pods request without a claim."""
        self._index = index
        self._conversion_by_specs: dict[tuple[ResourceClaimSpec, ...], ClaimConversion] = {}
        self._variants_by_resource: dict[str, tuple[ClaimVariant, ...]] = {}
        for resource, device_class in index.class_by_extended_resource.items():
            one_device = DeviceRequest(name="", device_class=device_class.meta.name, selectors=device_class.selectors)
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
            largest_counter_requests=self._largest_counter_requests(),
            drivers_by_resource=self._drivers_by_resource(),
        )

    def _sizes_by_capacity(self) -> dict[str, frozenset[int]]:
        sizes: dict[str, set[int]] = defaultdict(set)
        for conversion in self._conversion_by_specs.values():
            for request in conversion.device_requests:
                for name, amount in min_capacity_consumption(self._index, request).items():
                    sizes[name].add(amount)
        return {name: frozenset(amounts) for name, amounts in sizes.items()}

    def _largest_counter_requests(self) -> dict[str, int]:
        largest: dict[str, int] = {}
        for resource, amount in self._requested_amounts(COUNTER_PREFIX):
            largest[resource] = max(amount, largest.get(resource, 0))
        return largest

    def _drivers_by_resource(self) -> dict[str, str]:
        drivers = {}
        for resource, device_class in self._index.class_by_extended_resource.items():
            drivers[resource] = self._index.driver_of(device_class.meta.name)
        for resource, _ in self._requested_amounts(DEVICE_RESOURCE_PREFIX):
            drivers[resource] = resource.removeprefix(DEVICE_RESOURCE_PREFIX)
        return {resource: driver for resource, driver in sorted(drivers.items()) if driver != UNKNOWN_DRIVER}

    def _requested_amounts(self, prefix: str) -> Iterator[tuple[str, int]]:
        """Yield each request for a resource whose name has this prefix."""
        for conversion in self._conversion_by_specs.values():
            for resource, amount in conversion.demand.requests.extended:
                if resource.startswith(prefix) and amount > 0:
                    yield resource, amount
