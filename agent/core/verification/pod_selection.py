"""Says which pods an affinity term or a spread constraint selects, by their labels and namespaces."""

from collections.abc import Iterable, Mapping
from typing import Final

from agent.core.scheduling.requirements import value_set
from agent.model.kubernetes import Pod
from agent.model.scheduling_constraints import PodAffinityTerm, Selector

_NAMESPACE_NAME_LABEL: Final = "kubernetes.io/metadata.name"

PodSelection = tuple[tuple[Selector | None, frozenset[str]], ...]
"""Pairs of (label selector, namespaces). A pod must match all the pairs. A selector of None matches no pod."""


class NamespaceResolver:
    """Resolves the ``namespaces`` and ``namespaceSelector`` of pod affinity terms into names."""

    def __init__(self, labels_by_namespace: Mapping[str, Mapping[str, str]], pods: Iterable[Pod]) -> None:
        """Include the namespaces of ``pods`` too, because ``labels_by_namespace`` may not list every namespace."""
        namespaces = {pod.meta.namespace for pod in pods} | set(labels_by_namespace)
        self._labels = {name: {_NAMESPACE_NAME_LABEL: name, **labels_by_namespace.get(name, {})} for name in namespaces}

    def selection(self, terms: Iterable[PodAffinityTerm], own_namespace: str) -> PodSelection:
        """Return a selection of the pods that match all these terms, which belong to a pod in ``own_namespace``."""
        return tuple((term.selector, self._namespaces_of(term, own_namespace)) for term in terms)

    def _namespaces_of(self, term: PodAffinityTerm, own_namespace: str) -> frozenset[str]:
        selector = term.namespace_selector
        if selector is None:
            return frozenset(term.namespaces or (own_namespace,))
        matching = {name for name, labels in self._labels.items() if _matches_labels(selector, labels)}
        return frozenset(term.namespaces) | matching


def is_selected(pod: Pod, selection: PodSelection) -> bool:
    """Return whether the pod matches every selector of the selection, in that selector's namespaces."""
    return all(
        selector is not None and pod.meta.namespace in namespaces and _matches_labels(selector, pod.meta.labels)
        for selector, namespaces in selection
    )


def _matches_labels(selector: Selector, labels: Mapping[str, str]) -> bool:
    return all(value_set(requirement).allows(labels.get(requirement.key)) for requirement in selector)
