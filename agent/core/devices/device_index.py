"""Answers questions about the cluster's DRA devices that both resource requests and node capacity depend on.

For example: which driver is behind a DeviceClass, and how many shares does a shared device have?

* An *inventory* is the devices of one node or instance type.
* A *shared* device serves several ResourceClaims at once. Each gets a *share* of its *capacities*, such as memory.
* A *partition* is a part of a physical device, such as a MIG slice.
* A *variant* is one way to satisfy a set of ResourceClaims.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from typing import Final

from msgspec.structs import replace

from agent.core.devices.allocation import (
    ClaimVariant,
    DeviceInventory,
    Matcher,
    claim_variants,
    count_allocations,
    is_selected,
)
from agent.core.devices.device_shares import count_free_shares, names_amount_for
from agent.core.devices.inventories import DeviceInventories
from agent.core.scheduling.taints import tolerates
from agent.model.devices import DEVICE_CLASS_RESOURCE_PREFIX, Device, DeviceClass, DeviceRequest, ResourceClaimSpec
from agent.model.kubernetes import Toleration
from agent.model.names import NodeName
from agent.model.resources import DEVICE_RESOURCE_PREFIX

UNKNOWN_DRIVER: Final = ""
"""Stands for the driver of a DeviceClass that selects no known device, or devices of several drivers."""


class DeviceIndex:
    """The DeviceClasses and devices of one snapshot. Its answers never change, so they are cached."""

    def __init__(
        self,
        classes: Sequence[DeviceClass],
        inventories: DeviceInventories,
        matches: Matcher,
        *,
        extended_resources: Collection[str],
        specs: Collection[ResourceClaimSpec],
    ) -> None:
        """Index the DeviceClasses and the devices.

        Args:
            classes: All DeviceClasses.
            inventories: The devices of all nodes and instance types.
            matches: Evaluates CEL selectors.
            extended_resources: The extended resources that pods request.
            specs: The specs of all ResourceClaims and ResourceClaimTemplates.
        """
        self.classes = {device_class.meta.name: device_class for device_class in classes}
        self.inventories = inventories
        self.all_inventories = inventories.all_distinct()
        self.matches = matches
        self.class_by_extended_resource = _classes_serving(extended_resources, classes)
        """The DeviceClass that serves each requested extended resource, if any does."""
        self._specs = specs
        self._nodes_cache: dict[tuple[DeviceRequest, ...], tuple[NodeName, ...]] = {}
        self._driver_cache: dict[str, str] = {}

    @cached_property
    def shared_devices(self) -> set[Device]:
        devices: set[Device] = set()
        for inventory in self.all_inventories:
            devices.update(device for device in inventory.free if device.is_shareable)
        return devices

    @cached_property
    def shared_capacities(self) -> set[tuple[str, str]]:
        """The (driver, name) of each capacity of a shared device."""
        capacities: set[tuple[str, str]] = set()
        for device in self.shared_devices:
            capacities.update((device.driver, capacity.name) for capacity in device.capacities)
        return capacities

    @cached_property
    def devices_on_partitioned_nodes(self) -> set[Device]:
        """All free devices, partitions or not, of the inventories that have a free partition."""
        devices: set[Device] = set()
        for inventory in self.all_inventories:
            if any(device.is_partition for device in inventory.free):
                devices.update(inventory.free)
        return devices

    @cached_property
    def drivers_claimed_whole(self) -> set[str]:
        """The drivers whose devices some request takes with ``allocationMode: All``."""
        drivers = {self.driver_of(request.device_class) for request in self._requests if wants_all_devices(request)}
        return drivers - {UNKNOWN_DRIVER}

    @cached_property
    def _requests(self) -> set[DeviceRequest]:
        """The requests of all ResourceClaims whose DeviceClass exists, plus one for each served extended resource."""
        requests: set[DeviceRequest] = set()
        for spec in self._specs:
            for alternatives in spec.requests:
                requests.update(request for request in alternatives if request.device_class in self.classes)
        for device_class in self.class_by_extended_resource.values():
            requests.add(DeviceRequest(name="", device_class=device_class.meta.name))
        return requests

    @cached_property
    def _toleration_sets(self) -> set[tuple[Toleration, ...]]:
        return {request.tolerations for request in self._requests}

    @cached_property
    def _defaulted_capacities(self) -> set[str]:
        """The shared capacities, such as ``gpu.nvidia.com/memory``, for which some request names no amount.

        Such a request gets the default amount, so shares are counted in that size instead of the smallest one.
        """
        defaulted = set()
        for driver, name in self.shared_capacities:
            requests = (request for request in self._requests if self.driver_of(request.device_class) == driver)
            if not all(names_amount_for(request, driver, name) for request in requests):
                defaulted.add(name)
        return defaulted

    def driver_of(self, class_name: str) -> str:
        """Return the name of the only driver whose devices the DeviceClass selects, or ``UNKNOWN_DRIVER``.

        Raises:
            KeyError: The DeviceClass does not exist.
        """
        if class_name not in self._driver_cache:
            selectors = self.classes[class_name].selectors
            drivers: set[str] = set()
            for inventory in self.all_inventories:
                for device in (*inventory.free, *inventory.taken):
                    if device.driver not in drivers and is_selected(selectors, device, self.matches):
                        drivers.add(device.driver)
            self._driver_cache[class_name] = drivers.pop() if len(drivers) == 1 else UNKNOWN_DRIVER
        return self._driver_cache[class_name]

    def fits_any(self, variants: tuple[ClaimVariant, ...], inventories: Iterable[DeviceInventory]) -> bool:
        """Return whether one of the variants can be allocated from one of the inventories."""
        return any(count_allocations(variants, inventory, self.matches) for inventory in inventories)

    def exceeds_device_limit(self, variant: ClaimVariant, inventory: DeviceInventory) -> bool:
        """Return whether the variant fits, except that ``allocationMode: All`` takes more devices than a claim may."""
        if not variant.claims_for_all:
            return False
        without_limit = replace(variant, claims_for_all=())  # the limit applies only to the claims in that field
        return self.fits_any((without_limit,), [inventory]) and not self.fits_any((variant,), [inventory])

    def is_usable(self, device: Device) -> bool:
        """Return whether the device has no taints, or some request tolerates them."""
        return not device.taints or any(tolerates(tolerations, device.taints) for tolerations in self._toleration_sets)

    def device_counts(self, inventory: DeviceInventory) -> Counter[str]:
        """Count each ``devices.joinery.sh/DRIVER``: a shared device once per free share, and an unusable one as 0."""
        consumed = dict(inventory.consumed)  # refers to each device by its index in `inventory.free`
        counts: Counter[str] = Counter()
        for device_index, device in enumerate(inventory.free):
            shares = 1
            if device.is_shareable:
                shares = count_free_shares(device, device_index, consumed, self._defaulted_capacities)
            counts[DEVICE_RESOURCE_PREFIX + device.driver] += shares if self.is_usable(device) else 0
        return counts

    def nodes_with_devices(self, requests: tuple[DeviceRequest, ...]) -> tuple[NodeName, ...]:
        """Return the nodes that have published devices for each of the requests, whether or not they are allocated."""
        if any(request.device_class not in self.classes for request in requests):
            return ()
        if requests in self._nodes_cache:
            return self._nodes_cache[requests]

        specs = [ResourceClaimSpec(requests=((request,),)) for request in requests]
        variants_per_request = [tuple(claim_variants((spec,), self.classes)) for spec in specs]
        node_names = []
        for node_name, devices in sorted(self.inventories.published.items()):
            inventory = DeviceInventory(free=devices)
            if all(self.fits_any(variants, [inventory]) for variants in variants_per_request):
                node_names.append(node_name)
        self._nodes_cache[requests] = tuple(node_names)
        return self._nodes_cache[requests]


def wants_all_devices(request: DeviceRequest) -> bool:
    """Return whether the request has ``allocationMode: All``."""
    return request.count is None


def _classes_serving(extended_resources: Collection[str], classes: Sequence[DeviceClass]) -> dict[str, DeviceClass]:
    """Return the DeviceClass that serves each of the resources, for those that have one."""
    class_by_resource = {}
    for resource in sorted(extended_resources):
        serving = [device_class for device_class in classes if _can_serve(device_class, resource)]
        if serving:
            class_by_resource[resource] = min(serving, key=_newest_first_then_by_name)
    return class_by_resource


def _can_serve(device_class: DeviceClass, resource: str) -> bool:
    return resource in (DEVICE_CLASS_RESOURCE_PREFIX + device_class.meta.name, device_class.extended_resource)


def _newest_first_then_by_name(device_class: DeviceClass) -> tuple[float, str]:
    """Return a sort key. A DeviceClass without a creation time counts as the newest."""
    created_at = device_class.meta.created_at
    timestamp = created_at.timestamp() if created_at else math.inf
    return -timestamp, device_class.meta.name
