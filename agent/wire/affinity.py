"""Decodes a pod's node affinity, pod affinity and topology spread constraints.

A term may be *unsupported*: it has an operator or field that Joinery does not know, perhaps from a newer Kubernetes.
Such a term is left out of the model, and does not make decoding fail. That is harmless for a preference. For a required
term, ``unsupported_paths`` reports its field path, so that Joinery launches no node on which the pod might not run.

The structs' fields are Kubernetes' JSON keys. Each ``model`` method converts to a value of ``agent.model``.

Sources: kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node and .../topology-spread-constraints.
"""

from collections.abc import Iterator, Mapping
from typing import Final, Literal

import msgspec

from agent.model import names
from agent.model.scheduling_constraints import (
    Operator,
    PodAffinityTerm,
    PreferredTerm,
    Requirement,
    Selector,
    TopologySpread,
)
from agent.wire.common_fields import LabelSelector, WireDecodeError, WireRequirement

REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_FIELD_OPERATORS: Final[Mapping[str, Operator]] = {"In": "In", "NotIn": "NotIn"}
"""The only operators that Kubernetes allows in ``matchFields``."""


class PodLabels(msgspec.Struct):
    """The namespace and labels of the pod that is being decoded, which its terms may refer to."""

    namespace: str
    labels: Mapping[str, str]


class NodeSelectorTerm(msgspec.Struct, gc=False, rename="camel"):
    match_expressions: tuple[WireRequirement, ...] | None = None
    match_fields: tuple[WireRequirement, ...] | None = None

    def model(self) -> tuple[Requirement, ...] | None:
        """Return the term's requirements, or None if one has an unsupported operator or field."""
        try:
            label_requirements = tuple(entry.model() for entry in self.match_expressions or ())
        except WireDecodeError:
            return None
        field_requirements = []
        for entry in self.match_fields or ():
            requirement = _field_requirement(entry)
            if requirement is None:
                return None
            field_requirements.append(requirement)
        return (*label_requirements, *field_requirements)


def _field_requirement(wire: WireRequirement) -> Requirement | None:
    """Convert a ``matchFields`` requirement on the node's name to a requirement on the hostname label.

    Returns None for another field, or for an operator other than In and NotIn. Kubernetes supports no other field. On
    the nodes that Joinery launches, the name and the label are equal.
    """
    operator = _FIELD_OPERATORS.get(wire.operator or "")
    if wire.key != "metadata.name" or operator is None:
        return None
    return Requirement(names.HOSTNAME, operator, wire.values or ())


class NodeSelector(msgspec.Struct, gc=False, rename="camel"):
    """A Kubernetes node selector. A node matches if it satisfies at least one of the terms."""

    node_selector_terms: tuple[NodeSelectorTerm, ...] | None = None

    def model(self) -> tuple[tuple[Requirement, ...], ...]:
        """Return the requirements of each term.

        Unsupported terms are left out. So are empty terms, because they match no node. An empty result means "any
        node" in the model, so only ``unsupported_paths`` shows that no usable term was left.
        """
        terms = (term.model() for term in self.node_selector_terms or ())
        return tuple(term for term in terms if term)

    def unsupported_paths(self, path: str) -> Iterator[str]:
        """Yield a field path, starting with ``path``, for each kind of problem that this selector has."""
        path = f"{path}.nodeSelectorTerms"
        terms = self.node_selector_terms or ()
        if any(_field_requirement(entry) is None for term in terms for entry in term.match_fields or ()):
            yield f"{path}[].matchFields"
        # Each term is tested without its matchFields, so that only an unknown operator makes it fail.
        if any(NodeSelectorTerm(match_expressions=term.match_expressions).model() is None for term in terms):
            yield f"{path}[].matchExpressions[].operator"
        # The model would have no terms, which means "any node". In Kubernetes, such a selector matches none.
        if not any(term.match_expressions or term.match_fields for term in terms):
            yield f"{path} (all empty: they match no node)"


class _PreferredNodeTerm(msgspec.Struct, gc=False):
    weight: int | None = None
    preference: NodeSelectorTerm | None = None

    def model(self) -> PreferredTerm | None:
        """Convert the preferred term to its model.

        Returns None if the term is empty or unsupported. Ignoring it is safe, because it is only a preference.
        """
        requirements = self.preference.model() if self.preference is not None else None
        return PreferredTerm(self.weight or 1, requirements) if requirements else None


class _NodeAffinity(msgspec.Struct, gc=False):
    required: NodeSelector | None = msgspec.field(default=None, name=REQUIRED)
    preferred: tuple[_PreferredNodeTerm, ...] | None = msgspec.field(default=None, name=PREFERRED)


class _PodTerm(msgspec.Struct, gc=False, rename="camel"):
    """A PodAffinityTerm."""

    topology_key: str | None = None
    label_selector: LabelSelector | None = None
    namespaces: tuple[str, ...] | None = None
    namespace_selector: LabelSelector | None = None
    match_label_keys: tuple[str, ...] | None = None
    mismatch_label_keys: tuple[str, ...] | None = None

    def model(self, pod: PodLabels, weight: int = 0) -> PodAffinityTerm:
        """Convert the term to its model, filling in the pod's namespace and label values.

        ``weight`` is 0 for a required term. Raises ``WireDecodeError`` if a selector has an unknown operator.
        """
        selector = _pod_selector(self.label_selector, self.match_label_keys, pod)
        if selector is not None:
            selector = _with_label_keys(selector, self.mismatch_label_keys, "NotIn", pod)

        namespace_selector = self.namespace_selector.model() if self.namespace_selector is not None else None
        namespaces = tuple(sorted(set(self.namespaces or ())))
        if not namespaces and namespace_selector is None:
            namespaces = (pod.namespace,)  # Kubernetes' default
        return PodAffinityTerm(self.topology_key or "", selector, namespaces, namespace_selector, weight)


class _WeightedPodTerm(msgspec.Struct, gc=False, rename="camel"):
    weight: int | None = None
    pod_affinity_term: _PodTerm | None = None


class PodTerms(msgspec.Struct, gc=False):
    """``podAffinity`` or ``podAntiAffinity``."""

    required: tuple[_PodTerm, ...] | None = msgspec.field(default=None, name=REQUIRED)
    preferred: tuple[_WeightedPodTerm, ...] | None = msgspec.field(default=None, name=PREFERRED)

    def required_terms(self, pod: PodLabels) -> tuple[PodAffinityTerm, ...]:
        """Return the required terms, without unsupported ones."""
        if not self.required:
            return ()
        terms = [_supported_term(entry, pod) for entry in self.required]
        return tuple(term for term in terms if term is not None)

    def preferred_terms(self, pod: PodLabels) -> tuple[PodAffinityTerm, ...]:
        """Return the preferred terms, without unsupported ones."""
        if not self.preferred:
            return ()
        terms = (_supported_term(entry.pod_affinity_term, pod, entry.weight or 1) for entry in self.preferred)
        return tuple(term for term in terms if term is not None)

    def has_unsupported_required_term(self, pod: PodLabels) -> bool:
        return any(_supported_term(entry, pod) is None for entry in self.required or ())


def _supported_term(wire: _PodTerm | None, pod: PodLabels, weight: int = 0) -> PodAffinityTerm | None:
    """Convert a term to its model, or return None if it is missing or a selector has an unknown operator."""
    try:
        return wire.model(pod, weight) if wire is not None else None
    except WireDecodeError:
        return None


NO_TERMS: Final = PodTerms()
"""Stands in for a missing ``podAffinity`` or ``podAntiAffinity``."""


class WireAffinity(msgspec.Struct, gc=False, rename="camel"):
    """``spec.affinity``."""

    node_affinity: _NodeAffinity | None = None
    pod_affinity: PodTerms | None = None
    pod_anti_affinity: PodTerms | None = None

    def required_node_terms(self) -> tuple[tuple[Requirement, ...], ...]:
        """Return the supported terms of the required node affinity. A node must satisfy one of them."""
        if self.node_affinity is None or self.node_affinity.required is None:
            return ()
        return self.node_affinity.required.model()

    def preferred_node_terms(self) -> tuple[PreferredTerm, ...]:
        """Return the supported terms of the preferred node affinity."""
        if self.node_affinity is None or not self.node_affinity.preferred:
            return ()
        terms = [entry.model() for entry in self.node_affinity.preferred]
        return tuple(term for term in terms if term is not None)

    def unsupported_paths(self, pod: PodLabels) -> Iterator[str]:
        """Yield the field paths of required terms that Joinery does not support."""
        for field, terms in (("podAffinity", self.pod_affinity), ("podAntiAffinity", self.pod_anti_affinity)):
            if terms is not None and terms.has_unsupported_required_term(pod):
                yield f"spec.affinity.{field}.{REQUIRED}[].labelSelector"
        if self.node_affinity is not None and self.node_affinity.required is not None:
            yield from self.node_affinity.required.unsupported_paths(f"spec.affinity.nodeAffinity.{REQUIRED}")


NO_AFFINITY: Final = WireAffinity()
"""Stands in for a missing ``spec.affinity``."""


class WireTopologySpread(msgspec.Struct, gc=False, rename="camel"):
    """An entry of ``spec.topologySpreadConstraints``."""

    topology_key: str | None = None
    max_skew: int | None = None
    when_unsatisfiable: str | None = None
    label_selector: LabelSelector | None = None
    min_domains: int | None = None
    match_label_keys: tuple[str, ...] | None = None
    node_affinity_policy: str | None = None
    node_taints_policy: str | None = None

    @property
    def is_required(self) -> bool:
        """Whether the constraint is required. It is optional only if ``whenUnsatisfiable`` is ScheduleAnyway."""
        return self.when_unsatisfiable != "ScheduleAnyway"

    def model(self, pod: PodLabels) -> TopologySpread | None:
        """Convert the constraint to its model, or return None if its selector is unsupported."""
        try:
            selector = _pod_selector(self.label_selector, self.match_label_keys, pod)
        except WireDecodeError:
            return None
        return TopologySpread(
            self.topology_key or "",
            max(1, self.max_skew or 1),
            selector,
            self.is_required,
            self.min_domains,
            # By default, Kubernetes honors the node affinity and ignores taints.
            honor_affinity=self.node_affinity_policy != "Ignore",
            honor_taints=self.node_taints_policy == "Honor",
        )


def _pod_selector(
    wire: LabelSelector | None, match_label_keys: tuple[str, ...] | None, pod: PodLabels
) -> Selector | None:
    """Convert a label selector to its model, and require the pod's own values for ``match_label_keys``.

    Returns None if ``wire`` is None; a missing selector selects no pods. Raises ``WireDecodeError`` for an unknown
    operator.
    """
    if wire is None:
        return None
    return _with_label_keys(wire.model(), match_label_keys, "In", pod)


def _with_label_keys(
    selector: Selector, keys: tuple[str, ...] | None, operator: Literal["In", "NotIn"], pod: PodLabels
) -> Selector:
    """Apply ``matchLabelKeys`` (In) or ``mismatchLabelKeys`` (NotIn) to a selector.

    For example, the key ``app`` adds ``app In (web)`` if the pod has the label app=web, and nothing if it has none.
    """
    additions = []
    for key in keys or ():
        if key in pod.labels:
            requirement = Requirement(key, operator, (pod.labels[key],))
            if requirement not in selector:  # the API server may have added it already
                additions.append(requirement)
    return (*selector, *additions)
