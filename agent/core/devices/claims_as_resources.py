"""Expresses ResourceClaims as resource requests, and a node's devices (its *inventory*) as amounts of those resources.

Joinery's bin packing only adds up numbers, but a ResourceClaim selects devices with CEL expressions and constraints.
So this module invents *virtual resources*, whose sums give the right answer. For example, a claim for two GPUs of at
least 40 GiB requests 2 of ``devices.joinery.sh/gpu.nvidia.com``, and 1 of a resource that stands for this very claim.
A node with eight such GPUs provides 8 and 4. A node with eight small GPUs provides 8 and 0.

The virtual resources are:

* ``devices.joinery.sh/DRIVER`` counts the devices of a driver, or their shares. All claims compete for it.
* ``claims.joinery.sh/DIGEST`` counts how many times one set of claims can be allocated. This captures the claims'
  selectors and constraints. It is left out where counting devices gives the same result.
* ``claims.joinery.sh/all-DRIVER`` keeps other new claims for a driver off a node where one claim takes all devices.
* ``claims.joinery.sh/capacity-NAME`` counts a capacity of shared devices, such as their memory.
* ``claims.joinery.sh/counter-NAME`` counts a counter for which the partitions of a device compete, as with MIG.
* ``claims.joinery.sh/paused-DIGEST`` identifies claims for which a NodePool has paused its launches, because a node
  did not get the expected devices. Every inventory provides it; only that NodePool lists it as missing.
* An extended resource that a DeviceClass serves, such as ``nvidia.com/gpu``, counts the devices of that class.

A *shared* device serves several claims at once, each with one *share* of it. ``allocation`` defines capacities,
counters and variants. In this module, "claim" always means ResourceClaim.
"""

import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Final

import msgspec

from agent.core.devices.allocation import (
    MAX_ALLOCATIONS,
    MAX_DEVICES_PER_CLAIM,
    ClaimVariant,
    DeviceInventory,
    Matcher,
    claim_variants,
    compute_consumed_capacities,
    count_allocations,
    is_selected,
)
from agent.core.devices.inventories import DeviceInventories
from agent.core.devices.unschedulable_reasons import explain_no_instance_type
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
from agent.model.resources import (
    ALLOCATION_RESOURCE_PREFIX,
    DEVICE_RESOURCE_PREFIX,
    TOO_MANY_DEVICES_PREFIX,
    ZERO,
    Resources,
)

_MORE_THAN_MAX_PODS: Final = 1 << 10
"""A node with this amount of a resource never runs out if each pod requests 1. A pod that requests it all is alone."""
_UNKNOWN_DRIVER: Final = ""
"""Stands for the driver of a DeviceClass that selects no known device, or devices of several drivers."""

# These extend `ALLOCATION_RESOURCE_PREFIX`, by which `without_internal_resources` keeps them out of NodeClaims.
_CAPACITY_PREFIX: Final = f"{ALLOCATION_RESOURCE_PREFIX}capacity-"
_COUNTER_PREFIX: Final = f"{ALLOCATION_RESOURCE_PREFIX}counter-"
_PAUSED_PREFIX: Final = f"{ALLOCATION_RESOURCE_PREFIX}paused-"


class DeviceDemand(msgspec.Struct, frozen=True):
    """The resource requests that stand for a set of claims."""

    requests: Resources = ZERO
    unschedulable_reason: str = ""
    """Why no new node can satisfy the claims, or "" if one can. An existing node may still do."""
    variants: tuple[ClaimVariant, ...] = ()
    """The ways to satisfy the claims that result in exactly these requests."""


def unsatisfiable_demand(reason: str) -> DeviceDemand:
    """Return a demand that no node can satisfy, because it requests a resource that nothing provides."""
    return DeviceDemand(Resources.of({_digest_resource(reason): 1}), reason)


class DeviceResourceConverter:
    """Converts claims into resource requests (``demand``), and a node's devices into capacity (``supply``).

    ``supply`` reports only the resources that ``demand`` and ``paused_resources`` have defined so far. So
    ``with_devices`` converts all pods before any node: a node that was converted earlier would lack their resources.

    The two sides must match. For each resource that ``_resource_requests`` or ``_compute_demand`` requests,
    ``_compute_supply`` must report an amount, or the pod fits on no node.
    """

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
        self._classes = {device_class.meta.name: device_class for device_class in classes}
        self._inventories = inventories
        self._all_inventories = inventories.all_distinct()
        self._matches = matches

        self._demand_cache: dict[tuple[ResourceClaimSpec, ...], DeviceDemand] = {}
        self._supply_cache: dict[tuple[DeviceInventory, frozenset[str]], dict[str, int]] = {}
        """Keyed by inventory and ``paused_resources``. ``demand`` clears it whenever it may have defined a resource."""
        self._nodes_cache: dict[tuple[DeviceRequest, ...], tuple[NodeName, ...]] = {}
        self._driver_cache: dict[str, str] = {}

        self.class_by_extended_resource = _classes_serving(extended_resources, classes)
        """The DeviceClass that serves each requested extended resource, if any does."""
        self.paused_resources: frozenset[str] = frozenset()
        """The resources for which some NodePool has paused its launches. The caller sets this."""
        self._specs_by_pause_resource: dict[str, tuple[ResourceClaimSpec, ...]] = {}

        # `demand` adds to the next three, which tell `supply` which resources to report.
        self._variants_by_resource: dict[str, tuple[ClaimVariant, ...]] = {}
        """The resources whose amount on a node is the number of times that these variants can be allocated there."""
        self._request_sizes_by_capacity: dict[str, set[int]] = defaultdict(set)
        """The different amounts that requests consume of each capacity of shared devices."""
        self._largest_counter_requests: Counter[str] = Counter()
        """The largest request for each ``counter-NAME`` resource."""
        for resource, device_class in self.class_by_extended_resource.items():
            one_device = DeviceRequest("", device_class.meta.name, device_class.selectors)
            self._variants_by_resource[resource] = (ClaimVariant((one_device,)),)

        self._shared_devices: set[Device] = set()
        self._devices_on_partitioned_nodes: set[Device] = set()
        """All free devices, partitions or not, of the nodes and instance types that have partitions."""
        for inventory in self._all_inventories:
            self._shared_devices.update(device for device in inventory.free if device.is_shareable)
            if any(device.counters for device in inventory.free):
                self._devices_on_partitioned_nodes.update(inventory.free)
        self._shared_capacities: set[tuple[str, str]] = set()
        """The (driver, name) of each capacity of a shared device."""
        for device in self._shared_devices:
            self._shared_capacities.update((device.driver, capacity.name) for capacity in device.capacities)

        requests = self._distinct_requests(specs)
        self._toleration_sets = {request.tolerations for request in requests}
        self._defaulted_capacities = self._capacities_omitted_by(requests)
        """The capacities of shared devices for which some request names no amount, and so consumes the default."""
        requests_for_all = filter(_wants_all_devices, requests)
        self._drivers_claimed_whole = {self._driver_of(r.device_class) for r in requests_for_all} - {_UNKNOWN_DRIVER}
        """The drivers whose devices some request takes with ``allocationMode: All``."""

    def _distinct_requests(self, specs: Iterable[ResourceClaimSpec]) -> set[DeviceRequest]:
        """Return the requests of all claims whose DeviceClass exists, plus one for each served extended resource."""
        requests: set[DeviceRequest] = set()
        for spec in specs:
            for alternatives in spec.requests:
                requests.update(request for request in alternatives if request.device_class in self._classes)
        for device_class in self.class_by_extended_resource.values():
            requests.add(DeviceRequest("", device_class.meta.name))
        return requests

    def _capacities_omitted_by(self, requests: Collection[DeviceRequest]) -> set[str]:
        """Return the capacities of shared devices for which some request for their driver names no amount."""
        omitted = set()
        for driver, capacity_name in self._shared_capacities:
            for request in requests:
                if self._driver_of(request.device_class) != driver:
                    continue
                if all(qualify_name(name, driver) != capacity_name for name, _ in request.capacity):
                    omitted.add(capacity_name)
        return omitted

    # Demand: from claims to resource requests

    def demand(self, specs: tuple[ResourceClaimSpec, ...]) -> DeviceDemand:
        """Return the resource requests that stand for these claims together. The result is cached."""
        if specs not in self._demand_cache:
            self._demand_cache[specs] = self._compute_demand(specs)
            self._supply_cache.clear()
        return self._demand_cache[specs]

    def _compute_demand(self, specs: Sequence[ResourceClaimSpec]) -> DeviceDemand:
        """Convert the claims into resource requests, and record the resources that ``supply`` must then report."""
        for spec in specs:
            if reason := self._why_unsupported(spec):
                return unsatisfiable_demand(reason)
        all_variants = tuple(claim_variants(specs, self._classes))
        takes_no_devices = not all_variants[0].requests  # as with claims that only have adminAccess
        if takes_no_devices:
            return DeviceDemand()

        # A pod has only one set of resource requests. So plan for one variant, and for those with equal requests.
        preferred = self._preferred_variant(all_variants)
        requests = self._resource_requests(preferred)
        variants = tuple(variant for variant in all_variants if self._resource_requests(variant) == requests)
        self._record_request_sizes(preferred, requests)

        reason = ""
        if not self._fits_any(variants, self._inventories.by_instance_type.values()):
            reason = explain_no_instance_type(preferred, self._classes, self._inventories, self._matches)

        # Add a DIGEST resource if no instance type suits the claims, or if device counts alone would misjudge a node.
        needs_own_resource = bool(reason) or not all(
            self._is_device_count_exact(variants, requests, inventory) for inventory in self._all_inventories
        )
        if needs_own_resource:
            prefix = (
                TOO_MANY_DEVICES_PREFIX
                if self._exceeds_device_limit_somewhere(preferred)
                else ALLOCATION_RESOURCE_PREFIX
            )
            resource = _digest_resource(variants, prefix)
            self._variants_by_resource[resource] = variants
            requests += Resources.of({resource: 1})
        return DeviceDemand(requests, reason, variants)

    def _why_unsupported(self, spec: ResourceClaimSpec) -> str:
        """Return why Joinery cannot launch a node for the claim, whatever the instance type, or "" if it may."""
        fewest_devices = 0
        for alternatives in spec.requests:
            fewest_devices += min(_min_device_count(request) for request in alternatives)
        if fewest_devices > MAX_DEVICES_PER_CLAIM:
            return f"it claims more than {MAX_DEVICES_PER_CLAIM} devices in one claim, which Kubernetes never allocates"
        if spec.has_derived_attributes:
            return "its claim has derivedAttributes, which Joinery does not evaluate"

        for alternatives in spec.requests:
            for request in alternatives:
                if reason := self._why_class_unsupported(request.device_class):
                    return reason
        return ""

    def _why_class_unsupported(self, class_name: str) -> str:
        device_class = self._classes.get(class_name)
        if device_class is None:
            return f"its DeviceClass {class_name} does not exist; install the driver, or correct the claim"
        if any(is_selected(device_class.selectors, device, self._matches) for device in self._inventories.unattached):
            return f"the devices of its DeviceClass {class_name} are not tied to one node, so a new node would not help"
        return ""

    def _preferred_variant(self, variants: Sequence[ClaimVariant]) -> ClaimVariant:
        """Return the first variant that fits a type that a NodePool allows, else any node or type, else the first."""
        for inventories in (self._inventories.launchable, self._all_inventories):
            for variant in variants:
                if self._fits_any((variant,), inventories):
                    return variant
        return variants[0]

    def _resource_requests(self, variant: ClaimVariant) -> Resources:
        """Return the resource requests for one allocation of the variant, except for its ``DIGEST`` resource."""
        amounts: Counter[str] = Counter()
        for request in variant.requests:
            device_count = _min_device_count(request)

            # The claim competes with pods that request the same devices as an extended resource.
            for resource, device_class in self.class_by_extended_resource.items():
                if device_class.meta.name == request.device_class:
                    amounts[resource] += device_count
            for name, amount in self._min_capacity_consumption(request).items():
                amounts[_CAPACITY_PREFIX + name] += amount * device_count
            for name, amount in self._min_counter_consumption(request).items():
                amounts[_COUNTER_PREFIX + name] += amount * device_count

            driver = self._driver_of(request.device_class)
            if driver != _UNKNOWN_DRIVER:
                amounts[DEVICE_RESOURCE_PREFIX + driver] += device_count
            if driver in self._drivers_claimed_whole:
                # This works like a read-write lock: ordinary claims take 1, and a claim for all devices takes it all.
                lock = _all_devices_resource(driver)
                amounts[lock] = max(amounts[lock], _MORE_THAN_MAX_PODS if _wants_all_devices(request) else 1)
        return Resources.of(amounts)

    def _min_capacity_consumption(self, request: DeviceRequest) -> dict[str, int]:
        """Return the least that the request consumes of each capacity, whichever shared device it gets."""
        per_device = []
        for device in self._shared_devices:
            if is_selected(request.selectors, device, self._matches):
                consumed = compute_consumed_capacities(request, device)
                if consumed is not None:
                    per_device.append(consumed)
        return _common_minimum(per_device)

    def _min_counter_consumption(self, request: DeviceRequest) -> dict[str, int]:
        """Return the least that the request consumes of each counter, whichever device it gets on partitioned nodes."""
        per_device: list[dict[str, int]] = []
        for device in self._devices_on_partitioned_nodes:
            if (
                is_selected(request.selectors, device, self._matches)
                and compute_consumed_capacities(request, device) is not None
            ):
                # Only the first allocation of a shared partition consumes counters, so this one may consume none.
                per_device.append({} if device.is_shareable else {use.name: use.amount for use in device.counters})
        return _common_minimum(per_device)

    def _record_request_sizes(self, variant: ClaimVariant, requests: Resources) -> None:
        """Record how much of capacities and counters the variant requests, because ``supply`` depends on that."""
        for request in variant.requests:
            for name, amount in self._min_capacity_consumption(request).items():
                self._request_sizes_by_capacity[name].add(amount)
        counters = {resource: amount for resource, amount in requests.extended if resource.startswith(_COUNTER_PREFIX)}
        self._largest_counter_requests |= Counter(counters)  # keeps the larger of the two amounts

    def _is_device_count_exact(
        self, variants: tuple[ClaimVariant, ...], requests: Resources, inventory: DeviceInventory
    ) -> bool:
        """Return whether simply counting the inventory's devices gives the right number of times that the claims fit.

        It does not if selectors or constraints rule out some of the devices.
        """
        device_counts = self._device_counts(inventory)
        fits_per_driver = [
            device_counts[resource] // amount
            for resource, amount in requests.extended
            if resource.startswith(DEVICE_RESOURCE_PREFIX)
        ]
        if not fits_per_driver:
            return False  # no request has a known driver, so there is no device count to go by
        return min(fits_per_driver) == count_allocations(variants, inventory, self._matches)

    def _exceeds_device_limit_somewhere(self, variant: ClaimVariant) -> bool:
        """Return whether an allowed instance type fails only because ``allocationMode: All`` takes too many devices."""
        if not variant.claims_for_all:
            return False
        without_limit = msgspec.structs.replace(variant, claims_for_all=())
        return any(
            self._fits_any((without_limit,), [inventory]) and not self._fits_any((variant,), [inventory])
            for inventory in self._inventories.launchable
        )

    # Supply: from devices to capacity

    def supply(self, inventory: DeviceInventory) -> Mapping[str, int]:
        """Return the resource amounts that a node's free devices provide. Resources with amount 0 are left out."""
        cache_key = (inventory, self.paused_resources)
        if cache_key not in self._supply_cache:
            self._supply_cache[cache_key] = self._compute_supply(inventory)
        return self._supply_cache[cache_key]

    def _compute_supply(self, inventory: DeviceInventory) -> dict[str, int]:
        amounts = self._device_counts(inventory)
        for name in self._request_sizes_by_capacity:
            amounts[_CAPACITY_PREFIX + name] += self._guaranteed_capacity(inventory, name)
        amounts.update(self._remaining_counters(inventory))
        # A pause must not keep pods off existing nodes or other NodePools, so every inventory provides its resource.
        for resource in self.paused_resources:
            if resource.startswith(_PAUSED_PREFIX):
                amounts[resource] += _MORE_THAN_MAX_PODS
        for driver in self._drivers_claimed_whole:
            if amounts[DEVICE_RESOURCE_PREFIX + driver]:
                amounts[_all_devices_resource(driver)] += _MORE_THAN_MAX_PODS
        for resource, variants in self._variants_by_resource.items():
            amounts[resource] += count_allocations(variants, inventory, self._matches)
        return {resource: amount for resource, amount in amounts.items() if amount > 0}

    def _device_counts(self, inventory: DeviceInventory) -> Counter[str]:
        """Return the amount of each ``devices.joinery.sh/DRIVER``. A shared device counts once for each free share."""
        consumed = dict(inventory.consumed)
        counts: Counter[str] = Counter()
        for device_index, device in enumerate(inventory.free):
            if not device.is_shareable:
                shares = 1
            else:
                shares = MAX_ALLOCATIONS
                for capacity in device.capacities:
                    # If some request names no amount, every share is planned with the size that such a request gets.
                    default_size = capacity.total if capacity.default is None else capacity.default
                    share_size = default_size if capacity.name in self._defaulted_capacities else capacity.minimum
                    if share_size:
                        remaining = max(0, capacity.total - consumed.get((device_index, capacity.name), 0))
                        shares = min(shares, remaining // share_size)
            counts[DEVICE_RESOURCE_PREFIX + device.driver] += shares if self._is_usable(device) else 0
        return counts

    def _guaranteed_capacity(self, inventory: DeviceInventory, name: str) -> int:
        """Return how much of a capacity the node's devices are sure to provide, in whichever order pods arrive.

        This can be less than the free total, because one request cannot be split across devices.
        """
        request_sizes = self._request_sizes_by_capacity[name]
        unit = math.gcd(*request_sizes)  # any mix of requests consumes a multiple of this; sizes are never 0
        largest_request = max(request_sizes)
        consumed = dict(inventory.consumed)

        remaining_per_device = []
        unshared_device_count = 0
        for device_index, device in enumerate(inventory.free):
            if not self._is_usable(device):
                continue
            if device.is_shareable:
                for capacity in device.capacities:
                    if capacity.name == name:
                        remaining = max(0, capacity.total - consumed.get((device_index, name), 0))
                        remaining_per_device.append(remaining // unit * unit)
            elif (device.driver, name) in self._shared_capacities:
                unshared_device_count += 1

        # At worst, all shared devices but one are left with a remainder that is just too small for the largest request.
        stranded = max(0, len(remaining_per_device) - 1) * (largest_request - unit)
        on_emptiest_device = max(remaining_per_device, default=0)
        on_shared_devices = max(sum(remaining_per_device) - stranded, on_emptiest_device)
        # A device that is not shared counts as serving one request of the largest size.
        return on_shared_devices + unshared_device_count * largest_request

    def _remaining_counters(self, inventory: DeviceInventory) -> Counter[str]:
        """Return the amount of each requested ``counter-NAME`` resource, summed over the node's physical devices."""
        totals = {}
        for device in inventory.free:
            for use in device.counters:
                totals[use.counter_set, use.name] = use.total

        remaining: Counter[str] = Counter()
        has_only_whole_devices = inventory.free and not totals
        if has_only_whole_devices:
            # Counters must not limit a node without partitions: a claim for a whole GPU may still use it.
            for resource, largest_request in self._largest_counter_requests.items():
                remaining[resource] = _MORE_THAN_MAX_PODS * largest_request
            return remaining

        consumed = dict(inventory.consumed)
        for (counter_set, name), total in totals.items():
            resource = _COUNTER_PREFIX + name
            if resource in self._largest_counter_requests:
                remaining[resource] += max(0, total - consumed.get((counter_set, name), 0))
        return remaining

    def _is_usable(self, device: Device) -> bool:
        """Return whether the device has no taints, or some request tolerates them."""
        return not device.taints or any(tolerates(tolerations, device.taints) for tolerations in self._toleration_sets)

    # Lookups

    def drivers_by_resource(self) -> dict[str, str]:
        """Return the driver behind each resource that counts requested devices, sorted by resource."""
        drivers = {}
        for resource, device_class in self.class_by_extended_resource.items():
            drivers[resource] = self._driver_of(device_class.meta.name)
        for demand in self._demand_cache.values():
            for resource, _ in demand.requests.extended:
                if resource.startswith(DEVICE_RESOURCE_PREFIX):
                    drivers[resource] = resource.removeprefix(DEVICE_RESOURCE_PREFIX)
        return {resource: driver for resource, driver in sorted(drivers.items()) if driver != _UNKNOWN_DRIVER}

    def register_pause_resource(self, specs: tuple[ResourceClaimSpec, ...]) -> str:
        """Return the ``paused-DIGEST`` resource of exactly these claims, and make it known to ``is_offered``."""
        resource = _pause_resource_name(specs)
        self._specs_by_pause_resource[resource] = specs
        return resource

    def is_offered(self, resource: str, devices: Sequence[Device]) -> bool:
        """Return whether a node with these devices, all of them free, has any of the resource.

        For a ``paused-DIGEST`` resource, return whether the devices satisfy the claims that it stands for. That calls
        ``demand``. A ``DIGEST`` that this converter has not defined or registered is never offered.
        """
        if resource.startswith(DEVICE_RESOURCE_PREFIX):
            return any(
                DEVICE_RESOURCE_PREFIX + device.driver == resource and self._is_usable(device) for device in devices
            )
        if resource in self._specs_by_pause_resource:
            variants = self.demand(self._specs_by_pause_resource[resource]).variants
        else:
            variants = self._variants_by_resource.get(resource, ())
        return self._fits_any(variants, [DeviceInventory(tuple(devices))])

    def nodes_with_devices(self, requests: tuple[DeviceRequest, ...]) -> tuple[NodeName, ...]:
        """Return the nodes that have published devices for each of the requests, whether or not they are allocated."""
        if any(request.device_class not in self._classes for request in requests):
            return ()
        if requests in self._nodes_cache:
            return self._nodes_cache[requests]

        variants_per_request = []
        for request in requests:
            spec = ResourceClaimSpec(requests=((request,),))
            variants_per_request.append(tuple(claim_variants((spec,), self._classes)))
        node_names = []
        for node_name, devices in sorted(self._inventories.published.items()):
            inventory = DeviceInventory(free=devices)
            if all(self._fits_any(variants, [inventory]) for variants in variants_per_request):
                node_names.append(node_name)
        self._nodes_cache[requests] = tuple(node_names)
        return self._nodes_cache[requests]

    def _fits_any(self, variants: tuple[ClaimVariant, ...], inventories: Iterable[DeviceInventory]) -> bool:
        """Return whether one of the variants can be allocated from one of the inventories."""
        return any(count_allocations(variants, inventory, self._matches) for inventory in inventories)

    def _driver_of(self, class_name: str) -> str:
        """Return the name of the only driver whose devices the DeviceClass selects, or ``_UNKNOWN_DRIVER``."""
        if class_name not in self._driver_cache:
            selectors = self._classes[class_name].selectors
            drivers: set[str] = set()
            for inventory in self._all_inventories:
                for device in (*inventory.free, *inventory.taken):
                    if device.driver not in drivers and is_selected(selectors, device, self._matches):
                        drivers.add(device.driver)
            self._driver_cache[class_name] = drivers.pop() if len(drivers) == 1 else _UNKNOWN_DRIVER
        return self._driver_cache[class_name]


def _wants_all_devices(request: DeviceRequest) -> bool:
    """Return whether the request has ``allocationMode: All``."""
    return request.count is None


def _min_device_count(request: DeviceRequest) -> int:
    """Return how many devices the request needs at least. ``allocationMode: All`` needs one."""
    return request.count or 1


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


def _common_minimum(amounts_per_device: Sequence[Mapping[str, int]]) -> dict[str, int]:
    """Return the smallest amount of each name that is positive in all the mappings."""
    all_names: set[str] = set()
    all_names.update(*amounts_per_device)
    minimums = {}
    for name in all_names:
        if smallest := min(amounts.get(name, 0) for amounts in amounts_per_device):
            minimums[name] = smallest
    return minimums


def _digest_resource(content: object, prefix: str = ALLOCATION_RESOURCE_PREFIX) -> str:
    """Return a resource name that is the same for equal content, also in another process."""
    return prefix + hashlib.sha256(msgspec.json.encode(content, order="sorted")).hexdigest()[:12]


@lru_cache(maxsize=1024)
def _pause_resource_name(specs: tuple[ResourceClaimSpec, ...]) -> str:
    """Return the ``paused-DIGEST`` name. Pauses are stored under it, so they stop applying if the digest changes."""
    return _digest_resource(specs, _PAUSED_PREFIX)


def _all_devices_resource(driver: str) -> str:
    return f"{ALLOCATION_RESOURCE_PREFIX}all-{driver}"
