"""Lists the constraints of a NodePool or a pod, and applies them in turn to find the one that leaves no type.

An *offering* is an instance type in one zone with one capacity type. A *mask* is a set of them, as the bits of an int.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from agent.core.memory_usage.effective_requests import describe_effective_request
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.bin_packing.pool_offerings import OFFERING_LABELS
from agent.core.provisioning.instance_type_mismatches.wording import (
    describe_request,
    describe_requirement,
)
from agent.core.provisioning.node_templates import NodeTemplate
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.node_affinity import without_redundant_alternatives
from agent.core.scheduling.requirements import Requirements
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.model.resources import MEMORY


class Constraint(NamedTuple):
    """A requirement on one label, or a request for one resource."""

    text: str
    """Its description for a message."""
    mask: OfferingMask
    """The offerings that meet this constraint, regardless of the others."""
    key: str = ""
    """The label key, or "" for a request."""
    resource_index: int | None = None
    """The index in ``OfferingIndex.resources``, or None for a requirement on a label."""


class Narrowing(NamedTuple):
    """The result of applying constraints until one leaves no offering."""

    limiting: list[Constraint]
    """Those of the ``applied`` constraints that have ruled out offerings."""
    applied: list[Constraint]
    remaining: OfferingMask
    """The offerings that meet the ``applied`` constraints."""
    unmet: Constraint | None
    """The next constraint, which none of them meets. None if all were applied."""


def narrow(remaining: OfferingMask, constraints: Iterable[Constraint]) -> Narrowing:
    limiting: list[Constraint] = []
    applied: list[Constraint] = []
    for constraint in constraints:
        narrowed = remaining & constraint.mask
        if not narrowed:
            return Narrowing(limiting, applied, remaining, unmet=constraint)
        if narrowed != remaining:
            limiting.append(constraint)
        remaining = narrowed
        applied.append(constraint)
    return Narrowing(limiting, applied, remaining, unmet=None)


def find_conflict(constraint: Constraint, applied: Iterable[Constraint]) -> Constraint | None:
    """Return the first of the ``applied`` constraints that has no offering in common with ``constraint``.

    Returns None if there is none, or if ``constraint`` matches no offering even on its own.
    """
    if not constraint.mask:
        return None
    return next((other for other in applied if not other.mask & constraint.mask), None)


def pool_constraints(offerings: OfferingIndex, pool: NodePool) -> Iterator[Constraint]:
    """Yield the pool's requirements on the labels that depend on the instance, in their written order."""
    instance_labels = {*OFFERING_LABELS, names.INSTANCE_TYPE, *offerings.templates[0].instance_label_keys}
    for key, values in requirements_of_pool(pool):
        if key in instance_labels:
            mask = offerings.mask_matching(Requirements({key: values}))
            yield Constraint(describe_requirement(key, values), mask, key=key)


def pod_constraints(offerings: OfferingIndex, pool_mask: OfferingMask, group: PodGroup) -> Iterator[Constraint]:
    """Yield the pod's requirements on labels, and then its resource requests. Their masks lie within ``pool_mask``."""
    for key, values in explained_requirements(group):
        mask = offerings.mask_matching(Requirements({key: values})) & pool_mask
        yield Constraint(describe_requirement(key, values), mask, key=key)

    amounts = offerings.to_vector(group.requests)
    for index, (resource, amount) in enumerate(zip(offerings.resources, amounts, strict=True)):
        if amount <= 0:
            continue
        text = describe_request(resource, amount)
        if resource == MEMORY and group.example.unrequested_memory_bytes:
            # Joinery plans with the memory that the pod uses, which is more than its spec requests.
            text += f" ({describe_effective_request(group.example)})"
        yield Constraint(text, with_free_amount(offerings, index, amount) & pool_mask, resource_index=index)


def template_of(offerings: OfferingIndex, pool: PoolName) -> NodeTemplate:
    return next(template for template in offerings.templates if template.pool.name == pool)


def with_free_amount(offerings: OfferingIndex, resource_index: int, amount: int) -> OfferingMask:
    """Return the mask of the offerings that have ``amount`` of one resource free for pods."""
    amounts = [0] * len(offerings.resources)
    amounts[resource_index] = amount
    return offerings.mask_fitting(tuple(amounts))


def requirements_of_pool(pool: NodePool) -> Requirements:
    return Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)


def explained_requirements(group: PodGroup) -> Requirements:
    """Return the one alternative of the pods' node requirements that messages explain: the first non-redundant one."""
    return without_redundant_alternatives(group.alternatives)[0]
