"""Caps what the launches of a consolidation can cost. Prices are in nano-dollars per hour.

A launch has a *planned* offering, which is its cheapest, and *fallbacks* that EC2 may launch instead.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import NamedTuple

import msgspec

from agent.core.provisioning.launch_drafts.requirements_and_labels import with_type_order
from agent.core.scheduling.offerings import is_offering_allowed
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.model import names
from agent.model.actions import Launch
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import CapacityType, InstanceType
from agent.model.names import ClassName, InstanceTypeName
from agent.model.scheduling_constraints import Requirement


class _Choices(NamedTuple):
    """What EC2 may launch for a NodeClaim. Many launches of one plan have the same choices."""

    node_class: ClassName
    planned_type: InstanceTypeName
    planned_capacity_type: CapacityType
    requirements: tuple[Requirement, ...]
    type_names: tuple[InstanceTypeName, ...]


def with_cheaper_fallbacks(
    launches: Sequence[Launch], types_by_class: Mapping[ClassName, Sequence[InstanceType]], ceiling: int | None
) -> tuple[Launch, ...] | None:
    """Remove expensive fallbacks from the launches, so that their total price stays below ``ceiling`` in any case.

    Otherwise EC2 could fall back to an offering that costs more than the nodes that a consolidation replaces. The
    ceiling is divided among the launches in proportion to their planned prices. For example, with planned prices of 1
    and 3 and a ceiling of 6, the launches keep the offerings that cost less than 1.5 and 4.5.

    Returns None if a launch would have too few offerings left. Without a ceiling, the launches are returned unchanged.
    """
    total_price = sum(launch.price_nano_usd for launch in launches)
    if ceiling is None or not total_price:
        return tuple(launches)

    @cache
    def narrow(choices: _Choices, launch_ceiling: float) -> _Choices | None:
        type_by_name = InstanceTypeCatalog.of(types_by_class.get(choices.node_class, ())).by_name
        return _choices_below(choices, type_by_name, launch_ceiling)

    narrowed_launches = []
    for launch in launches:
        draft = launch.draft
        choices = _Choices(
            draft.node_class, launch.instance_type, launch.capacity_type, draft.requirements, launch.instance_types
        )
        cheaper = narrow(choices, launch.price_nano_usd * ceiling / total_price)
        if cheaper is None:
            return None
        draft = msgspec.structs.replace(draft, requirements=cheaper.requirements)
        narrowed_launches.append(msgspec.structs.replace(launch, draft=draft, instance_types=cheaper.type_names))
    return tuple(narrowed_launches)


def _choices_below(choices: _Choices, type_by_name: Mapping[str, InstanceType], ceiling: float) -> _Choices | None:
    """Return the choices, narrowed to offerings that cost less than ``ceiling``.

    Returns None if too few zones or types remain, for example to meet minValues.
    """
    # Keep only the planned capacity type.
    capacity_type = Requirements.of([Requirement(names.CAPACITY_TYPE, "In", (choices.planned_capacity_type,))])
    requirements = Requirements.of(choices.requirements) & capacity_type

    # Drop the zones in which even the planned instance type is too expensive.
    planned_type = type_by_name[choices.planned_type]
    offerings = [offering for offering in planned_type.offerings if is_offering_allowed(requirements, offering)]
    expensive_zones = {offering.zone for offering in offerings if offering.price_nano_usd >= ceiling}
    if expensive_zones:
        zones = tuple(sorted({offering.zone for offering in offerings} - expensive_zones))
        if len(zones) < (requirements.get(names.ZONE).min_values or 1):
            return None
        requirements &= Requirements.of([Requirement(names.ZONE, "In", zones)])

    # Drop the instance types that are too expensive in any remaining zone.
    type_names = tuple(name for name in choices.type_names if _costs_less(type_by_name[name], requirements, ceiling))
    if not _meets_min_values(choices.requirements, [type_by_name[name] for name in type_names]):
        return None
    requirements &= Requirements.of([Requirement(names.INSTANCE_TYPE, "In", type_names)])
    return choices._replace(requirements=with_type_order(requirements.to_entries(), type_names), type_names=type_names)


def _costs_less(instance_type: InstanceType, requirements: Requirements, ceiling: float) -> bool:
    """Return whether the type has offerings that meet the requirements, and all of those cost less than ``ceiling``."""
    prices = [
        offering.price_nano_usd for offering in instance_type.offerings if is_offering_allowed(requirements, offering)
    ]
    return bool(prices) and max(prices) < ceiling


def _meets_min_values(requirements: Sequence[Requirement], instance_types: Sequence[InstanceType]) -> bool:
    """Return whether the types meet all minValues, other than those on zone and capacity type."""
    for requirement in requirements:
        if requirement.min_values is None or requirement.key in {names.ZONE, names.CAPACITY_TYPE}:
            continue
        values: set[str] = set()
        for instance_type in instance_types:
            if requirement.key == names.INSTANCE_TYPE:
                values.add(instance_type.name)
            else:
                values.update(type_labels(instance_type.requirements).get(requirement.key).members)
        if len(values) < requirement.min_values:
            return False
    return True
