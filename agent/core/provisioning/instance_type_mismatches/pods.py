"""Explains why a NodePool has no instance type for a pod, and what to change.

"No instance type fits" does not help a user who has ten constraints. So the constraints are applied one after the
other, and the message names the one that leaves no type:

    the pod needs 200 CPUs, but none of the NodePool's 120 instance types has enough; a node would have at most 96 ...

If two constraints leave no type only in combination, the advice names both.

An *offering* is an instance type in one zone with one capacity type. A *mask* is a set of them, as the bits of an int.
"""

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit, union
from agent.core.provisioning.instance_type_mismatches.constraints import (
    Constraint,
    Narrowing,
    find_conflict,
    narrow,
    pod_constraints,
    template_of,
)
from agent.core.provisioning.instance_type_mismatches.empty_pools import explain_no_types
from agent.core.provisioning.instance_type_mismatches.label_advice import (
    advice_for_label,
    advice_for_label_conflict,
    explain_unknown_zone_ids,
)
from agent.core.provisioning.instance_type_mismatches.request_advice import (
    advice_for_request,
    advice_for_request_conflict,
)
from agent.core.provisioning.instance_type_mismatches.wording import DeviceResource, classify_device_resource
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.node_affinity import without_redundant_alternatives
from agent.core.scheduling.taints import format_taint
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.model.reasons import Reason


def suitable_offerings(offerings: OfferingIndex, pool: PoolName, group: PodGroup) -> OfferingMask:
    """Return the mask of the pool's offerings that suit a pod of the group in taints, labels and size."""
    if group.rules.untolerated_taint(template_of(offerings, pool).pool.taints) is not None:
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

    if not template_of(offerings, pool.name).types:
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


def _explain_pod_constraints(offerings: OfferingIndex, pool: NodePool, pool_mask: OfferingMask, group: PodGroup) -> str:
    """Return a message that names the pod's constraint that leaves none of the pool's types, with advice."""
    narrowing = narrow(pool_mask, pod_constraints(offerings, pool_mask, group))
    unmet = narrowing.unmet
    if unmet is None:
        return (
            "each of the pod's constraints matches some types, but no type matches them all; relax one of the pod's "
            "constraints"
        )
    conflict = find_conflict(unmet, narrowing.applied)
    if unmet.resource_index is not None:
        if conflict is not None:
            advice = advice_for_request_conflict(offerings, unmet.resource_index, conflict, group)
        else:
            advice = advice_for_request(offerings, pool, narrowing.remaining, unmet.resource_index, group)
        if classify_device_resource(offerings.resources[unmet.resource_index]) is DeviceResource.TOO_MANY:
            return f"the pod's ResourceClaim cannot be allocated on any instance type that the pod can use; {advice}"
        return f"{_describe_unmet_request(offerings, narrowing, unmet)}; {advice}"
    if conflict is not None:
        return advice_for_label_conflict(conflict, unmet, group)
    if message := explain_unknown_zone_ids(offerings, pool, unmet):
        return message
    cause = f"the pod requires the node label {unmet.text.removesuffix('=')}, which the NodePool does not provide"
    if unmet.mask:
        cause += f" together with {_join_texts(narrowing.limiting)}"
    return f"{cause}; {advice_for_label(offerings, pool, unmet, group)}"


def _describe_unmet_request(offerings: OfferingIndex, narrowing: Narrowing, request: Constraint) -> str:
    condition = f" with {_join_texts(narrowing.limiting)}" if narrowing.limiting else ""
    type_count = offerings.count_types(narrowing.remaining)
    if type_count == 1:
        name = offerings.by_price[lowest_bit(narrowing.remaining)].type.name
        shortage = f"{name}, the NodePool's only instance type{condition}, does not have enough"
    else:
        shortage = f"none of the NodePool's {type_count} instance types{condition} has enough"
    return f"the pod needs {request.text}, but {shortage}"


def _join_texts(constraints: list[Constraint]) -> str:
    return " and ".join(constraint.text for constraint in constraints)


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


def _with_matching_labels(offerings: OfferingIndex, group: PodGroup) -> OfferingMask:
    """Return the mask of the offerings that meet any of the pods' alternative node requirements."""
    return union(offerings.mask_matching(requirements) for requirements in group.alternatives)
