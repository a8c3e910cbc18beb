"""Adds DRA devices to the resources of instance types, Nodes and NodeClaims, so that bin packing can count them.

An *inventory* is the devices of one node or instance type. ``DeviceSupply`` converts it into two kinds of resources:

* ``devices.joinery.sh/DRIVER`` (``DEVICE_RESOURCE_PREFIX``) counts the devices of a driver.
* ``claims.joinery.sh/…`` (``ALLOCATION_RESOURCE_PREFIX``) counts how often particular ResourceClaims fit.

A Node gets its free devices plus those in use, because bin packing subtracts its pods' requests again. Say it has
4 GPUs. One pod uses one through a ResourceClaim, and another through the extended resource ``nvidia.com/gpu``:

Resource                               Free   In use   Allocatable
``devices.joinery.sh/gpu.nvidia.com``  2      1        3
``nvidia.com/gpu``                     2      1        3

All results are in-memory views for one decision. Here, a bare "claim" is a NodeClaim.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from agent.core.devices.allocation import DeviceInventory
from agent.core.devices.claims_as_resources import unsatisfiable_demand
from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.device_supply import DeviceSupply
from agent.core.devices.driver_failures import DriverFailures
from agent.core.scheduling.requirements import Requirements
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import MissingDevices, Node, NodeClaim
from agent.model.names import ClaimName, ClassName, PoolName
from agent.model.resources import ALLOCATION_RESOURCE_PREFIX, DEVICE_RESOURCE_PREFIX, ZERO, Resources


class DeviceCapacityTranslator:
    """Makes copies of one snapshot's objects that have their devices as resources."""

    def __init__(self, cluster: ClusterState, index: DeviceIndex, supply: DeviceSupply) -> None:
        self._cluster = cluster
        self._inventories = index.inventories
        self._extended_resources = index.class_by_extended_resource.keys()
        self._supply = supply

    def instance_types(self, class_name: ClassName) -> InstanceTypeCatalog:
        """Return an EC2NodeClass's instance types, with their predicted devices added to their capacity."""

        def with_devices(instance_type: InstanceType) -> InstanceType:
            inventory = self._inventories.by_instance_type.get((class_name, instance_type.name))
            if inventory is None:
                return instance_type
            amounts = self._supply.amounts_of(inventory)
            return replace(instance_type, capacity=_override(instance_type.capacity, amounts))

        instance_types = self._cluster.snapshot.instance_types[class_name]
        return InstanceTypeCatalog.of(instance_types).with_edited_types(map(with_devices, instance_types))

    def node(self, node: Node, used_by_resource_claims: Resources) -> Node:
        """Return the node with its devices, both free and in use, added to its allocatable resources."""
        inventory = self._inventories.by_node.get(node.name)
        if inventory is None and used_by_resource_claims == ZERO:
            return node
        pods = (pod for pod in self._cluster.pods_by_node.get(node.name, ()) if not pod.is_finished)
        pod_requests = Resources.total(pod.requests for pod in pods)
        used_as_extended = Resources.of({name: pod_requests.amount(name) for name in self._extended_resources})
        # `amounts_of` leaves out all that is allocated, in either way, so no device is counted twice.
        free = Resources.of(dict(self._supply.amounts_of(inventory or DeviceInventory())))
        total = used_by_resource_claims + used_as_extended + free

        # Any amount that the kubelet reports itself stands, as for a resource from a device plugin.
        added = {name: amount for name, amount in total.items() if not node.allocatable.amount(name)}
        return replace(node, allocatable=_override(node.allocatable, added))

    def nodeclaims(
        self, missing_by_pool: Mapping[PoolName, Iterable[MissingDevices]], failures: DriverFailures
    ) -> tuple[NodeClaim, ...]:
        """Return all NodeClaims, with the devices that their nodes can still be expected to get."""
        overdue_by_claim: dict[ClaimName, set[str]] = defaultdict(set)
        for failure in failures.overdue:
            overdue_by_claim[failure.claim.name].add(failure.need.resource)
        claims_with_wrong_devices = {failure.claim.name for failure in failures.mismatched}

        nodeclaims = []
        for claim in self._cluster.snapshot.claims:
            if claim.is_true("Initialized"):
                updated = claim  # its Node counts instead
            elif claim.has_launched_capacity:
                lacking = _predicted_missing(claim, missing_by_pool).union(overdue_by_claim.get(claim.name, ()))
                updated = _launched_with_devices(claim, self._guaranteed_supply(claim), lacking)
            else:  # it has neither an instance type nor a node yet, by which to tell what it lacks
                updated = _unlaunched_with_devices(claim, self._guaranteed_supply(claim))
            nodeclaims.append(_prevent_initialization(updated) if claim.name in claims_with_wrong_devices else updated)
        return tuple(nodeclaims)

    def _guaranteed_supply(self, claim: NodeClaim) -> dict[str, int]:
        """Return the lowest amount of each device resource among the instance types that the NodeClaim may become."""
        requirements = Requirements.of(claim.requirements) & Requirements.from_labels(claim.meta.labels)
        allowed_types = requirements.get(names.INSTANCE_TYPE)
        class_types = self._cluster.snapshot.instance_types.get(claim.node_class, ())
        type_names = [instance_type.name for instance_type in class_types if allowed_types.allows(instance_type.name)]
        inventories = set(self._inventories.expected_for_nodeclaim(claim, type_names))
        supplies = [self._supply.amounts_of(inventory) for inventory in inventories]

        resources: set[str] = set()
        resources.update(*supplies)
        lowest: dict[str, int] = {}
        for resource in resources:
            lowest[resource] = min(amounts.get(resource, 0) for amounts in supplies)
        return lowest


def _predicted_missing(claim: NodeClaim, missing_by_pool: Mapping[PoolName, Iterable[MissingDevices]]) -> set[str]:
    """Return the resources whose driver will not run on the NodeClaim's node."""
    type_name = claim.meta.labels.get(names.INSTANCE_TYPE, "")
    missing_in_pool = missing_by_pool.get(claim.pool or PoolName(""), ())
    return {missing.resource for missing in missing_in_pool if missing.affects(type_name)}


def _unlaunched_with_devices(claim: NodeClaim, guaranteed: Mapping[str, int]) -> NodeClaim:
    """Return the NodeClaim with its devices in its requests, which serve as its capacity until it is launched."""
    # They already include its device counts. Only the `claims.joinery.sh/` resources are never stored in a NodeClaim.
    allocations = {name: amount for name, amount in guaranteed.items() if name.startswith(ALLOCATION_RESOURCE_PREFIX)}
    return replace(claim, requests=_override(claim.requests, allocations))


def _launched_with_devices(claim: NodeClaim, guaranteed: Mapping[str, int], lacking: Iterable[str]) -> NodeClaim:
    """Return the NodeClaim with the ``guaranteed`` amounts as allocatable, except those that its node is ``lacking``.

    Device amounts that were recorded on the NodeClaim no longer count.
    """
    prefixes = (DEVICE_RESOURCE_PREFIX, ALLOCATION_RESOURCE_PREFIX)
    recorded = [name for name, _ in claim.allocatable.extended if name.startswith(prefixes)]
    amounts = {**dict.fromkeys(recorded, 0), **guaranteed, **dict.fromkeys(lacking, 0)}  # the last one wins
    return replace(claim, allocatable=_override(claim.allocatable, amounts))


def _prevent_initialization(claim: NodeClaim) -> NodeClaim:
    """Return a view with a request that no node meets, so that the NodeClaim never becomes Initialized.

    Its node is then terminated like any that does not become ready, and a node that it was to replace is not drained.
    """
    return replace(claim, requests=claim.requests + unsatisfiable_demand("other devices").requests)


def _override(resources: Resources, amounts: Mapping[str, int]) -> Resources:
    """Return the resources with these amounts set, not added."""
    return Resources.of({**dict(resources.items()), **amounts})
