"""Converts a node's devices (its *inventory*) into amounts of the virtual resources that stand for ResourceClaims.

Resource            A pod requests                      A node supplies
------------------  ----------------------------------  ----------------------------------------------
``DRIVER``          its number of devices               its free devices, or their free shares
``capacity-NAME``   what it consumes of shared devices  what its shared devices have left
``counter-NAME``    what its partitions consume         what its physical devices have left
``paused-DIGEST``   1 while its claims are paused       plenty
``all-DRIVER``      1, or all for allocationMode: All   plenty, if it has such a device
``DIGEST``          1                                   how many times its devices satisfy the claims

``DIGEST`` is a hash of a pod's claims. Extended resources that a DeviceClass serves are counted in the same way.
A *shared* device serves several claims at once, and each consumes some of its *capacities*, such as memory.
A *partition*, such as a MIG slice, consumes *counters* of its physical device.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping

from agent.core.devices.allocation import DeviceInventory, count_allocations
from agent.core.devices.claim_registry import RequestedResources
from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.virtual_resources import (
    CAPACITY_PREFIX,
    COUNTER_PREFIX,
    MORE_THAN_MAX_PODS,
    PAUSED_PREFIX,
    all_devices_resource,
)
from agent.model.resources import DEVICE_RESOURCE_PREFIX


class DeviceSupply:
    """The amounts of the requested resources that each inventory provides."""

    def __init__(self, index: DeviceIndex, requested: RequestedResources, paused_resources: Collection[str]) -> None:
        """``paused_resources`` are those for which some NodePool has paused its launches."""
        self._index = index
        self._requested = requested
        self._paused_resources = paused_resources
        self._cache: dict[DeviceInventory, dict[str, int]] = {}

    def amounts_of(self, inventory: DeviceInventory) -> Mapping[str, int]:
        """Return the resource amounts that a node's free devices provide. Resources with amount 0 are left out."""
        if inventory not in self._cache:
            self._cache[inventory] = self._compute_amounts(inventory)
        return self._cache[inventory]

    def _compute_amounts(self, inventory: DeviceInventory) -> dict[str, int]:
        device_counts = self._index.device_counts(inventory)
        amounts = Counter(device_counts)
        amounts.update(self._guaranteed_capacities(inventory))
        amounts.update(self._remaining_counters(inventory))
        amounts.update(self._pause_amounts())
        amounts.update(self._all_devices_amounts(device_counts))
        amounts.update(self._allocation_counts(inventory))
        return {resource: amount for resource, amount in amounts.items() if amount > 0}

    def _pause_amounts(self) -> dict[str, int]:
        """Return plenty of each ``paused-DIGEST`` resource, so that a pause affects only one NodePool's new nodes.

        Pods with the paused claims request the resource. That NodePool lists it in ``missing_devices``, and so launches
        nothing for them. Pauses without the prefix name a device count, which nodes supply anyway.
        """
        return {name: MORE_THAN_MAX_PODS for name in self._paused_resources if name.startswith(PAUSED_PREFIX)}

    def _all_devices_amounts(self, device_counts: Counter[str]) -> dict[str, int]:
        """Return the ``all-DRIVER`` amounts. A claim with ``allocationMode: All`` takes all of one, and so is alone."""
        return {
            all_devices_resource(driver): MORE_THAN_MAX_PODS
            for driver in self._index.drivers_claimed_whole
            if device_counts[DEVICE_RESOURCE_PREFIX + driver]
        }

    def _allocation_counts(self, inventory: DeviceInventory) -> dict[str, int]:
        """Return how many times the devices can satisfy each ``DIGEST`` and each extended resource."""
        return {
            resource: count_allocations(variants, inventory, self._index.matches)
            for resource, variants in self._requested.variants_by_resource.items()
        }

    def _guaranteed_capacities(self, inventory: DeviceInventory) -> dict[str, int]:
        return {
            CAPACITY_PREFIX + name: self._guaranteed_capacity(inventory, name)
            for name in self._requested.sizes_by_capacity
        }

    def _guaranteed_capacity(self, inventory: DeviceInventory, name: str) -> int:
        """Return how much of a capacity the node's devices are sure to provide, in whichever order pods arrive.

        This can be less than the free total, because one request cannot be split across devices. For example, with
        requests of 4 and 6, one of two devices of 10 may be left with 4 that a request of 6 cannot use. That gives 16.
        """
        request_sizes = self._requested.sizes_by_capacity[name]
        unit = math.gcd(*request_sizes)  # any mix of requests consumes a multiple of this; sizes are never 0
        largest_request = max(request_sizes)
        consumed_by_device_and_name = dict(inventory.consumed)

        remaining_per_device = []
        unshared_device_count = 0
        for device_index, device in enumerate(inventory.free):
            if not self._index.is_usable(device):
                continue
            if device.is_shareable:
                for capacity in device.capacities:
                    if capacity.name == name:
                        remaining = max(0, capacity.total - consumed_by_device_and_name.get((device_index, name), 0))
                        remaining_per_device.append(remaining // unit * unit)
            elif (device.driver, name) in self._index.shared_capacities:  # its driver shares other devices
                unshared_device_count += 1

        # At worst, all shared devices but one are left with a remainder that is just too small for the largest request.
        unusable_remainders = max(0, len(remaining_per_device) - 1) * (largest_request - unit)
        on_emptiest_device = max(remaining_per_device, default=0)
        on_shared_devices = max(sum(remaining_per_device) - unusable_remainders, on_emptiest_device)
        # A device that is not shared counts as serving one request of the largest size.
        return on_shared_devices + unshared_device_count * largest_request

    def _remaining_counters(self, inventory: DeviceInventory) -> Counter[str]:
        """Return the amount of each requested ``counter-NAME`` resource, summed over the node's physical devices."""
        totals: dict[tuple[str, str], int] = {}  # by (counter set, counter name); each partition repeats the total
        for device in inventory.free:
            for use in device.counters:
                totals[use.counter_set, use.name] = use.total

        remaining: Counter[str] = Counter()
        has_only_whole_devices = inventory.free and not totals
        if has_only_whole_devices:
            # Counters must not limit a node without partitions: a claim for a whole GPU may still use it.
            for resource, largest_request in self._requested.largest_counter_requests.items():
                remaining[resource] = MORE_THAN_MAX_PODS * largest_request
            return remaining

        consumed_by_set_and_name = dict(inventory.consumed)
        for (counter_set, name), total in totals.items():
            resource = COUNTER_PREFIX + name
            if resource in self._requested.largest_counter_requests:
                remaining[resource] += max(0, total - consumed_by_set_and_name.get((counter_set, name), 0))
        return remaining
