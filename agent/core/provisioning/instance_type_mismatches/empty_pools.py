"""Explains why a NodePool has no instance type for any pod, and what to change.

The message names the first of the pool's requirements that leaves no type.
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
    remaining = class_offerings.index.mask_where(lambda _: True)  # an index holds only what can be launched now
    if template.types and not remaining:
        return (
            "none of the instance types of its EC2NodeClass can be launched at the moment; if this lasts, allow more "
            "instance types or zones"
        )

    narrowing = narrow(remaining, pool_constraints(class_offerings.index, template.pool))
    if narrowing.unmet is not None:
        return _explain_requirement(class_offerings, narrowing.unmet, narrowing.applied)
    return (
        "none of its instance types is large enough for the DaemonSets that would run on it; allow larger types in "
        "the NodePool's requirements"
    )


def _explain_requirement(class_offerings: ClassOfferings, constraint: Constraint, applied: Iterable[Constraint]) -> str:
    """Explain, with advice, a pool requirement that leaves no instance type after the ``applied`` ones."""
    requirements = Requirements.of(class_offerings.pool.requirements)
    cause = f"no available instance type meets the NodePool's requirement {constraint.text}"
    if advice := advice_for_missing_reservation(class_offerings, constraint.key, requirements):
        return f"{cause}; {advice}"
    if not constraint.mask:
        known_values = list_if_few(class_offerings.label_values(constraint.key))
        hint = f" (they have {known_values})" if known_values is not None else ""
        return f"{cause}{hint}; change that requirement"
    conflict = find_conflict(constraint, applied)
    others = "its other requirements" if conflict is None else conflict.text
    return f"{cause} together with {others}; change one of them"
