"""Lists the offerings that node templates allow, and works out which labels the nodes of each offering can have.

An *offering* is an instance type in one zone with one capacity type. A *node template* holds a NodePool's requirements,
labels and instance types. A label's value comes from the offering, or else from the instance type or the template.

A ``ValueSet`` holds the values that a label can have, and ``ABSENT`` means that the node does not have the label.
``offering_index`` is built from the result of ``offerings_by_price``, whose positions become the bits of its masks.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from agent.core.provisioning.node_templates import NodeTemplate
from agent.core.scheduling.offerings import offering_sort_key
from agent.core.scheduling.requirements import ABSENT, Requirements, ValueSet, exactly, type_labels
from agent.model import names
from agent.model.ec2 import InstanceType, Offering
from agent.model.scheduling_constraints import single_required_value

LOCATION_LABELS: Final = (names.ZONE, names.CAPACITY_TYPE)
"""A *location* is a zone together with a capacity type."""
OFFERING_LABELS: Final = (*LOCATION_LABELS, names.ZONE_ID, *names.RESERVATION_LABELS)
"""The node labels that depend on the offering, and not only on the instance type."""


class PoolOffering(NamedTuple):
    """One offering of an instance type, as launched from one node template."""

    template_index: int
    """The index into ``OfferingIndex.templates``."""
    type: InstanceType
    offering: Offering

    @property
    def price(self) -> int:
        """Nano-dollars per hour."""
        return self.offering.price_nano_usd


def offerings_by_price(templates: Sequence[NodeTemplate]) -> tuple[PoolOffering, ...]:
    """Return the offerings that the templates allow, cheapest first. At equal price, earlier templates come first."""
    entries: list[PoolOffering] = []
    for template_index, template in enumerate(templates):
        entries += _allowed_offerings(template_index, template)
    entries.sort(
        key=lambda entry: (entry.price, entry.template_index, offering_sort_key(entry.type.name, entry.offering))
    )
    return tuple(entries)


def _allowed_offerings(template_index: int, template: NodeTemplate) -> Iterator[PoolOffering]:
    """Yield the available offerings that meet the template's requirements."""
    requirements = template.requirements
    type_requirements = {
        key: values for key, values in requirements if key in template.instance_label_keys or key == names.INSTANCE_TYPE
    }
    # Thousands of offerings have only a few combinations of zone, capacity type and reservation. These three must
    # determine all of ``OFFERING_LABELS``, or this cache gives wrong answers.
    are_labels_allowed: dict[tuple[str, str, str | None], bool] = {}

    for instance_type in template.types:
        is_type_allowed = all(
            type_label(template, instance_type, key).intersects(values) for key, values in type_requirements.items()
        )
        # An allocatable amount is negative if the kubelet reserves more than the type has.
        if not is_type_allowed or instance_type.allocatable.has_negative_amount:
            continue
        for offering in instance_type.offerings:
            combination = (offering.zone, offering.capacity_type, offering.reservation)
            if combination not in are_labels_allowed:
                are_labels_allowed[combination] = _allows_labels_of(requirements, offering)
            # Some offerings have requirements of their own, such as a tenancy or a restriction to certain NodePools.
            has_conflict = offering.requirements and not requirements.overlaps(Requirements.of(offering.requirements))
            if offering.available and are_labels_allowed[combination] and not has_conflict:
                yield PoolOffering(template_index, instance_type, offering)


def _allows_labels_of(requirements: Requirements, offering: Offering) -> bool:
    """Return whether the requirements allow the offering's zone, capacity type and capacity reservation."""
    for key in OFFERING_LABELS:
        values = offering_label(offering, key) or ABSENT
        if not values.intersects(requirements.get(key)):
            return False
    return True


def offering_label(offering: Offering, key: str) -> ValueSet | None:
    """Return the values that the label can have on nodes of this offering, or None if the offering leaves it open."""
    match key:
        case names.ZONE:
            return exactly(offering.zone)
        case names.ZONE_ID:
            return exactly(offering.zone_id) if offering.zone_id else ABSENT
        case names.CAPACITY_TYPE:
            return exactly(offering.capacity_type)
        case names.RESERVATION | names.RESERVATION_TYPE | names.RESERVATION_INTERRUPTIBLE:
            # Whatever the pool requires, only nodes launched into a capacity reservation have these labels.
            value = single_required_value(offering.requirements, key) if offering.requirements else None
            return exactly(value) if value is not None else ABSENT
    return Requirements.of(offering.requirements).by_key.get(key) if offering.requirements else None


def type_label(template: NodeTemplate, instance_type: InstanceType, key: str) -> ValueSet:
    """Return the values that the label can have on nodes of this type that are launched from the template."""
    if key == names.INSTANCE_TYPE:
        return exactly(instance_type.name)
    type_values = type_labels(instance_type.requirements).by_key.get(key)
    pool_values = template.requirements.by_key.get(key)
    if type_values is not None:
        return type_values if pool_values is None else type_values & pool_values
    if key in template.labels:
        return exactly(template.labels[key])
    # A label that depends on the instance type, such as the GPU's name, is absent on the types that do not have it.
    if pool_values is None or key in template.instance_label_keys:
        return ABSENT
    return pool_values  # a label that the pool only restricts, such as ``team In [a, b]``
