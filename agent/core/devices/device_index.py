"""Answers questions about the cluster's DRA devices that both resource requests and node capacity depend on.

For example: which driver is behind a DeviceClass, and how many shares does a shared device have? A *shared* device
serves several ResourceClaims at once. An *inventory* is the devices of one node or instance type. ``allocation``
defines capacities, counters and variants.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from agent.core.devices.allocation import (
    MAX_ALLOCATIONS,
    ClaimVariant,
    Consumable,
    DeviceInventory,
    Matcher,
    claim_variants,
    count_allocations,
    is_selected,
)
from agent.core.devices.inventories import DeviceInventories
from agent.core.scheduling.taints import tolerates
from agent.model.devices import (
    DEVICE_CLASS_RESOURCE_PREFIX,
    Device,
    DeviceClass,
    DeviceRequest,
    ResourceClaimSpec,
    qualify_name,
)
from agent.model.names import NodeName
from agent.model.resources import DEVICE_RESOURCE_PREFIX

UNKNOWN_DRIVER: Final = ""
"""Stands for the driver of a DeviceClass that selects no known device, or devices of several drivers."""


class DeviceIndex:
    """The DeviceClasses and devices of one snapshot. Its answers never change after construction."""

    def __init__(
        self,
        classes: Sequence[DeviceClass],
        inventories: DeviceInventories,
        matches: Matcher,
        *,
        extended_resources: Collection[str],
        specs: Iterable[ResourceClaimSpec],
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

        self._nodes_cache: dict[tuple[DeviceRequest, ...], tuple[NodeName, ...]] = {}
        self._driver_cache: dict[str, str] = {}

        self.class_by_extended_resource = _classes_serving(extended_resources, classes)
        """The DeviceClass that serves each requested extended resource, if any does."""

        self.shared_devices: set[Device] = set()
        self.devices_on_partitioned_nodes: set[Device] = set()
        """All free devices, partitions or not, of the nodes and instance types that have partitions."""
        for inventory in self.all_inventories:
            self.shared_devices.update(device for device in inventory.free if device.is_shareable)
            if any(device.counters for device in inventory.free):
                self.devices_on_partitioned_nodes.update(inventory.free)
        self.shared_capacities: set[tuple[str, str]] = set()
        """The (driver, name) of each capacity of a shared device."""
        for device in self.shared_devices:
            self.shared_capacities.update((device.driver, capacity.name) for capacity in device.capacities)

        requests = self._distinct_requests(specs)
        # From here on, ``driver_of`` is called, which needs the attributes above.
        self._toleration_sets = {request.tolerations for request in requests}
        self._defaulted_capacities = self._capacities_omitted_by(requests)
        """The capacities of shared devices for which some request names no amount, and so consumes the default."""
        requests_for_all = filter(wants_all_devices, requests)
        drivers = {self.driver_of(request.device_class) for request in requests_for_all}
        self.drivers_claimed_whole = drivers - {UNKNOWN_DRIVER}
        """The drivers whose devices some request takes with ``allocationMode: All``."""

    def _distinct_requests(self, specs: Iterable[ResourceClaimSpec]) -> set[DeviceRequest]:
        """Return the requests of all claims whose DeviceClass exists, plus one for each served extended resource."""
        requests: set[DeviceRequest] = set()
        for spec in specs:
            for alternatives in spec.requests:
                requests.update(request for request in alternatives if request.device_class in self.classes)
        for device_class in self.class_by_extended_resource.values():
            requests.add(DeviceRequest("", device_class.meta.name))
        return requests

    def _capacities_omitted_by(self, requests: Collection[DeviceRequest]) -> set[str]:
        """Return the capacities of shared devices for which some request for their driver names no amount."""
        omitted = set()
        for driver, capacity_name in self.shared_capacities:
            for request in requests:
                if self.driver_of(request.device_class) != driver:
                    continue
                if all(qualify_name(name, driver) != capacity_name for name, _ in request.capacity):
                    omitted.add(capacity_name)
        return omitted

    def driver_of(self, class_name: str) -> str:
        """Return the name of the only driver whose devices the DeviceClass selects, or ``UNKNOWN_DRIVER``."""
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

    def is_usable(self, device: Device) -> bool:
        """Return whether the device has no taints, or some request tolerates them."""
        return not device.taints or any(tolerates(tolerations, device.taints) for tolerations in self._toleration_sets)

    def device_counts(self, inventory: DeviceInventory) -> Counter[str]:
        """Return the amount of each ``devices.joinery.sh/DRIVER``. A shared device counts once for each free share.

        Do not cache the result, because ``device_supply`` adds to it.
        """
        consumed = dict(inventory.consumed)
        counts: Counter[str] = Counter()
        for device_index, device in enumerate(inventory.free):
            shares = self._free_shares(device, device_index, consumed) if device.is_shareable else 1
            counts[DEVICE_RESOURCE_PREFIX + device.driver] += shares if self.is_usable(device) else 0
        return counts

    def _free_shares(self, device: Device, device_index: int, consumed: Mapping[Consumable, int]) -> int:
        """Return how many more requests a shared device can serve. ``device_index`` is its index in its inventory."""
        shares = MAX_ALLOCATIONS
        for capacity in device.capacities:
            # If some request names no amount, every share is planned with the size that such a request gets. Otherwise
            # a share has the smallest allowed size: 16 GiB are 4 shares by a default of 4 GiB, or 16 by a minimum of 1.
            default_size = capacity.total if capacity.default is None else capacity.default
            share_size = default_size if capacity.name in self._defaulted_capacities else capacity.minimum
            if share_size:
                remaining = max(0, capacity.total - consumed.get((device_index, capacity.name), 0))
                shares = min(shares, remaining // share_size)
        return shares

    def nodes_with_devices(self, requests: tuple[DeviceRequest, ...]) -> tuple[NodeName, ...]:
        """Return the nodes that have published devices for each of the requests, whether or not they are allocated."""
        if any(request.device_class not in self.classes for request in requests):
            return ()
        if requests in self._nodes_cache:
            return self._nodes_cache[requests]

        variants_per_request = []
        for request in requests:
            spec = ResourceClaimSpec(requests=((request,),))
            variants_per_request.append(tuple(claim_variants((spec,), self.classes)))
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
    """Return the DeviceClass that serves each of the resources. Of several, the newest wins, then the first by name."""
    by_name_descending = sorted(classes, key=lambda device_class: device_class.meta.name, reverse=True)
    winner_last = sorted(by_name_descending, key=_creation_timestamp)
    class_by_resource = {}
    for device_class in winner_last:
        for resource in (DEVICE_CLASS_RESOURCE_PREFIX + device_class.meta.name, device_class.extended_resource):
            if resource in extended_resources:
                class_by_resource[resource] = device_class
    return class_by_resource


def _creation_timestamp(device_class: DeviceClass) -> float:
    """Return when the DeviceClass was created. One without a creation time counts as the newest."""
    created_at = device_class.meta.created_at
    return created_at.timestamp() if created_at else math.inf
