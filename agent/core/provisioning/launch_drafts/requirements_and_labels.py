"""Translates the offerings that a launch may use into its NodeClaim's requirements and labels.

A *mask* is a set of offerings, as the bits of an int. The lowest bit is the cheapest, which is the *planned* offering.
EC2 may fall back to the others.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from agent.core.provisioning.bin_packing.launch_offerings import cheapest_types
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit
from agent.core.provisioning.node_templates import LABELS_SET_AFTER_JOIN, NodeTemplate
from agent.core.scheduling.requirements import Requirements, ValueSet
from agent.model import names
from agent.model.labels import LABELS_SET_AT_LAUNCH
from agent.model.names import InstanceTypeName
from agent.model.scheduling_constraints import Requirement

_LABELS_SET_LATER: Final = LABELS_SET_AFTER_JOIN | {names.INSTANCE_TYPE, names.ZONE, names.ZONE_ID, names.CAPACITY_TYPE}
"""Labels that a new NodeClaim does not get, because they are set only when it is launched or its node joins."""


def narrow_to_offerings(requirements: Requirements, offerings: OfferingIndex, mask: OfferingMask) -> Requirements:
    """Return the requirements with the label values of the offerings in ``mask`` listed explicitly.

    Instance types and capacity types are always listed. Other labels are listed only where they matter.
    """
    values_by_key = dict(requirements.without(LABELS_SET_AFTER_JOIN).by_key)
    planned = offerings.by_price[lowest_bit(mask)].offering
    instance_types, _ = cheapest_types(offerings, mask)

    listed_values: dict[str, frozenset[str]] = {
        names.INSTANCE_TYPE: frozenset(instance_type.name for instance_type in instance_types),
        names.CAPACITY_TYPE: offerings.label_values(mask, names.CAPACITY_TYPE),
    }
    # If DaemonSets differ between zones, the pods may not fit on the same type in another zone.
    if offerings.capacity_varies_by_location or names.ZONE in values_by_key:
        listed_values[names.ZONE] = offerings.label_values(mask, names.ZONE)
    if names.ZONE_ID in values_by_key:
        listed_values[names.ZONE_ID] = offerings.label_values(mask, names.ZONE_ID)
    if planned.reservation is not None:
        for key in names.RESERVATION_LABELS:
            if members := offerings.label_values(mask, key):
                listed_values[key] = members
    if names.TENANCY in values_by_key or any(requirement.key == names.TENANCY for requirement in planned.requirements):
        # A launch has one launch template, and so one tenancy.
        listed_values[names.TENANCY] = frozenset({planned.tenancy})

    for key, members in listed_values.items():
        min_values = values_by_key[key].min_values if key in values_by_key else None
        values_by_key[key] = ValueSet(members, min_values=min_values)
    return Requirements(values_by_key)


def relax_min_values(
    requirements: Requirements, offerings: OfferingIndex, mask: OfferingMask
) -> tuple[Requirements, bool]:
    """Lower each minValues to the number of values in ``mask``. Return the result, and whether any was lowered.

    That happens only under the policy BestEffort. Otherwise the scheduler has already ensured enough values.
    """
    values_by_key = dict(requirements.by_key)
    was_relaxed = False
    for key, values in requirements.by_key.items():
        if values.min_values is None:
            continue
        value_count = len(offerings.label_values(mask, key))
        if value_count < values.min_values:
            values_by_key[key] = msgspec.structs.replace(values, min_values=max(value_count, 1))
            was_relaxed = True
    return Requirements(values_by_key), was_relaxed


def with_type_order(
    requirements: Iterable[Requirement], type_names: tuple[InstanceTypeName, ...]
) -> tuple[Requirement, ...]:
    """Return the requirements with the instance types in the given order, in which they are to be tried."""
    return tuple(
        msgspec.structs.replace(requirement, values=type_names)
        if requirement.key == names.INSTANCE_TYPE
        else requirement
        for requirement in requirements
    )


def to_spec_requirements(requirements: Requirements) -> tuple[Requirement, ...]:
    """Return the requirements in the form of a NodeClaim's spec, without labels that a node gets only after joining."""
    return requirements.without(LABELS_SET_AFTER_JOIN).to_entries()


def claim_labels(template: NodeTemplate, requirements: Requirements) -> dict[str, str]:
    """Return the labels of a new NodeClaim: the pool's labels, plus labels that follow from the requirements.

    If a custom label may have several values, one is picked, so that pods that select the label can run on the node.
    Unlike Karpenter, this always picks the same value.
    """
    labels: dict[str, str] = {}
    for key, values in requirements:
        if key in _LABELS_SET_LATER:
            continue
        value = values.only_value
        is_label_required = not values.absent  # with NotIn, for example, a node may lack the label
        if value is None and is_label_required and not _is_chosen_by_ec2(key, template):
            value = values.example()
        if value is not None:
            labels[key] = value
    return labels | template.labels


def _is_chosen_by_ec2(key: str, template: NodeTemplate) -> bool:
    """Return whether the label's value follows from the instance that EC2 launches, as its CPU architecture does."""
    if key == names.PARTITION:
        return False  # EC2 would take any partition of the placement group, even one that the pods cannot use
    return key in LABELS_SET_AT_LAUNCH or key in template.instance_label_keys
