"""Computes the resource requests that stand for one *variant*: one way to satisfy a set of ResourceClaims.

Each kind of request has its counterpart in ``device_supply``, without which the pod would fit on no node:

=====================  =====================================  =========================================
Resource               A pod requests                         A node supplies
=====================  =====================================  =========================================
devices of a driver    its number of devices                  its free devices, or their free shares
extended resource      its devices of the serving class       its free devices of that class
capacity               the least that its shares consume      what its shared devices have left
counter                the least that its partitions consume  what its physical devices have left
all-devices lock       1, or 1024 if it takes all devices     1024 (``MORE_THAN_MAX_PODS``)
=====================  =====================================  =========================================

A *shared* device serves several ResourceClaims at once, and each consumes some of its *capacities*, such as memory. A
*partition*, such as a MIG slice, consumes *counters* of its physical device. A *partitioned* node has partitions.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from agent.core.devices.allocation import ClaimVariant, compute_consumed_capacities, is_selected
from agent.core.devices.device_index import UNKNOWN_DRIVER, DeviceIndex, wants_all_devices
from agent.core.devices.virtual_resources import (
    CAPACITY_PREFIX,
    COUNTER_PREFIX,
    MORE_THAN_MAX_PODS,
    all_devices_resource,
)
from agent.model.devices import DeviceRequest
from agent.model.resources import DEVICE_RESOURCE_PREFIX, Resources


def resource_requests(index: DeviceIndex, variant: ClaimVariant) -> Resources:
    """Return the resource requests for one allocation of the variant."""
    amounts: Counter[str] = Counter()
    for request in variant.requests:
        device_count = min_device_count(request)

        # The claim competes with pods that request the same devices as an extended resource.
        for resource, device_class in index.class_by_extended_resource.items():
            if device_class.meta.name == request.device_class:
                amounts[resource] += device_count
        for name, amount in min_capacity_consumption(index, request).items():
            amounts[CAPACITY_PREFIX + name] += amount * device_count
        for name, amount in _min_counter_consumption(index, request).items():
            amounts[COUNTER_PREFIX + name] += amount * device_count

        driver = index.driver_of(request.device_class)
        if driver != UNKNOWN_DRIVER:
            amounts[DEVICE_RESOURCE_PREFIX + driver] += device_count
        if driver in index.drivers_claimed_whole:
            # Like a read-write lock: ordinary pods can share a node, but one that takes all devices is alone there.
            # A pod takes the lock only once, however many requests it has.
            lock = all_devices_resource(driver)
            amounts[lock] = max(amounts[lock], MORE_THAN_MAX_PODS if wants_all_devices(request) else 1)
    return Resources.of(amounts)


def min_capacity_consumption(index: DeviceIndex, request: DeviceRequest) -> dict[str, int]:
    """Return the least that the request consumes of each capacity, whichever shared device it gets."""
    per_device = []
    for device in index.shared_devices:
        if is_selected(request.selectors, device, index.matches):
            consumed = compute_consumed_capacities(request, device)
            if consumed is not None:
                per_device.append(consumed)
    return _common_minimum(per_device)


def _min_counter_consumption(index: DeviceIndex, request: DeviceRequest) -> dict[str, int]:
    """Return the least that the request consumes of each counter, whichever device it gets on partitioned nodes."""
    per_device: list[dict[str, int]] = []
    for device in index.devices_on_partitioned_nodes:
        if (
            is_selected(request.selectors, device, index.matches)
            and compute_consumed_capacities(request, device) is not None
        ):
            if device.is_shareable:
                return {}  # only the first allocation of a shared partition consumes counters, so the least is none
            per_device.append({use.name: use.amount for use in device.counters})
    return _common_minimum(per_device)


def min_device_count(request: DeviceRequest) -> int:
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
