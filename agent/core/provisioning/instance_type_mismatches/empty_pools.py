"""Explains why a NodePool has no instance type for any pod, and what to change.

The message shows how many types each of the pool's requirements leaves, up to the one that leaves none.
An *offering* is an instance type in one zone with one capacity type. A *mask* is a set of them, as the bits of an int.
"""

from collections.abc import Iterable

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.instance_type_mismatches.class_offerings import ClassOfferings
from agent.core.provisioning.instance_type_mismatches.constraints import (
    Constraint,
    find_conflict,
    narrow,
    pool_constraints,
    template_of,
)
from agent.core.provisioning.instance_type_mismatches.label_advice import advice_for_missing_reservation
from agent.core.provisioning.instance_type_mismatches.wording import (
    describe_narrowing,
    describe_reserved_memory,
    list_if_few,
)
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.model.names import PoolName


def explain_no_types(offerings: OfferingIndex, pool_name: PoolName) -> str:
    """Return a message that explains why the pool has no instance type for any pod, and what to change."""
    template = template_of(offerings, pool_name)
    allowed_types = [
        instance_type
        for instance_type in template.types
        if type_labels(instance_type.requirements).overlaps(template.requirements)
    ]
    if allowed_types and all(instance_type.allocatable.memory_bytes < 0 for instance_type in allowed_types):
        example = allowed_types[0]
        return f"{example.name} has no memory for pods, since {describe_reserved_memory(example)}; allow larger types"

    class_offerings = ClassOfferings.of(offerings, template.pool)
    type_count = len(template.types)
    steps: list[tuple[int, str]] = []
    remaining = class_offerings.index.mask_where(lambda _: True)  # an index holds only what can be launched now
    available_count = class_offerings.index.count_types(remaining)
    if available_count < type_count:
        steps.append((available_count, "is available to launch at the moment"))
        if not remaining:
            return f"{describe_narrowing(type_count, steps)}; if this lasts, allow more instance types or zones"

    narrowing = narrow(class_offerings.index, remaining, pool_constraints(class_offerings.index, template.pool))
    steps += narrowing.steps
    if narrowing.unmet is not None:
        advice = _advice_for_pool(class_offerings, narrowing.unmet, narrowing.applied)
        return f"{describe_narrowing(type_count, steps)}; {advice}"
    steps.append((0, "is large enough for the DaemonSets that would run on it"))
    return f"{describe_narrowing(type_count, steps)}; allow larger types in the NodePool's requirements"


def _advice_for_pool(class_offerings: ClassOfferings, constraint: Constraint, applied: Iterable[Constraint]) -> str:
    """Return advice for a pool requirement that leaves no instance type after the ``applied`` ones."""
    requirements = Requirements.of(class_offerings.pool.requirements)
    if advice := advice_for_missing_reservation(class_offerings, constraint.key, requirements):
        return advice
    if not constraint.mask:
        known_values = list_if_few(class_offerings.label_values(constraint.key))
        hint = f" (the known values are {known_values})" if known_values is not None else ""
        return f"change that requirement of the NodePool{hint}"
    conflict = find_conflict(constraint, applied)
    if conflict is None:
        return (
            "each requirement matches some types, but no type matches them all; change one of the NodePool's "
            "requirements"
        )
    return f"no type has both {conflict.text} and {constraint.text}; change one of the NodePool's requirements"
