"""Says what to change if no instance type of a NodePool has enough of a resource that a pod requests.

An *offering* is an instance type in one zone with one capacity type. A *mask* is a set of them, as the bits of an int.
``remaining`` is the mask of the pool's offerings that meet the pod's constraints before this request.
"""

from typing import Final

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit
from agent.core.provisioning.instance_type_mismatches.class_offerings import ClassOfferings
from agent.core.provisioning.instance_type_mismatches.constraints import Constraint
from agent.core.provisioning.instance_type_mismatches.wording import (
    DeviceResource,
    classify_device_resource,
    describe_reserved_memory,
    describe_volume,
)
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.model import names
from agent.model.ec2 import FILE_SYSTEM_PERCENT, SYSTEM_MEMORY_MIB, InstanceType
from agent.model.kubernetes import NodePool
from agent.model.quantity import format_amount, format_rounded
from agent.model.resources import EPHEMERAL_STORAGE, INSTANCE_STORE, MEMORY, Resources

_TOO_MANY_DEVICES_ADVICE: Final = (
    "Kubernetes allows at most 32 devices per ResourceClaim, and allocationMode All exceeds that on types with many "
    "devices; use one ResourceClaim for each DeviceClass, or allow other types that have such devices"
)
_BYTES_PER_GB_AFTER_FILE_SYSTEM: Final = 10**9 * (100 - FILE_SYSTEM_PERCENT) // 100
_USABLE_BYTES_PER_GB: Final = _BYTES_PER_GB_AFTER_FILE_SYSTEM * 90 // 100
"""The bytes per GB of local disk that pods can use. The kubelet evicts them once less than 10% is free."""
_MIB: Final = 1 << 20
_GIB: Final = 1 << 30


def advice_for_request(
    offerings: OfferingIndex, pool: NodePool, remaining: OfferingMask, resource_index: int, group: PodGroup
) -> str:
    """Return advice for a pod that requests more of a resource than any of the ``remaining`` offerings has.

    For example: "a node would have at most 1 free for pods: request less, or allow larger types".
    """
    resource = offerings.resources[resource_index]
    requested = offerings.to_vector(group.requests)[resource_index]
    class_offerings = ClassOfferings.of(offerings, pool)
    pool_requirement = class_offerings.requirement_against_request(resource_index, requested)

    # A type whose reserve takes up all its memory has none free, but does not lack the resource.
    short_type = None
    if resource == MEMORY:
        short_type = _type_short_due_to_reserve(offerings, remaining, resource_index, requested)
    if short_type is None and offerings.max_free_capacity(remaining, resource_index) == 0:
        return _advice_for_missing_resource(class_offerings, resource_index, pool_requirement)

    limit_text = f"at most {_describe_max_free(offerings, remaining, resource_index, group)} free for pods"
    if short_type is not None:
        limit_text += f", since {describe_reserved_memory(short_type)}"
    # A pod that is planned with its measured usage would not fit with a lower request either.
    is_measured = resource == MEMORY and group.example.unrequested_memory_bytes
    reduction = "reduce the pod's memory usage" if is_measured else "request less"
    if pool_requirement is not None:
        return _advice_to_relax_pool(pool_requirement, limit_text, reduction)
    alternative = "allow larger types"
    if resource == EPHEMERAL_STORAGE:
        alternative = _advice_for_storage(offerings, pool, remaining, requested)
    return f"a node would have {limit_text}: {reduction}, or {alternative}"


def advice_for_request_conflict(
    offerings: OfferingIndex, resource_index: int, other: Constraint, group: PodGroup
) -> str:
    """Return advice for a pod whose request no instance type meets together with its ``other`` constraint.

    For example: "types with team=a have at most 2: request less, or remove team=a".
    """
    kind = classify_device_resource(offerings.resources[resource_index])
    if kind is DeviceResource.TOO_MANY:
        return _TOO_MANY_DEVICES_ADVICE
    if kind is DeviceResource.ALLOCATION:
        return f"types with {other.text} have no such devices: change the pod's ResourceClaim, or allow other types"

    max_free_text = _describe_max_free(offerings, other.mask, resource_index, group)
    is_required_by_volume = bool(describe_volume(group, other.key))  # then the pod has no such constraint to remove
    alternative = "" if is_required_by_volume else f", or remove {other.text}"
    if other.resource_index is None and not offerings.max_free_capacity(other.mask, resource_index):
        removal = "" if is_required_by_volume else f", or remove the pod's requirement on {other.key}"
        return f"allow a type that meets both needs{removal}"
    if other.resource_index is not None:
        alternative = f" {offerings.resources[resource_index]} or {offerings.resources[other.resource_index]}"
        alternative += ", or allow larger types"
    return f"types with {other.text} have at most {max_free_text}: request less{alternative}"


def _advice_for_missing_resource(
    class_offerings: ClassOfferings, resource_index: int, pool_requirement: str | None
) -> str:
    """Return advice for a resource that the remaining offerings lack altogether.

    ``pool_requirement`` is the requirement of the pool that excludes the types which have the resource, if any.
    """
    resource = class_offerings.index.resources[resource_index]
    kind = classify_device_resource(resource)
    # The pod never names these resources: Joinery derives them from its volumes and ResourceClaims (DRA). So the advice
    # is about those, and comes before that for ``pool_requirement``, which says "request less".
    if resource == INSTANCE_STORE:
        return (
            "a node would have no local NVMe space at all for the pod's volume. If the EC2NodeClass sets "
            "instanceStorePolicy, unset it, because it gives the disks to the kubelet; otherwise, allow types with "
            "local NVMe disks that the volume's CSI driver supports"
        )
    if kind is DeviceResource.TOO_MANY:
        return _TOO_MANY_DEVICES_ADVICE
    if kind in {DeviceResource.ALLOCATION, DeviceResource.DEVICE}:
        return "allow types that have such devices in the NodePool, or change the pod's ResourceClaim"

    # The pod requests the others by name, also a DeviceClass. If only the pool is in the way, some type does have the
    # resource, so this comes before the advice that none is known to.
    if pool_requirement is not None:
        return _advice_to_relax_pool(pool_requirement, "none")
    if kind is DeviceResource.DEVICE_CLASS:
        return (
            "the DeviceClass that the pod requests is missing, or no type is known to have such devices "
            "(docs/nodes/gpu.md)"
        )
    if not class_offerings.has_resource(resource_index):
        return (
            f"no instance type is known to have {resource}; if some types do have this resource, declare it in a "
            "NodeOverlay (spec.capacity)"
        )
    return "none of these types has this resource: remove the request from the pod, or allow types that have it"


def _advice_to_relax_pool(pool_requirement: str, amount_text: str, reduction: str = "request less") -> str:
    return f"a node would have {amount_text}: {reduction}, or relax the NodePool's requirement {pool_requirement}"


def _type_short_due_to_reserve(
    offerings: OfferingIndex, remaining: OfferingMask, memory_index: int, requested_bytes: int
) -> InstanceType | None:
    """Return the type with the most free memory if the pod would fit it but for a large reserve, or else None.

    Large means at least the default reserve, ``SYSTEM_MEMORY_MIB``.
    """
    max_free_bytes = offerings.max_free_capacity(remaining, memory_index)
    largest_mask = offerings.mask_fitting(offerings.to_vector(Resources(memory_bytes=max_free_bytes))) & remaining
    instance_type = offerings.by_price[lowest_bit(largest_mask)].type  # the cheapest of them
    missing_bytes = requested_bytes - max_free_bytes
    is_due_to_reserve = instance_type.overhead.memory_bytes >= max(missing_bytes, SYSTEM_MEMORY_MIB * _MIB)
    return instance_type if is_due_to_reserve else None


def _advice_for_storage(offerings: OfferingIndex, pool: NodePool, remaining: OfferingMask, requested_bytes: int) -> str:
    """Return how to get more ephemeral storage: from local disks if they are large enough, or else the root disk."""
    class_text = f"EC2NodeClass {pool.node_class}"
    local_disk_sizes_gb = (int(size) for size in offerings.label_values(remaining, names.LOCAL_NVME) if size.isdigit())
    largest_gb = max(local_disk_sizes_gb, default=0)
    if largest_gb * _USABLE_BYTES_PER_GB < requested_bytes:
        return f"set a larger root disk in blockDeviceMappings of {class_text}"
    return (
        f"set instanceStorePolicy: RAID0 in {class_text}, so that pods use the instance store "
        f"(up to {largest_gb} GB, at no extra cost) instead of the root volume"
    )


def _describe_max_free(offerings: OfferingIndex, mask: OfferingMask, resource_index: int, group: PodGroup) -> str:
    """Return the most that any offering in ``mask`` has free of a resource, in Gi if the pods ask in Gi or Ti."""
    resource = offerings.resources[resource_index]
    max_free = offerings.max_free_capacity(mask, resource_index)
    if max_free >= _GIB:
        requested = offerings.to_vector(group.requests)[resource_index]
        if format_amount(resource, requested).endswith(("Gi", "Ti")):
            tenths_of_gib = max_free * 10 // _GIB  # rounded down, so that a request of this size fits
            return f"{tenths_of_gib / 10:g}Gi"
    return format_rounded(resource, max_free)
