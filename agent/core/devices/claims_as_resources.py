"""Expresses ResourceClaims as resource requests, so that bin packing can place their pods by adding up numbers.

For example, a claim for two GPUs of at least 40 GiB requests 2 of ``devices.joinery.sh/gpu.nvidia.com``, and 1 of a
``DIGEST`` resource that stands for this very claim. ``virtual_resources`` lists all such resources.

Converting a claim can define new resources. So all claims are registered with a ``ClaimRegistry`` first. Its
``requested_resources`` then tell ``device_supply`` which amounts to compute for each node.

A *variant* is one way to satisfy a set of claims, and an *inventory* is the devices of one node or instance type. A
*shared* device serves several claims at once. In this module, "claim" always means ResourceClaim.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

import msgspec

from agent.core.devices.allocation import (
    MAX_DEVICES_PER_CLAIM,
    ClaimVariant,
    DeviceInventory,
    claim_variants,
    compute_consumed_capacities,
    count_allocations,
    is_selected,
)
from agent.core.devices.device_index import UNKNOWN_DRIVER, DeviceIndex, wants_all_devices
from agent.core.devices.unschedulable_reasons import explain_no_instance_type
from agent.core.devices.virtual_resources import (
    CAPACITY_PREFIX,
    COUNTER_PREFIX,
    MORE_THAN_MAX_PODS,
    all_devices_resource,
    digest_resource,
)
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


def unsatisfiable_demand(reason: str) -> DeviceDemand:
    """Return a demand that no node can satisfy, because it requests a resource that nothing provides."""
    return DeviceDemand(Resources.of({digest_resource(reason): 1}), reason)


class RequestedResources(msgspec.Struct, frozen=True):
    """What the registered claims request, as far as a node's amounts of the virtual resources depend on it."""

    variants_by_resource: Mapping[str, tuple[ClaimVariant, ...]]
    """The resources whose amount on a node is the number of times that these variants can be allocated there."""
    sizes_by_capacity: Mapping[str, frozenset[int]]
    """The different amounts that requests consume of each capacity of shared devices."""
    largest_counter_requests: Mapping[str, int]
    """The largest request for each ``counter-NAME`` resource."""
    drivers_by_resource: Mapping[str, str]
    """The driver behind each resource that counts requested devices, sorted by resource."""


class ClaimRegistry:
    """Converts claims into resource requests, and collects the ``RequestedResources`` of all that it has converted."""

    def __init__(self, index: DeviceIndex) -> None:
        """Start with the extended resources that DeviceClasses serve, which pods request without a claim."""
        self._index = index
        self._demand_by_specs: dict[tuple[ResourceClaimSpec, ...], DeviceDemand] = {}
        self._sizes_by_capacity: dict[str, set[int]] = defaultdict(set)
        self._largest_counter_requests: Counter[str] = Counter()
        self._variants_by_resource: dict[str, tuple[ClaimVariant, ...]] = {}
        for resource, device_class in index.class_by_extended_resource.items():
            one_device = DeviceRequest("", device_class.meta.name, device_class.selectors)
            self._variants_by_resource[resource] = (ClaimVariant((one_device,)),)

    def register(self, specs: tuple[ResourceClaimSpec, ...]) -> DeviceDemand:
        """Add these claims, unless they are known, and return the resource requests that stand for them together."""
        if specs not in self._demand_by_specs:
            self._demand_by_specs[specs] = self._register_new(specs)
        return self._demand_by_specs[specs]

    def variants_of(self, resource: str) -> tuple[ClaimVariant, ...]:
        """Return the variants that an extended or ``DIGEST`` resource stands for. Empty if it is not defined so far."""
        return self._variants_by_resource.get(resource, ())

    def requested_resources(self) -> RequestedResources:
        """Return a copy of what the claims that were registered so far request."""
        return RequestedResources(
            variants_by_resource=dict(self._variants_by_resource),
            sizes_by_capacity={name: frozenset(sizes) for name, sizes in self._sizes_by_capacity.items()},
            largest_counter_requests=dict(self._largest_counter_requests),
            drivers_by_resource=self._drivers_by_resource(),
        )

    def _register_new(self, specs: Sequence[ResourceClaimSpec]) -> DeviceDemand:
        """Convert the claims into resource requests, and record the resources that they define."""
        for spec in specs:
            if reason := self._why_unsupported(spec):
                return unsatisfiable_demand(reason)
        all_variants = tuple(claim_variants(specs, self._index.classes))
        takes_no_devices = not all_variants[0].requests  # as with claims that only have adminAccess
        if takes_no_devices:
            return DeviceDemand()

        # A pod has only one set of resource requests. So plan for one variant, and for those with equal requests.
        preferred = self._preferred_variant(all_variants)
        requests = self._resource_requests(preferred)
        variants = tuple(variant for variant in all_variants if self._resource_requests(variant) == requests)
        self._record_request_sizes(preferred, requests)

        reason = ""
        if not self._index.fits_any(variants, self._index.inventories.by_instance_type.values()):
            reason = explain_no_instance_type(
                preferred, self._index.classes, self._index.inventories, self._index.matches
            )

        # The ``DIGEST`` resource enforces selectors and constraints. It is left out if counting devices is exact.
        if reason or self._would_counts_misjudge_a_node(variants, requests):
            # The prefix only selects the message that ``instance_type_mismatches`` gives if a type lacks the resource.
            is_over_limit = self._exceeds_device_limit_somewhere(preferred)
            prefix = TOO_MANY_DEVICES_PREFIX if is_over_limit else ALLOCATION_RESOURCE_PREFIX
            resource = digest_resource(variants, prefix)
            self._variants_by_resource[resource] = variants
            requests += Resources.of({resource: 1})
        return DeviceDemand(requests, reason, variants)

    def _why_unsupported(self, spec: ResourceClaimSpec) -> str:
        """Return why Joinery cannot launch a node for the claim, whatever the instance type, or "" if it may."""
        fewest_devices = 0
        for alternatives in spec.requests:
            fewest_devices += min(_min_device_count(request) for request in alternatives)
        if fewest_devices > MAX_DEVICES_PER_CLAIM:
            return (
                f"it claims more than {MAX_DEVICES_PER_CLAIM} devices in one ResourceClaim, which is more than "
                "Kubernetes allows; split the ResourceClaim"
            )
        if spec.has_derived_attributes:
            return "its claim has derivedAttributes, which Joinery does not evaluate"

        for alternatives in spec.requests:
            for request in alternatives:
                if reason := self._why_class_unsupported(request.device_class):
                    return reason
        return ""

    def _why_class_unsupported(self, class_name: str) -> str:
        device_class = self._index.classes.get(class_name)
        if device_class is None:
            return (
                f"its DeviceClass {class_name} does not exist; install the DRA driver, or correct deviceClassName in "
                "the ResourceClaim"
            )
        unattached_devices = self._index.inventories.unattached
        if any(is_selected(device_class.selectors, device, self._index.matches) for device in unattached_devices):
            return f"the devices of its DeviceClass {class_name} are not tied to one node, so a new node would not help"
        return ""

    def _preferred_variant(self, variants: Sequence[ClaimVariant]) -> ClaimVariant:
        """Return the first variant that fits an instance type that a NodePool allows.

        Failing that, return the first that fits any node or instance type, and failing that, the first of all.
        """
        for inventories in (self._index.inventories.launchable, self._index.all_inventories):
            for variant in variants:
                if self._index.fits_any((variant,), inventories):
                    return variant
        return variants[0]

    def _resource_requests(self, variant: ClaimVariant) -> Resources:
        """Return the resource requests for one allocation of the variant, except for its ``DIGEST`` resource.

        ``device_supply`` must provide each resource that is requested here, or the pod fits on no node.
        """
        amounts: Counter[str] = Counter()
        for request in variant.requests:
            device_count = _min_device_count(request)

            # The claim competes with pods that request the same devices as an extended resource.
            for resource, device_class in self._index.class_by_extended_resource.items():
                if device_class.meta.name == request.device_class:
                    amounts[resource] += device_count
            for name, amount in self._min_capacity_consumption(request).items():
                amounts[CAPACITY_PREFIX + name] += amount * device_count
            for name, amount in self._min_counter_consumption(request).items():
                amounts[COUNTER_PREFIX + name] += amount * device_count

            driver = self._index.driver_of(request.device_class)
            if driver != UNKNOWN_DRIVER:
                amounts[DEVICE_RESOURCE_PREFIX + driver] += device_count
            if driver in self._index.drivers_claimed_whole:
                # This works like a read-write lock: ordinary claims take 1, and a claim for all devices takes it all.
                lock = all_devices_resource(driver)
                amounts[lock] = max(amounts[lock], MORE_THAN_MAX_PODS if wants_all_devices(request) else 1)
        return Resources.of(amounts)

    def _min_capacity_consumption(self, request: DeviceRequest) -> dict[str, int]:
        """Return the least that the request consumes of each capacity, whichever shared device it gets."""
        per_device = []
        for device in self._index.shared_devices:
            if is_selected(request.selectors, device, self._index.matches):
                consumed = compute_consumed_capacities(request, device)
                if consumed is not None:
                    per_device.append(consumed)
        return _common_minimum(per_device)

    def _min_counter_consumption(self, request: DeviceRequest) -> dict[str, int]:
        """Return the least that the request consumes of each counter, whichever device it gets on partitioned nodes."""
        per_device: list[dict[str, int]] = []
        for device in self._index.devices_on_partitioned_nodes:
            if (
                is_selected(request.selectors, device, self._index.matches)
                and compute_consumed_capacities(request, device) is not None
            ):
                # Only the first allocation of a shared partition consumes counters, so this one may consume none.
                per_device.append({} if device.is_shareable else {use.name: use.amount for use in device.counters})
        return _common_minimum(per_device)

    def _record_request_sizes(self, variant: ClaimVariant, requests: Resources) -> None:
        """Record how much of capacities and counters the variant requests."""
        for request in variant.requests:
            for name, amount in self._min_capacity_consumption(request).items():
                self._sizes_by_capacity[name].add(amount)
        counters = {resource: amount for resource, amount in requests.extended if resource.startswith(COUNTER_PREFIX)}
        self._largest_counter_requests |= Counter(counters)  # keeps the larger of the two amounts

    def _would_counts_misjudge_a_node(self, variants: tuple[ClaimVariant, ...], requests: Resources) -> bool:
        inventories = self._index.all_inventories
        return not all(self._is_device_count_exact(variants, requests, inventory) for inventory in inventories)

    def _is_device_count_exact(
        self, variants: tuple[ClaimVariant, ...], requests: Resources, inventory: DeviceInventory
    ) -> bool:
        """Return whether simply counting the inventory's devices gives the right number of times that the claims fit.

        It does not if selectors or constraints rule out some of the devices.
        """
        device_counts = self._index.device_counts(inventory)
        fits_per_driver = [
            device_counts[resource] // amount
            for resource, amount in requests.extended
            if resource.startswith(DEVICE_RESOURCE_PREFIX)
        ]
        if not fits_per_driver:
            return False  # no request has a known driver, so there is no device count to go by
        return min(fits_per_driver) == count_allocations(variants, inventory, self._index.matches)

    def _exceeds_device_limit_somewhere(self, variant: ClaimVariant) -> bool:
        """Return whether an allowed instance type fails only because ``allocationMode: All`` takes too many devices."""
        if not variant.claims_for_all:
            return False
        without_limit = msgspec.structs.replace(variant, claims_for_all=())
        return any(
            self._index.fits_any((without_limit,), [inventory]) and not self._index.fits_any((variant,), [inventory])
            for inventory in self._index.inventories.launchable
        )

    def _drivers_by_resource(self) -> dict[str, str]:
        drivers = {}
        for resource, device_class in self._index.class_by_extended_resource.items():
            drivers[resource] = self._index.driver_of(device_class.meta.name)
        for demand in self._demand_by_specs.values():
            for resource, _ in demand.requests.extended:
                if resource.startswith(DEVICE_RESOURCE_PREFIX):
                    drivers[resource] = resource.removeprefix(DEVICE_RESOURCE_PREFIX)
        return {resource: driver for resource, driver in sorted(drivers.items()) if driver != UNKNOWN_DRIVER}


def _min_device_count(request: DeviceRequest) -> int:
    """Return how many devices the request needs at least. ``allocationMode: All`` needs one."""
    return request.count or 1


def _common_minimum(amounts_per_device: Sequence[Mapping[str, int]]) -> dict[str, int]:
    """Return the smallest amount of each name that is positive everywhere: {a: 2, b: 1} and {a: 3} give {a: 2}."""
    all_names: set[str] = set()
    all_names.update(*amounts_per_device)
    minimums = {}
    for name in all_names:
        if smallest := min(amounts.get(name, 0) for amounts in amounts_per_device):
            minimums[name] = smallest
    return minimums
