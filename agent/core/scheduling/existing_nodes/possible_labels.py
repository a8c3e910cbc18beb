"""Predicts the labels of a NodeClaim's node, whose instance type and zone may still be open.

A ``ValueSet`` holds the values that a label can have. An *offering* is an instance type in a zone with a capacity type.
"""

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final

import msgspec

from agent.core.scheduling.offerings import is_offering_allowed
from agent.core.scheduling.requirements import ABSENT, Requirements, ValueSet, type_labels
from agent.model import names
from agent.model.ec2 import InstanceType

UNKNOWN_HOSTNAME: Final = "*"
"""Stands for the hostname of a node that does not exist yet. No real label can have this value."""


def predict_labels(claim_requirements: Requirements, instance_types: Sequence[InstanceType]) -> Requirements:
    """Return the label values that a future node may get from its NodeClaim and from any type that this allows."""
    type_names = claim_requirements.get(names.INSTANCE_TYPE)
    possible_types = [instance_type for instance_type in instance_types if type_names.allows(instance_type.name)]
    offerings = list(chain.from_iterable(instance_type.offerings for instance_type in possible_types))
    values_by_key: dict[str, ValueSet] = {
        names.HOSTNAME: ValueSet(frozenset({UNKNOWN_HOSTNAME})),
        names.ZONE: ValueSet(frozenset(offering.zone for offering in offerings)),
        names.ZONE_ID: ValueSet(frozenset(offering.zone_id for offering in offerings if offering.zone_id)),
        names.CAPACITY_TYPE: ValueSet(frozenset(offering.capacity_type for offering in offerings)),
    }
    labels_of_each_type = [type_labels(instance_type.requirements).by_key for instance_type in possible_types]
    for key in sorted(set(chain.from_iterable(labels_of_each_type))):
        values_by_key[key] = _union([labels.get(key, ABSENT) for labels in labels_of_each_type])

    # If no instance type has a value that the NodeClaim allows, only the NodeClaim's own requirement is kept.
    possible_labels = dict(claim_requirements.by_key)
    for key, values in values_by_key.items():
        allowed_values = values & claim_requirements.get(key)
        if not allowed_values.is_empty:
            possible_labels[key] = allowed_values
    return Requirements(possible_labels)


def _union(value_sets: Sequence[ValueSet]) -> ValueSet:
    """Return a set that allows whatever one of these sets allows. If one is a complement, it allows any value."""
    may_be_absent = any(values.absent for values in value_sets)
    if any(values.complement for values in value_sets):
        return ValueSet(complement=True, absent=may_be_absent)
    members = frozenset(chain.from_iterable(values.members for values in value_sets))
    return ValueSet(members, absent=may_be_absent)


def some_offering_meets(
    daemonset_requirements: Requirements, claim_requirements: Requirements, instance_types: Iterable[InstanceType]
) -> bool:
    """Return whether the DaemonSet could run on an offering that the NodeClaim allows. True if none is known.

    Offerings are checked one by one, because not every combination of instance type, zone and capacity type exists.
    """
    if not daemonset_requirements.by_key:
        return True
    type_names = claim_requirements.get(names.INSTANCE_TYPE)
    has_offering = False
    for instance_type in instance_types:
        if not type_names.allows(instance_type.name):
            continue
        for offering in instance_type.offerings:
            if not is_offering_allowed(claim_requirements, offering):
                continue
            has_offering = True
            only_this_offering = msgspec.structs.replace(instance_type, offerings=(offering,))
            node_labels = predict_labels(claim_requirements, (only_this_offering,))
            if node_labels.incompatible_key(daemonset_requirements) is None:
                return True
    return not has_offering
