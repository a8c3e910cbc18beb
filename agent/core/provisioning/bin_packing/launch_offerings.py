"""Narrows the offerings that fit a node's pods to those that one launch, a CreateFleet request, can list.

An *offering* is an instance type in one *location*, which is a zone with a capacity type. A *mask* is a set of
offerings, as the bits of an int, with the cheapest as the lowest bit; see ``offering_masks``.
"""

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit, union
from agent.core.provisioning.bin_packing.pool_offerings import (
    LOCATION_LABELS,
    offering_label,
)
from agent.core.scheduling.offerings import MAX_INSTANCE_TYPES
from agent.core.scheduling.requirements import ABSENT, Requirements, ValueSet
from agent.model.ec2 import DEDICATED, InstanceType


def narrow_to_one_launch(offerings: OfferingIndex, mask: OfferingMask) -> OfferingMask:
    """Narrow the offerings that fit a node's pods to those that one CreateFleet request can list.

    ``mask`` must not be 0. The result always includes its cheapest offering.
    """
    # One request has one launch template, and so one node template and one tenancy.
    cheapest = offerings.by_price[lowest_bit(mask)]
    mask &= offerings.mask_of_template(cheapest.template_index)
    dedicated = offerings.once(_find_dedicated, lambda: _find_dedicated(offerings))
    mask &= dedicated if cheapest.offering.tenancy == DEDICATED else ~dedicated
    if not offerings.capacity_varies_by_location:
        return mask

    # EC2 may launch any listed type in any listed location, even where a DaemonSet leaves too little for the pods.
    # So the request gets either fewer types or only one location.
    fitting_everywhere = narrow_to_types_fitting_everywhere(offerings, mask)
    cheapest_only = 1 << lowest_bit(mask)
    if fitting_everywhere & cheapest_only:
        return fitting_everywhere
    location = Requirements({key: offering_label(cheapest.offering, key) or ABSENT for key in LOCATION_LABELS})
    return mask & offerings.mask_matching(location)


def _find_dedicated(offerings: OfferingIndex) -> OfferingMask:
    return union(1 << bit for bit, entry in enumerate(offerings.by_price) if entry.offering.tenancy == DEDICATED)


def narrow_to_types_fitting_everywhere(offerings: OfferingIndex, mask: OfferingMask) -> OfferingMask:
    """Narrow ``mask`` to the instance types that fit a node's pods in every location that occurs in ``mask``.

    ``mask`` must hold the offerings of one template that fit the pods. A type is dropped if it has an offering in
    one of those locations that is not in ``mask``.
    """
    locations = Requirements({key: ValueSet(offerings.label_values(mask, key)) for key in LOCATION_LABELS})
    template_mask = offerings.mask_of_template(offerings.by_price[lowest_bit(mask)].template_index)
    not_fitting = offerings.mask_matching(locations) & template_mask & ~mask
    return mask & union(type_mask for type_mask in offerings.mask_by_type.values() if not type_mask & not_fitting)


def cheapest_types(offerings: OfferingIndex, mask: OfferingMask) -> tuple[tuple[InstanceType, ...], OfferingMask]:
    """Return the cheapest instance types in ``mask``, as many as a launch may list, and their part of ``mask``."""
    return offerings.once((_find_cheapest_types, mask), lambda: _find_cheapest_types(offerings, mask))


def _find_cheapest_types(offerings: OfferingIndex, mask: OfferingMask) -> tuple[tuple[InstanceType, ...], OfferingMask]:
    instance_types: list[InstanceType] = []
    remaining = mask
    while remaining and len(instance_types) < MAX_INSTANCE_TYPES:
        instance_type = offerings.by_price[lowest_bit(remaining)].type
        instance_types.append(instance_type)
        remaining &= ~offerings.mask_by_type[instance_type.name]
    return tuple(instance_types), mask & ~remaining
