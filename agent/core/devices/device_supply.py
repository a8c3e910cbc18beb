"""Converts a node's devices (its *inventory*) into amounts of the virtual resources that stand for ResourceClaims.

Resource                             A pod requests                      A node supplies
-----------------------------------  ----------------------------------  --------------------------------------
``devices.joinery.sh/DRIVER``        its number of devices               its free devices, or their free shares
``claims.joinery.sh/capacity-NAME``  what it consumes of shared devices  what its shared devices have left
``claims.joinery.sh/counter-NAME``   what its partitions consume         what its physical devices have left
``claims.joinery.sh/paused-DIGEST``  1 while its claims are paused       plenty
``claims.joinery.sh/all-DRIVER``     1, or all for allocationMode: All   plenty, if it has such a device
``claims.joinery.sh/DIGEST``         1                                   how often its devices fit the claims

``DIGEST`` is a hash of a pod's claims. Extended resources that a DeviceClass serves are counted in the same way.
A *shared* device serves several claims at once, and each consumes some of its *capacities*, such as memory.
A *partition*, such as a MIG slice, consumes *counters* of its physical device.

A *pause* stops one NodePool's launches for claims that its last node could not satisfy. Say pool A is paused for a
pod's claims. The pod then requests ``paused-DIGEST``, and A lists that resource as missing, so A launches nothing for
the pod. Existing nodes and pool B must still accept the pod, which is why every inventory supplies plenty.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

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
        amounts = Counter(device_counts)  # one line for each row of the module's table; no two rows share a name
        amounts.update(self._guaranteed_capacities(inventory))
        amounts.update(self._remaining_counters(inventory))
        amounts.update(self._pause_amounts())
        amounts.update(self._all_devices_amounts(device_counts))
        amounts.update(self._allocation_counts(inventory))
        return {resource: amount for resource, amount in amounts.items() if amount > 0}

    def _pause_amounts(self) -> dict[str, int]:
        """Return the ``paused-DIGEST`` amounts. Any other paused resource counts devices, and keeps its real amount."""
        return {name: MORE_THAN_MAX_PODS for name in self._paused_resources if name.startswith(PAUSED_PREFIX)}

    def _all_devices_amounts(self, device_counts: Counter[str]) -> dict[str, int]:
        """Return the ``all-DRIVER`` amounts. Each is a read-write lock: ``allocationMode: All`` excludes other pods."""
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
        """Return how much of a capacity the node's devices are sure to provide."""
        index = self._index
        request_sizes = self._requested.sizes_by_capacity[name]
        remainders = [amount for device, amount in inventory.remaining_capacity(name) if index.is_usable(device)]
        # Pods request this capacity because their driver shares some devices. But they may also get one that it does
        # not share, so each of those counts as serving one request of the largest size.
        unshared_devices = [
            device
            for device in inventory.free
            if not device.is_shareable and index.is_usable(device) and (device.driver, name) in index.shared_capacities
        ]
        return _usable_at_worst(remainders, request_sizes) + len(unshared_devices) * max(request_sizes)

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

        consumed = inventory.consumed_counters()
        for (counter_set, name), total in totals.items():
            resource = COUNTER_PREFIX + name
            if resource in self._requested.largest_counter_requests:
                remaining[resource] += max(0, total - consumed.get((counter_set, name), 0))
        return remaining


def _usable_at_worst(remainders: Sequence[int], request_sizes: Collection[int]) -> int:
    """Return how much of the devices' remaining capacity the requests can use, in whichever order they arrive.

    This can be less than the sum, because one request cannot be split across devices. For example, with requests of
    4 and 6 the unit is 2, so up to 6 - 2 = 4 is stranded on a device. Two devices of 10 then give 20 - 4 = 16.
    """
    unit = math.gcd(*request_sizes)  # any mix of requests consumes a multiple of this; sizes are never 0
    usable = [remainder // unit * unit for remainder in remainders]
    # At worst, all devices but one are left with an amount that is just too small for the largest request.
    stranded = max(0, len(usable) - 1) * (max(request_sizes) - unit)
    return max(sum(usable) - stranded, max(usable, default=0))  # never less than the best device alone provides
