"""Explains why a NodePool has no instance type for a pod, or none at all, and what to change.

"No instance type fits" does not help a user who has ten constraints. So the constraints are applied one after the
other, and the message shows how many types each leaves, up to the one that leaves none:

    800 types → 120 allowed by the NodePool → 0 with cpu ≥ 200 free for pods; these types have at most 96: ...

If two constraints leave no type only in combination, the advice names both. ``unschedulable_reasons`` calls
``why_incompatible`` for a pending pod, and ``static_pools`` calls ``explain_no_types`` for a missing replica.

An *offering* is an instance type in one zone with one capacity type. A set of offerings is an ``int`` bit mask over an
``OfferingIndex``, so ``a & b`` is the intersection of two sets. Two indexes are used, whose masks must not be mixed:
``offerings`` has what the pools allow, and ``class_offerings`` has everything of one pool's EC2NodeClass.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from agent.core.memory_usage.effective_requests import describe_effective_request
from agent.core.provisioning.bin_packing.offering_index import (
    ALL_OFFERINGS,
    OfferingIndex,
    OfferingMask,
    lowest_bit,
    union,
)
from agent.core.provisioning.bin_packing.pool_offerings import OFFERING_LABELS
from agent.core.provisioning.node_templates import NodeTemplate, build_node_template
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.node_affinity import node_affinity, without_redundant_alternatives
from agent.core.scheduling.requirements import Requirements, ValueSet, type_labels
from agent.core.scheduling.selectors import format_requirement
from agent.core.scheduling.taints import format_taint
from agent.model import names
from agent.model.devices import DEVICE_CLASS_RESOURCE_PREFIX
from agent.model.ec2 import FILE_SYSTEM_PERCENT, SYSTEM_MEMORY_MIB, InstanceType
from agent.model.kubernetes import NodePool
from agent.model.messages.quoting import shell_quote
from agent.model.names import PoolName
from agent.model.quantity import format_amount, format_rounded
from agent.model.reasons import Reason, pluralize
from agent.model.resources import (
    ALLOCATION_RESOURCE_PREFIX,
    DEVICE_RESOURCE_PREFIX,
    EPHEMERAL_STORAGE,
    INSTANCE_STORE,
    MEMORY,
    PODS,
    TOO_MANY_DEVICES_PREFIX,
    Resources,
)

NODE_NAME_LABEL: Final = re.compile(r"/(hostname|node|nodename|nodeid)$")
"""Matches the labels by which storage drivers tie a volume to one node."""
_TOO_MANY_DEVICES_ADVICE: Final = (
    "Kubernetes allows at most 32 devices per ResourceClaim, and with allocationMode All, the pod's ResourceClaim "
    "would exceed that on the largest instance types; use one ResourceClaim for each DeviceClass, or allow other "
    "types that have such devices"
)
_LEGACY_NODEPOOL_LABEL: Final = "karpenter.sh/provisioner-name"
_USABLE_BYTES_PER_GB: Final = 10**9 * (100 - FILE_SYSTEM_PERCENT) // 100 * 9 // 10
"""The bytes per GB of local disk left for pods, after the file system and kubelet's 10% eviction threshold."""
_MAX_LISTED_VALUES: Final = 6
"""A label's values are listed in a message only if there are at most this many."""
_MIB: Final = 1 << 20
_GIB: Final = 1 << 30


class _Constraint(NamedTuple):
    """A requirement on one label, or a request for one resource."""

    text: str
    """Its description for a message."""
    mask: int
    """The offerings that meet this constraint, regardless of the others."""
    key: str = ""
    """The label key, or "" for a request."""
    resource_index: int | None = None
    """The index in ``OfferingIndex.resources``, or None for a requirement on a label."""


def suitable_offerings(offerings: OfferingIndex, pool: PoolName, group: PodGroup) -> OfferingMask:
    """Return the mask of the pool's offerings that suit a pod of the group in taints, labels and size."""
    if group.rules.untolerated_taint(_template_of(offerings, pool).pool.taints) is not None:
        return 0
    large_enough = offerings.mask_fitting(offerings.to_vector(group.requests)) & offerings.mask_of_pool(pool)
    return _with_matching_labels(offerings, group) & large_enough


def why_incompatible(offerings: OfferingIndex, pool: NodePool, group: PodGroup) -> Reason:
    """Return why no offering of the pool suits a group of equal pods. Call it only if ``suitable_offerings`` is 0."""
    taint = group.rules.untolerated_taint(pool.taints)
    if taint is not None:
        message = f"NodePool {pool.name} has the taint {format_taint(taint)}, which the pod does not tolerate"
        return Reason("FailedScheduling", message)
    if not group.alternatives:
        return Reason("FailedScheduling", "the pod's nodeSelector and node affinity contradict each other")

    if not _template_of(offerings, pool.name).types:
        cause = "has no instance types to choose from: none is offered in the zones of its EC2NodeClass"
        return Reason("NoCompatibleInstanceTypes", f"NodePool {pool.name} {cause}")
    pool_mask = offerings.mask_of_pool(pool.name) & offerings.usable_mask
    if not pool_mask:
        return Reason("NoCompatibleInstanceTypes", f"NodePool {pool.name}: {explain_no_types(offerings, pool.name)}")
    if cause := _why_devices_are_missing(offerings, pool, pool_mask, group):
        return Reason("FailedScheduling", f"NodePool {pool.name}: {cause}")

    message = _explain_pod_constraints(offerings, pool, pool_mask, group)
    other_alternative_count = len(without_redundant_alternatives(group.alternatives)) - 1
    if other_alternative_count == 1:
        message += "; the other alternative of its node affinity matches no type either"
    elif other_alternative_count > 1:
        message += "; the other alternatives of its node affinity match no type either"
    return Reason("FailedScheduling", f"NodePool {pool.name}: {message}")


def explain_no_types(offerings: OfferingIndex, pool_name: PoolName) -> str:
    """Return a message that explains why the pool has no instance type for any pod, and what to change."""
    template = _template_of(offerings, pool_name)
    allowed_types = [
        instance_type
        for instance_type in template.types
        if type_labels(instance_type.requirements).overlaps(template.requirements)
    ]
    if allowed_types and all(instance_type.allocatable.memory_bytes < 0 for instance_type in allowed_types):
        example = allowed_types[0]
        return f"{example.name} has no memory for pods, since {_describe_reserved_memory(example)}; allow larger types"

    class_offerings = _class_offerings(offerings, pool_name)
    chain = [_describe_type_count(len(template.types))]
    remaining = class_offerings.mask_where(lambda _: True)
    available_count = class_offerings.count_types(remaining)
    if available_count < len(template.types):
        chain.append(f"{available_count} that can be launched")
        if not remaining:
            return f"{' → '.join(chain)}; none of these instance types can be launched at the moment"

    applied: list[_Constraint] = []
    for constraint in _pool_constraints(class_offerings, template.pool):
        narrowed = remaining & constraint.mask
        if narrowed != remaining:
            chain.append(f"{class_offerings.count_types(narrowed)} with {constraint.text}")
        if not narrowed:
            return f"{' → '.join(chain)}; {_advice_for_pool(class_offerings, template.pool, constraint, applied)}"
        remaining = narrowed
        applied.append(constraint)
    return (
        f"{' → '.join(chain)} → 0 with capacity for the DaemonSets that would run there; allow larger types in the "
        "NodePool's requirements"
    )


def _explain_pod_constraints(offerings: OfferingIndex, pool: NodePool, pool_mask: OfferingMask, group: PodGroup) -> str:
    """Return a message that shows how the pod's constraints narrow the pool's types down to none, with advice."""
    class_type_count = len(_template_of(offerings, pool.name).types)
    pool_type_count = offerings.count_types(pool_mask)
    chain = [_describe_type_count(class_type_count)]
    if pool_type_count < class_type_count:
        chain.append(f"{pool_type_count} allowed by the NodePool")

    remaining = pool_mask
    applied: list[_Constraint] = []
    for constraint in _pod_constraints(offerings, pool_mask, group):
        narrowed = remaining & constraint.mask
        if narrowed != remaining:
            chain.append(f"{offerings.count_types(narrowed)} with {constraint.text}")
        if not narrowed:
            if (conflict := _find_conflict(constraint, applied)) is not None:
                advice = _advice_for_conflict(offerings, constraint, conflict, group)
            elif constraint.resource_index is not None:
                advice = _advice_for_request(offerings, pool, remaining, constraint.resource_index, group)
            else:
                advice = _advice_for_label(offerings, pool, constraint, group)
            return f"{' → '.join(chain)}; {advice}"
        remaining = narrowed
        applied.append(constraint)
    return (
        f"{' → '.join(chain)}; each of the pod's constraints matches some types, but no type matches them all; relax "
        "one of the pod's constraints"
    )


def _why_devices_are_missing(offerings: OfferingIndex, pool: NodePool, pool_mask: OfferingMask, group: PodGroup) -> str:
    """Return why the pool's nodes would lack the pod's devices, if one of its types would otherwise suit; else ""."""
    missing_devices = [device for device in pool.missing_devices if group.requests.amount(device.resource)]
    if not missing_devices:
        return ""
    matching = _with_matching_labels(offerings, group) & pool_mask
    suitable = matching & offerings.mask_where(lambda entry: group.requests.fits_in(entry.type.allocatable))
    suitable_types = [name for name, mask in offerings.mask_by_type.items() if mask & suitable]

    # The cause that rules out the most types is the one to fix.
    type_count_by_cause: dict[str, int] = {}
    for device in missing_devices:
        type_count_by_cause[device.message] = sum(device.affects(name) for name in suitable_types)
    causes = [cause for cause, type_count in type_count_by_cause.items() if type_count]
    return max(causes, key=lambda cause: type_count_by_cause[cause], default="")


# Offerings and constraints


def _template_of(offerings: OfferingIndex, pool: PoolName) -> NodeTemplate:
    return next(template for template in offerings.templates if template.pool.name == pool)


def _class_offerings(offerings: OfferingIndex, pool: PoolName) -> OfferingIndex:
    """Return an index of all offerings of the pool's EC2NodeClass, ignoring the pool's requirements and DaemonSets."""
    template = _template_of(offerings, pool)
    unrestricted_pool = msgspec.structs.replace(template.pool, requirements=(), labels={})
    unrestricted = build_node_template(unrestricted_pool, template.types)
    return offerings.once((_class_offerings, pool), lambda: OfferingIndex((unrestricted,), offerings.resources, ()))


def _with_matching_labels(offerings: OfferingIndex, group: PodGroup) -> OfferingMask:
    """Return the mask of the offerings that meet any of the pods' alternative node requirements."""
    return union(offerings.mask_matching(requirements) for requirements in group.alternatives)


def _with_free_amount(offerings: OfferingIndex, resource_index: int, amount: int) -> OfferingMask:
    """Return the mask of the offerings that have ``amount`` of one resource free for pods."""
    amounts = [0] * len(offerings.resources)
    amounts[resource_index] = amount
    return offerings.mask_fitting(tuple(amounts))


def _pool_requirements(pool: NodePool) -> Requirements:
    return Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)


def _explained_requirements(group: PodGroup) -> Requirements:
    """Return the one alternative of the pods' node requirements that messages explain: the first non-redundant one."""
    return without_redundant_alternatives(group.alternatives)[0]


def _pool_constraints(class_offerings: OfferingIndex, pool: NodePool) -> Iterator[_Constraint]:
    """Yield the pool's requirements on the labels that depend on the instance, in their written order."""
    instance_labels = {*OFFERING_LABELS, names.INSTANCE_TYPE, *class_offerings.templates[0].instance_label_keys}
    for key, values in _pool_requirements(pool):
        if key in instance_labels:
            mask = class_offerings.mask_matching(Requirements({key: values}))
            yield _Constraint(_describe_requirement(key, values), mask, key=key)


def _pod_constraints(offerings: OfferingIndex, pool_mask: OfferingMask, group: PodGroup) -> Iterator[_Constraint]:
    """Yield the pod's requirements on labels, and then its resource requests. Their masks lie within ``pool_mask``.

    ``_advice_for_conflict`` relies on that order: if the later of two constraints is on a label, so is the earlier.
    """
    for key, values in _explained_requirements(group):
        mask = offerings.mask_matching(Requirements({key: values})) & pool_mask
        yield _Constraint(_describe_requirement(key, values), mask, key=key)

    amounts = offerings.to_vector(group.requests)
    for index, (resource, amount) in enumerate(zip(offerings.resources, amounts, strict=True)):
        if amount <= 0:
            continue
        text = _describe_request(resource, amount)
        if resource == MEMORY and group.example.unrequested_memory_bytes:
            # Joinery plans with the memory that the pod uses, which is more than its spec requests.
            text += f" ({describe_effective_request(group.example)})"
        yield _Constraint(text, _with_free_amount(offerings, index, amount) & pool_mask, resource_index=index)


def _find_conflict(constraint: _Constraint, applied: Iterable[_Constraint]) -> _Constraint | None:
    """Return the first of the ``applied`` constraints that has no offering in common with ``constraint``.

    Returns None if there is none, or if ``constraint`` matches no offering even on its own.
    """
    if not constraint.mask:
        return None
    return next((other for other in applied if not other.mask & constraint.mask), None)


def _excluding_pool_requirement(class_offerings: OfferingIndex, pool: NodePool, mask: OfferingMask) -> str | None:
    """Return the description of a pool requirement that alone excludes every offering in ``mask``, or None."""
    if not mask:
        return None
    for constraint in _pool_constraints(class_offerings, pool):
        if constraint.mask and not constraint.mask & mask:
            return constraint.text
    return None


# Advice for the constraint that ruled out the last instance types


def _advice_for_pool(
    class_offerings: OfferingIndex, pool: NodePool, constraint: _Constraint, applied: Iterable[_Constraint]
) -> str:
    """Return advice for a pool requirement that leaves no instance type after the ``applied`` ones."""
    if advice := _advice_for_missing_reservation(
        class_offerings, pool, constraint.key, Requirements.of(pool.requirements)
    ):
        return advice
    if not constraint.mask:
        known_values = _list_if_few(class_offerings.label_values(ALL_OFFERINGS, constraint.key))
        hint = f"; the known values are {known_values}" if known_values is not None else ""
        return f"no type matches this requirement{hint}; change the NodePool's requirement"
    conflict = _find_conflict(constraint, applied)
    if conflict is None:
        return (
            "each requirement matches some types, but no type matches them all; change one of the NodePool's "
            "requirements"
        )
    return f"no type has both {conflict.text} and {constraint.text}; change one of the NodePool's requirements"


def _advice_for_missing_reservation(
    class_offerings: OfferingIndex, pool: NodePool, key: str, requirements: Requirements
) -> str:
    """Return advice if the requirement on ``key`` asks for a capacity reservation that the class lacks, or else ""."""
    values = requirements.get(key)
    asks_for_reservation = key in names.RESERVATION_LABELS or (key == names.CAPACITY_TYPE and values.allows("reserved"))
    if not asks_for_reservation or class_offerings.mask_matching(Requirements({key: values})):
        return ""
    cause = f"EC2NodeClass {pool.node_class} currently matches no such capacity reservation"
    return f"{cause}; if your reservation has not started yet, pods that need it stay pending until its start time"


def _advice_for_conflict(offerings: OfferingIndex, later: _Constraint, earlier: _Constraint, group: PodGroup) -> str:
    """Return advice for a pod with two constraints that no instance type meets together."""
    if later.resource_index is None:
        cause = f"no type has both {earlier.text} and {later.text}"
        # A constraint that comes from a volume cannot be removed from the pod, so the other one has to be.
        for of_volume, removable in ((earlier, later), (later, earlier)):
            if volume := describe_volume(group, of_volume.key):
                return f"{cause}; {volume} needs {of_volume.text}: remove {removable.text} from the pod"
        return f"{cause}; remove one of them from the pod"

    # DRA ResourceClaims are planned as made-up resources with these prefixes. The order of the checks matters:
    # TOO_MANY_DEVICES_PREFIX itself starts with ALLOCATION_RESOURCE_PREFIX.
    resource = offerings.resources[later.resource_index]
    if resource.startswith(TOO_MANY_DEVICES_PREFIX):
        return _TOO_MANY_DEVICES_ADVICE
    if resource.startswith(ALLOCATION_RESOURCE_PREFIX):
        return f"types with {earlier.text} have no such devices: change the pod's ResourceClaim, or allow other types"

    maximum = _describe_max_free(offerings, earlier.mask, later.resource_index, group)
    alternative = "" if describe_volume(group, earlier.key) else f", or remove {earlier.text}"
    return f"types with {earlier.text} have at most {maximum}: request less{alternative}"


def _advice_for_request(
    offerings: OfferingIndex, pool: NodePool, remaining: OfferingMask, resource_index: int, group: PodGroup
) -> str:
    """Return advice for a pod that requests more of a resource than any of the ``remaining`` offerings has."""
    resource = offerings.resources[resource_index]
    amount = offerings.to_vector(group.requests)[resource_index]
    class_offerings = _class_offerings(offerings, pool.name)
    large_enough = _with_free_amount(class_offerings, resource_index, amount)
    pool_requirement = _excluding_pool_requirement(class_offerings, pool, large_enough)

    maximum = _describe_max_free(offerings, remaining, resource_index, group)  # a text, such as "96" or "7.5Gi"
    is_maximum_zero = maximum == "0"
    if is_maximum_zero and (advice := _advice_for_missing_device(resource, pool_requirement)):
        return advice
    note = _reserved_memory_note(offerings, remaining, resource_index, amount) if resource == MEMORY else ""
    lacks_resource = is_maximum_zero and not note  # with a note, the types have memory, but all of it is reserved

    if pool_requirement is not None:
        amount_text = "none" if lacks_resource else f"at most {maximum}{note}"
        return (
            f"types with the NodePool's {pool_requirement} have {amount_text}: request less, or relax the NodePool's "
            "requirements"
        )
    if lacks_resource and not class_offerings.max_free_capacity(class_offerings.usable_mask, resource_index):
        return (
            f"no instance type is known to have {resource}; if some types do have this resource, declare it in a "
            "NodeOverlay (spec.capacity)"
        )
    if lacks_resource:
        return "none of these types has this resource: remove the request from the pod, or allow types that have it"

    if resource == EPHEMERAL_STORAGE:
        alternative = _advice_for_storage(offerings, pool, remaining, amount)
    else:
        alternative = "allow larger types"
    return f"these types have at most {maximum}{note}: request less, or {alternative}"


def _advice_for_missing_device(resource: str, pool_requirement: str | None) -> str:
    """Return advice if a resource that no offering has stands for local disks or DRA devices, or else "".

    ``pool_requirement`` is the requirement of the pool that excludes the types which have the resource, if any.
    """
    if resource == INSTANCE_STORE:
        return (
            "the pod's volume needs local NVMe disks (instance store) that its CSI driver supports: allow types such "
            "as m6id in the NodePool, and use an EC2NodeClass without instanceStorePolicy"
        )
    if resource.startswith(TOO_MANY_DEVICES_PREFIX):
        return _TOO_MANY_DEVICES_ADVICE
    if resource.startswith((ALLOCATION_RESOURCE_PREFIX, DEVICE_RESOURCE_PREFIX)):
        return "allow types that have such devices in the NodePool, or change the pod's ResourceClaim"
    if resource.startswith(DEVICE_CLASS_RESOURCE_PREFIX) and pool_requirement is None:
        return (
            "the DeviceClass that the pod requests is missing, or no type is known to have such devices "
            "(docs/nodes/gpu.md)"
        )
    return ""


def _reserved_memory_note(
    offerings: OfferingIndex, remaining: OfferingMask, memory_index: int, requested_bytes: int
) -> str:
    """Return ", since ..." if the pod would fit but for a large amount of reserved memory, or else "".

    Large means at least the default reserve, ``SYSTEM_MEMORY_MIB``. The type with the most free memory is tested.
    """
    max_free_bytes = offerings.max_free_capacity(remaining, memory_index)
    largest = offerings.mask_fitting(offerings.to_vector(Resources(0, max_free_bytes))) & remaining
    instance_type = offerings.by_price[lowest_bit(largest)].type
    missing_bytes = requested_bytes - max_free_bytes
    if instance_type.overhead.memory_bytes < max(missing_bytes, SYSTEM_MEMORY_MIB * _MIB):
        return ""
    return f", since {_describe_reserved_memory(instance_type)}"


def _advice_for_storage(offerings: OfferingIndex, pool: NodePool, remaining: OfferingMask, requested_bytes: int) -> str:
    """Return how to get more ephemeral storage: from local disks if they are large enough, or else the root disk."""
    class_text = f"EC2NodeClass {pool.node_class}"
    local_disk_sizes_gb = (int(size) for size in offerings.label_values(remaining, names.LOCAL_NVME) if size.isdigit())
    largest_gb = max(local_disk_sizes_gb, default=0)
    if largest_gb * _USABLE_BYTES_PER_GB < requested_bytes:
        return f"set a larger root disk in blockDeviceMappings of {class_text}"
    return (
        f"set instanceStorePolicy: RAID0 in {class_text}, so that pods use the local disks of these types "
        f"(up to {largest_gb} GB), which cost nothing extra"
    )


def _advice_for_label(offerings: OfferingIndex, pool: NodePool, constraint: _Constraint, group: PodGroup) -> str:
    """Return advice for a pod with a requirement on a label that none of the pool's remaining offerings meets."""
    key = constraint.key
    pod_requirements = _explained_requirements(group)
    values = pod_requirements.get(key)
    if advice := _advice_for_special_label(key, values, group):
        return advice

    class_offerings = _class_offerings(offerings, pool.name)
    pool_requirements = _pool_requirements(pool)
    if _lacks_zone_ids(class_offerings, key, pool_requirements):
        return (
            f"zone names cannot be matched to zone IDs, because the status of EC2NodeClass {pool.node_class} is "
            "missing: use only names or only IDs in the pod and the NodePool, or add the status from: `kubectl get "
            f"ec2nodeclass {shell_quote(pool.node_class)} -o yaml`"
        )
    if not pool_requirements.get(key).intersects(values):
        pool_text = _describe_requirement(key, pool_requirements.get(key))
        return f"the NodePool has {pool_text}; remove {constraint.text} from the pod, or allow it in the NodePool"
    if advice := _advice_for_missing_reservation(class_offerings, pool, key, pod_requirements):
        return advice

    matching = class_offerings.mask_matching(Requirements({key: values}))
    if (excluding := _excluding_pool_requirement(class_offerings, pool, matching)) is not None:
        return (
            f"no type matches both this requirement of the pod and the NodePool's {excluding}; remove this "
            "requirement from the pod, or relax the NodePool's requirements"
        )

    pool_values = offerings.label_values(offerings.mask_of_pool(pool.name), key)
    is_custom_label = not pool_values and not class_offerings.label_values(ALL_OFFERINGS, key)
    if is_custom_label:
        return f"remove this requirement from the pod, or set {key} in the NodePool's spec.template.metadata.labels"
    known_values = _list_if_few(pool_values)
    hint = f" (its types have {known_values})" if known_values is not None else ""
    return f"remove this requirement from the pod, or let the NodePool launch nodes with {constraint.text}{hint}"


def _advice_for_special_label(key: str, values: ValueSet, group: PodGroup) -> str:
    """Return advice for a well-known mistake, or for a label that only the pod's volume needs; or else ""."""
    if key == names.OS and values.only_value == "windows":
        return "it is a Windows pod, and Joinery launches only Linux nodes"
    if key in {names.CONTROL_PLANE, "node-role.kubernetes.io/master"}:
        return (
            "the pod requires a control plane node, and Joinery launches none; free up capacity on the control "
            "plane, or remove that requirement from the pod"
        )
    if key == _LEGACY_NODEPOOL_LABEL:
        return f"since Karpenter 0.32 that label is called {names.NODEPOOL}; use that name in the pod"
    if volume := describe_volume(group, key):
        if NODE_NAME_LABEL.search(key):
            return f"{volume} is tied to an existing node, so a new node cannot use it"
        return (
            f"{volume} can only be used in that location; allow the location in the NodePool's requirements and in "
            "the subnets of its EC2NodeClass"
        )
    if key == names.HOSTNAME:
        return "the name of a new node is not known in advance; remove this requirement from the pod"
    if key == names.NODEPOOL:
        return "the pod selects another NodePool"
    return ""


def _lacks_zone_ids(class_offerings: OfferingIndex, key: str, pool_requirements: Requirements) -> bool:
    """Return whether the pod's requirement on ``key`` cannot be checked because the IDs of the zones are unknown.

    That happens with manifest files that lack the EC2NodeClass's status. They give no IDs, or IDs in place of names.
    """
    needs_zone_ids = key == names.ZONE_ID or (key == names.ZONE and names.ZONE_ID in pool_requirements.by_key)
    if not needs_zone_ids:
        return False
    zone_ids = class_offerings.label_values(ALL_OFFERINGS, names.ZONE_ID)
    zone_names = class_offerings.label_values(ALL_OFFERINGS, names.ZONE)
    return zone_ids <= zone_names  # true if there are no IDs, or if the IDs also serve as the names


# Parts of messages


def describe_volume(group: PodGroup, key: str) -> str:
    """Return the words "its volume ..." if the pod needs the label ``key`` only for its volume, or else ""."""
    pod = group.example
    is_needed_by_volume = any(key in Requirements.of(term).by_key for term in pod.extra_node_terms)
    if not is_needed_by_volume or any(key in term.by_key for term in node_affinity(pod)):
        return ""
    return f"its volume (PersistentVolumeClaim {' or '.join(pod.claims)})" if pod.claims else "its volume"


def _describe_request(resource: str, amount: int) -> str:
    if resource.startswith(ALLOCATION_RESOURCE_PREFIX):
        return "the devices that the pod claims"
    if resource.startswith(DEVICE_RESOURCE_PREFIX):
        return f"{pluralize(amount, 'free device')} of {resource.removeprefix(DEVICE_RESOURCE_PREFIX)}"
    if resource == PODS:
        return "capacity for a pod"
    return f"{resource} ≥ {format_amount(resource, amount)} free for pods"


def _describe_requirement(key: str, values: ValueSet) -> str:
    """Return the label requirement as a user would write it, without the prefix ``karpenter.k8s.aws/``."""
    short_key = key.removeprefix("karpenter.k8s.aws/") if key != names.ARCH else key
    parts = [format_requirement(msgspec.structs.replace(part, key=short_key)) for part in values.to_entries(key)]
    return " and ".join(parts) or f"without {short_key}"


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


def _describe_reserved_memory(instance_type: InstanceType) -> str:
    reserved = format_rounded(MEMORY, instance_type.overhead.memory_bytes)
    return f"a node reserves {reserved} for system processes (see kubelet.systemReserved of the EC2NodeClass)"


def _describe_type_count(type_count: int) -> str:
    return f"{type_count} type{'' if type_count == 1 else 's'}"


def _list_if_few(values: frozenset[str]) -> str | None:
    """Return a label's values as a sorted list for a message, or None if there are none or too many."""
    return ", ".join(sorted(values)) if 0 < len(values) <= _MAX_LISTED_VALUES else None
