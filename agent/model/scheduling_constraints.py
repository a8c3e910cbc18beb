"""Scheduling constraints of pods: label requirements, affinities, topology spread and host ports."""

from collections.abc import Iterable
from typing import Literal

import msgspec

Operator = Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt", "Gte", "Lte"]


class Requirement(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, cache_hash=True):
    """One label requirement as written; ``agent.core.scheduling.requirements`` holds the algebra."""

    key: str
    operator: Operator
    values: tuple[str, ...] = ()
    min_values: int | None = None


def named_value(requirements: Iterable[Requirement], key: str) -> str | None:
    """Return the value to which the requirements fix the label ``key``, or None if they do not fix it.

    The label is fixed if it has exactly one ``In`` requirement, with exactly one value.
    """
    found = [entry.values for entry in requirements if entry.key == key and entry.operator == "In"]
    return found[0][0] if len(found) == 1 and len(found[0]) == 1 else None


Selector = tuple[Requirement, ...]
"""A label selector. All its requirements must hold, so an empty one selects everything."""


class PodAffinityTerm(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One term of pod affinity or anti-affinity: a pod selector and a topology key.

    ``matchLabelKeys`` and ``mismatchLabelKeys`` are already part of the selector, because the API server merges them
    when the pod is created (kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node).
    """

    topology_key: str
    selector: Selector | None = None
    """None selects no pod."""
    namespaces: tuple[str, ...] = ()
    """The namespaces of the selected pods. It is the pod's own namespace if the term specifies none."""
    namespace_selector: Selector | None = None
    """Further namespaces, by their labels; None adds none."""
    weight: int = 0
    """1 to 100 for a preferred term, 0 for a required one."""


class PreferredTerm(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A term of preferred node affinity, which matches if all its requirements hold."""

    weight: int
    requirements: tuple[Requirement, ...]


class TopologySpread(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A topology spread constraint, ``matchLabelKeys`` merged into its selector.

    Kubernetes: kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints.
    """

    topology_key: str
    max_skew: int
    selector: Selector | None = None
    """Which pods of the own namespace count; None counts none."""
    hard: bool = True
    """False: ScheduleAnyway."""
    min_domains: int | None = None
    honor_affinity: bool = True
    """nodeAffinityPolicy: only nodes that the pod's node selector and required node affinity allow are domains."""
    honor_taints: bool = False
    """nodeTaintsPolicy: only nodes whose taints the pod tolerates are domains."""


class HostPort(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A port that a pod takes on its node; an empty address means every address."""

    port: int
    protocol: str = "TCP"
    address: str = ""


class PodCount(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A number of pods, or a percentage of the expected pods, as in a PodDisruptionBudget."""

    amount: int
    is_percent: bool = False
