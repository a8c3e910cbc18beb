"""Adds DRA devices to the resources of instance types, Nodes and NodeClaims, so that bin packing can count them.

An *inventory* is the devices of one node or instance type. ``DeviceSupply`` converts it into two kinds of resources:

* ``devices.joinery.sh/DRIVER`` (``DEVICE_RESOURCE_PREFIX``) counts the devices of a driver.
* ``claims.joinery.sh/…`` (``ALLOCATION_RESOURCE_PREFIX``) counts how often particular ResourceClaims fit.

Here, a bare "claim" is a NodeClaim.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from agent.core.devices.allocation import DeviceInventory
from agent.core.devices.claims_as_resources import unsatisfiable_demand
from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.device_supply import DeviceSupply
from agent.core.devices.driver_failures import DriverFailures
from agent.core.devices.inventories import DeviceInventories
from agent.core.scheduling.requirements import Requirements
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import MissingDevices, Node, NodeClaim
from agent.model.names import ClaimName, ClassName, PoolName
from agent.model.resources import ALLOCATION_RESOURCE_PREFIX, DEVICE_RESOURCE_PREFIX, ZERO, Resources


def instance_types_with_devices(
    class_name: ClassName,
    instance_types: tuple[InstanceType, ...],
    supply: DeviceSupply,
    inventories: DeviceInventories,
) -> InstanceTypeCatalog:
    """Return an EC2NodeClass's instance types, with their predicted devices added to their capacity."""

    def with_device_capacity(instance_type: InstanceType) -> InstanceType:
        inventory = inventories.by_instance_type.get((class_name, instance_type.name))
        if inventory is None:
            return instance_type
        return replace(instance_type, capacity=_override(instance_type.capacity, supply.amounts_of(inventory)))

    return InstanceTypeCatalog.of(instance_types).with_edited_types(
        with_device_capacity(instance_type) for instance_type in instance_types
    )


def node_with_devices(
    node: Node, cluster: ClusterState, index: DeviceIndex, supply: DeviceSupply, in_use: Resources
) -> Node:
    """Return the node with its devices, both free and in use, added to its allocatable resources.

    ``in_use`` counts the devices that its pods' ResourceClaims use. Those must be included, because bin packing
    subtracts the pods' requests again.
    """
    inventory = index.inventories.by_node.get(node.name)
    if inventory is None and in_use == ZERO:
        return node
    pods = (pod for pod in cluster.pods_by_node.get(node.name, ()) if not pod.is_finished)
    pod_requests = Resources.total(pod.requests for pod in pods)
    # Devices that pods have through an extended resource, instead of a ResourceClaim of their own, are in use too.
    in_use += Resources.of({name: pod_requests.amount(name) for name in index.class_by_extended_resource})
    free = Resources.of(dict(supply.amounts_of(inventory or DeviceInventory())))

    # If a device plugin provides a resource, the kubelet's own figure stands.
    added = {name: amount for name, amount in (in_use + free).items() if not node.allocatable.amount(name)}
    return replace(node, allocatable=_override(node.allocatable, added))


def nodeclaims_with_devices(
    snapshot: Snapshot,
    supply: DeviceSupply,
    inventories: DeviceInventories,
    missing_by_pool: Mapping[PoolName, Iterable[MissingDevices]],
    failures: DriverFailures,
) -> tuple[NodeClaim, ...]:
    """Return all NodeClaims, with the devices that their nodes can still be expected to get."""
    overdue_by_claim: dict[ClaimName, set[str]] = defaultdict(set)
    for failure in failures.overdue:
        overdue_by_claim[failure.claim.name].add(failure.need.resource)
    claims_with_wrong_devices = {failure.claim.name for failure in failures.mismatched}

    nodeclaims = []
    for claim in snapshot.claims:
        type_name = claim.meta.labels.get(names.INSTANCE_TYPE, "")
        missing_in_pool = missing_by_pool.get(claim.pool or PoolName(""), ())
        lacking = {missing.resource for missing in missing_in_pool if missing.affects(type_name)}
        lacking.update(overdue_by_claim.get(claim.name, ()))

        updated = _with_expected_devices(claim, snapshot, supply, inventories, lacking)
        if claim.name in claims_with_wrong_devices:
            updated = _prevent_initialization(updated)
        nodeclaims.append(updated)
    return tuple(nodeclaims)


def _with_expected_devices(
    claim: NodeClaim,
    snapshot: Snapshot,
    supply: DeviceSupply,
    inventories: DeviceInventories,
    lacking: Collection[str],
) -> NodeClaim:
    """Return the NodeClaim with its future node's devices as resources, so that pods wait for this node.

    ``lacking`` names the resources that the node will not get, although its instance type has the devices.
    """
    if claim.is_true("Initialized"):
        return claim  # from now on, its Node counts instead
    guaranteed = _guaranteed_supply(claim, snapshot, supply, inventories)

    if not claim.has_launched_capacity:
        # Until it is launched, a NodeClaim's requests serve as its capacity. They already include its device counts.
        # Only the `claims.joinery.sh/` resources are missing, because these are never stored in a NodeClaim.
        allocations = {
            name: amount for name, amount in guaranteed.items() if name.startswith(ALLOCATION_RESOURCE_PREFIX)
        }
        return replace(claim, requests=_override(claim.requests, allocations))

    # The current figures replace any virtual resources that were recorded on the NodeClaim.
    amounts = {
        name: 0
        for name, _ in claim.allocatable.extended
        if name.startswith((DEVICE_RESOURCE_PREFIX, ALLOCATION_RESOURCE_PREFIX))
    }
    amounts.update(guaranteed)
    amounts.update(dict.fromkeys(lacking, 0))
    return replace(claim, allocatable=_override(claim.allocatable, amounts))


def _guaranteed_supply(
    claim: NodeClaim, snapshot: Snapshot, supply: DeviceSupply, inventories: DeviceInventories
) -> dict[str, int]:
    """Return the lowest amount of each device resource among the instance types that the NodeClaim may become."""
    requirements = Requirements.of(claim.requirements) & Requirements.from_labels(claim.meta.labels)
    allowed_types = requirements.get(names.INSTANCE_TYPE)
    instance_types = snapshot.instance_types.get(claim.node_class, ())
    type_names = [instance_type.name for instance_type in instance_types if allowed_types.allows(instance_type.name)]
    supplies = [
        supply.amounts_of(inventory) for inventory in set(inventories.expected_for_nodeclaim(claim, type_names))
    ]

    resources: set[str] = set()
    resources.update(*supplies)
    guaranteed: dict[str, int] = {}
    for resource in resources:
        guaranteed[resource] = min(amounts.get(resource, 0) for amounts in supplies)
    return guaranteed


def _prevent_initialization(claim: NodeClaim) -> NodeClaim:
    """Return the NodeClaim with a request that no node meets, so that it never becomes Initialized.

    Its node is then terminated like any that does not become ready, and a node that it was to replace is not drained.
    """
    return replace(claim, requests=claim.requests + unsatisfiable_demand("other devices").requests)


def _override(resources: Resources, amounts: Mapping[str, int]) -> Resources:
    """Return the resources with these amounts set, not added."""
    return Resources.of({**dict(resources.items()), **amounts})
