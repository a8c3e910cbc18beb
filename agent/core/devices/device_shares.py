"""Works out how many *shares* a shared device has, that is, how many requests it can serve at once.

Each request consumes some of the device's *capacities*, such as memory. If some request names no amount for a capacity,
every share is planned with the default size, which that request gets. Otherwise a share has the smallest allowed size.
For example, 16 GiB are 4 shares by a default of 4 GiB, or 16 shares by a minimum of 1 GiB.

A capacity's name includes a domain, which by default is its driver, as in ``gpu.nvidia.com/memory``.
"""

from collections.abc import Collection, Mapping

from agent.core.devices.allocation import MAX_ALLOCATIONS, Consumable
from agent.model.devices import Device, DeviceRequest, qualify_name


def names_amount_for(request: DeviceRequest, driver: str, capacity_name: str) -> bool:
    """Return whether the request for a device of this driver says how much of the capacity it needs."""
    return any(qualify_name(name, driver) == capacity_name for name, _ in request.capacity)


def count_free_shares(
    device: Device, device_index: int, consumed: Mapping[Consumable, int], defaulted_capacities: Collection[str]
) -> int:
    """Return how many more requests a shared device can serve.

    Args:
        device: The shared device.
        device_index: Its index among its node's free devices, by which ``consumed`` refers to it.
        consumed: What existing allocations use on the node.
        defaulted_capacities: The names of the capacities for which some request names no amount.
    """
    shares = MAX_ALLOCATIONS
    for capacity in device.capacities:
        default_size = capacity.total if capacity.default is None else capacity.default
        share_size = default_size if capacity.name in defaulted_capacities else capacity.minimum
        if share_size:
            remaining = max(0, capacity.total - consumed.get((device_index, capacity.name), 0))
            shares = min(shares, remaining // share_size)
    return shares
