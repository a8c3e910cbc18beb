"""The devices of nodes, of instance types, and of NodeClaims that are still starting."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from agent.core.devices.allocation import Inventory
from agent.core.devices.drivers import EFA, SHARING, expected_devices
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.model.devices import Device, DeviceId, DeviceObjects, ResourceSlice, qualified
from agent.model.kubernetes import NodeClaim
from agent.model.names import ClassName, NodeName
from agent.model.plan import Snapshot


class Inventories(msgspec.Struct, frozen=True):
    """The DRA devices of each node and each instance type. Nodes and types without devices are left out."""

    of_node: dict[NodeName, Inventory]
    of_type: dict[tuple[ClassName, str], Inventory]
    on_sale: frozenset[Inventory]
    """The inventories of the instance types that a NodePool allows."""
    unattached: tuple[Device, ...]
    """Published devices that are not tied to one node."""
    with_listed_adapters: frozenset[ClassName]
    published: dict[NodeName, tuple[Device, ...]]
    """All devices of each node, whether free or taken."""

    @classmethod
    def of(cls, snapshot: Snapshot, objects: DeviceObjects) -> "Inventories":
        """Collect the devices that nodes have published, and the devices that each instance type is expected to have.

        A published device counts as taken if it is tainted, or allocated to a ResourceClaim and not shared.
        """
        # kube-scheduler allocates before it binds. The pod still asks for those devices, so they count as free.
        unbound = {pod.meta.uid for pod in snapshot.pods if pod.node_name is None and pod.meta.uid}
        claims = (claim for claim in objects.claims if claim.extended_resources_of not in unbound)
        allocated = defaultdict[DeviceId, Counter[str]](Counter)
        for key, consumed in (entry for claim in claims if claim.allocation for entry in claim.allocation.devices):
            allocated[key].update({qualified(name, key[0]): amount for name, amount in consumed})
        named = defaultdict[NodeName | None, list[tuple[DeviceId, Device]]](list)
        for one in _complete_slices(objects.slices):
            named[one.node_name] += (((one.driver, one.pool, name), device) for name, device in one.devices.items())
        overlays = sorted((o for o in snapshot.overlays if o.device and not o.faults), key=lambda o: -o.weight)
        listed = frozenset(node_class.name for node_class in snapshot.classes if node_class.network_interfaces)
        of_type, on_sale = dict[tuple[ClassName, str], Inventory](), set[Inventory]()
        sharing = {node_class.name: node_class.meta.annotations.get(SHARING, "") for node_class in snapshot.classes}
        for node_class, kinds in snapshot.instance_types.items():
            pools = [Requirements.of(pool.requirements) for pool in snapshot.pools if pool.node_class == node_class]
            for kind in kinds:
                if devices := expected_devices(kind, overlays, sharing.get(node_class, "")):
                    of_type[node_class, kind.name] = Inventory(devices)
                    if any(type_labels(kind.requirements).overlaps(pool) for pool in pools):
                        on_sale.add(Inventory(devices))
        of_node = {node: _inventory(devices, allocated) for node, devices in named.items() if node}
        published = {node: (*inventory.free, *inventory.taken) for node, inventory in of_node.items()}
        return cls(of_node, of_type, frozenset(on_sale), tuple(d for _, d in named[None]), listed, published)

    def everywhere(self) -> set[Inventory]:
        """Return the distinct inventories of nodes and types."""
        return {*self.of_node.values(), *self.of_type.values()}

    def of_claim(self, claim: NodeClaim, kinds: Collection[str]) -> Iterator[Inventory]:
        """Yield the NodeClaim's expected devices for each of its possible instance types, which ``kinds`` names.

        Once a driver has published real devices on the node, these replace that driver's expected devices.
        """
        published = self.of_node.get(claim.node_name or NodeName(""), Inventory())
        started = {device.driver for device in (*published.free, *published.taken)}
        attached = None if claim.node_class in self.with_listed_adapters else claim.adapters
        for kind in kinds:
            expected = [
                d for d in self.of_type.get((claim.node_class, kind), Inventory()).free if d.driver not in started
            ]
            adapters = [device for device in expected if device.driver == EFA][:attached]
            others = (device for device in expected if device.driver != EFA)
            yield Inventory((*published.free, *others, *adapters), published.taken, published.consumed)


def _inventory(
    devices: Sequence[tuple[DeviceId, Device]], allocated: Mapping[DeviceId, Mapping[str, int]]
) -> Inventory:
    """Return the inventory of a node's devices. ``allocated`` has the consumed capacities of each allocated device."""
    free, taken, consumed = list[Device](), list[Device](), list[tuple[tuple[int, str], int]]()
    for key, device in devices:
        # An allocation without consumed capacities was made before the device could be shared.
        is_shared = device.is_divisible and (not device.capacities or bool(allocated.get(key)))
        if device.is_tainted or (key in allocated and not is_shared):
            taken.append(device)
        else:
            consumed += (((len(free), name), amount) for name, amount in allocated.get(key, {}).items())
            free.append(device)
    return Inventory(tuple(free), tuple(taken), tuple(consumed))


def _complete_slices(slices: Iterable[ResourceSlice]) -> Iterator[ResourceSlice]:
    """Yield the newest ResourceSlices of each device pool. A pool is skipped while some of its slices are missing."""
    pools = defaultdict[tuple[str, str], list[ResourceSlice]](list)
    for one in slices:
        pools[one.driver, one.pool].append(one)
    for pool in pools.values():
        generation = max(one.generation for one in pool)
        newest = [one for one in pool if one.generation == generation]
        if len(newest) >= newest[0].slices_in_pool:
            yield from newest
