"""The scheduling constraints of pods: label requirements, affinities, topology spread and host ports.

These are plain values that mirror the fields of a pod's spec. ``agent.wire`` decodes them, and
``agent.core.scheduling`` evaluates them by kube-scheduler's rules.

They serve as cache keys, so every field must be hashable. ``cache_hash=True`` computes a value's hash only once, and
``gc=False`` hides it from the garbage collector, so it must not be part of a reference cycle.
"""

from collections.abc import Iterable
from typing import Literal

import msgspec

Operator = Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt", "Gte", "Lte"]


class Requirement(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, cache_hash=True):
    """One requirement on a label, as in ``matchExpressions``. ``agent.core.scheduling.requirements`` combines them."""

    key: str
    operator: Operator
    values: tuple[str, ...] = ()
    min_values: int | None = None
    """Karpenter's ``minValues``: how many different values a launch must leave open. None if there is no minimum."""


def single_required_value(requirements: Iterable[Requirement], key: str) -> str | None:
    """Return the value to which the requirements fix the label ``key``, or None if they do not fix it.

    The label is fixed if it has exactly one ``In`` requirement, with exactly one value.
    """
    value_lists = [entry.values for entry in requirements if entry.key == key and entry.operator == "In"]
    if len(value_lists) != 1:
        return None
    values = value_lists[0]
    return values[0] if len(values) == 1 else None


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
    """Selects further namespaces by their labels. None adds none."""
    weight: int = 0
    """1 to 100 for a preferred term, 0 for a required one."""


class PreferredTerm(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A term of preferred node affinity, which matches if all its requirements hold."""

    weight: int
    requirements: tuple[Requirement, ...]


class TopologySpread(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A topology spread constraint, with ``matchLabelKeys`` already merged into its selector.

    See kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints.
    """

    topology_key: str
    max_skew: int
    selector: Selector | None = None
    """Selects the pods to count, within the pod's own namespace. None selects no pod."""
    hard: bool = True
    """``whenUnsatisfiable``: True for DoNotSchedule, False for ScheduleAnyway."""
    min_domains: int | None = None
    honor_affinity: bool = True
    """``nodeAffinityPolicy: Honor``: count only the nodes that the pod's node selector and required affinity allow."""
    honor_taints: bool = False
    """``nodeTaintsPolicy: Honor``: count only the nodes whose taints the pod tolerates."""


class HostPort(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A port that a pod occupies on its node. An empty address means every address."""

    port: int
    protocol: str = "TCP"
    address: str = ""


class PodCount(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A number of pods, or a percentage of the expected pods, as in a PodDisruptionBudget."""

    amount: int
    is_percent: bool = False
