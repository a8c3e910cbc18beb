"""Combines a pod's nodeSelector, required node affinity and volume topology into requirements on node labels.

Kubernetes ORs the terms of a node affinity, and ANDs everything else. So the result is a tuple of *alternatives*, of
which a node must meet at least one. An empty tuple means that the pod can run on no node.

For example, the nodeSelector ``arch=arm64`` and the affinity terms ``zone=a`` and ``zone=b`` give two alternatives:
``arch=arm64, zone=a`` and ``arch=arm64, zone=b``. If the pod's volume is in zone b, only the second remains.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from agent.core.scheduling.requirements import Requirements
from agent.model.kubernetes import Pod
from agent.model.scheduling_constraints import Requirement


def required_node_alternatives(pod: Pod) -> tuple[Requirements, ...]:
    """Return the pod's alternative node requirements, including those of its volumes.

    Volumes count only after ``StorageIndex.with_volume_needs`` has filled in ``pod.extra_node_terms``. The result is
    ordered by node affinity term first, and by volume term second.
    """
    pod_alternatives = node_affinity(pod)
    if not pod.extra_node_terms:
        return pod_alternatives
    volume_alternatives = [Requirements.of(term) for term in pod.extra_node_terms]
    return intersect_alternatives(pod_alternatives, volume_alternatives)


def node_affinity(pod: Pod) -> tuple[Requirements, ...]:
    """Return the pod's alternative node requirements, ignoring its volumes.

    Each term of the required node affinity, combined with the nodeSelector, is one alternative.
    """
    node_selector = Requirements.from_labels(pod.node_selector)
    if not pod.affinity_terms:
        return (node_selector,) if node_selector.conflicting_key is None else ()
    # In Kubernetes, an empty term matches no node.
    combined = (node_selector & Requirements.of(term) for term in pod.affinity_terms if term)
    return tuple(alternative for alternative in combined if alternative.conflicting_key is None)


def with_node_requirement(pod: Pod, requirement: Requirement) -> Pod:
    """Return a copy of the pod whose node must also meet the requirement. Its topology spread is not affected."""
    terms = tuple((*term, requirement) for term in pod.extra_node_terms)
    return replace(pod, extra_node_terms=terms or ((requirement,),))


def intersect_alternatives(first: Iterable[Requirements], second: Sequence[Requirements]) -> tuple[Requirements, ...]:
    """Return the alternatives for a node that must meet one of ``first`` and also one of ``second``.

    Combinations that contradict themselves are left out.
    """
    combinations = []
    for first_alternative in first:
        for second_alternative in second:
            combination = first_alternative & second_alternative
            if combination.conflicting_key is None:
                combinations.append(combination)
    return tuple(combinations)


def without_redundant_alternatives(alternatives: Iterable[Requirements]) -> tuple[Requirements, ...]:
    """Return the alternatives without the redundant ones.

    An alternative is redundant if another allows all the nodes that it allows. Of equal ones, the first is kept.
    """
    kept: list[Requirements] = []
    for candidate in alternatives:
        if any(_is_subset(candidate, other) for other in kept):
            continue
        kept = [other for other in kept if not _is_subset(other, candidate)]
        kept.append(candidate)
    return tuple(kept)


def _is_subset(narrow: Requirements, wide: Requirements) -> bool:
    """Return whether every node that meets ``narrow`` also meets ``wide``."""
    return all(narrow.get(key) <= values for key, values in wide)
