"""Gives a number to each distinct pod selector in affinity, anti-affinity and spread constraints.

Scheduling is fast only if it can handle equal pods as one group, but labels often differ from pod to pod. What matters
is only which selectors match a pod. So each selector gets a number, and a pod is described by the numbers that match
it. For example, if ``app=web`` is selector 0, all web pods are described by ``(0,)``, whatever other labels they have.

Host ports get numbers from the same sequence, so that a port conflict can be handled like an anti-affinity.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from agent.core.scheduling.requirements import selector_matches
from agent.core.scheduling.selector_index import SelectorIndex
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.scheduling_constraints import HostPort, PodAffinityTerm, Requirement, Selector

_NAMESPACE_NAME_LABEL: Final = "kubernetes.io/metadata.name"
"""Kubernetes sets this label on every namespace, with the namespace's name as its value."""
_WILDCARD_ADDRESSES: Final = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - compared with, not bound to

# Besides a single IP address, a host port is counted in these two scopes. Neither value is a valid address.
_ANY_ADDRESS_SCOPE: Final = "taken"
"""Counts every pod that uses the port, whatever its address."""
_WILDCARD_SCOPE: Final = "every"
"""Counts only the pods that use the port on a wildcard address."""


class PodSelector(msgspec.Struct, frozen=True):
    """Selects the pods that have certain labels and are in one of certain namespaces."""

    selector: Selector | None
    """None selects no pod."""
    namespaces: frozenset[str]


class SelectorRegistry(msgspec.Struct):
    """Numbers the pod selectors of one scheduling run, and matches pods against them.

    The first call of ``matching`` builds an index, and ``register`` accepts no new selector after that. Host ports
    may be registered at any time.
    """

    namespaces: Mapping[str, Mapping[str, str]]
    """The labels of each namespace."""
    hostname_selectors: set[int] = set()
    """The numbers whose pods are counted per node: those of host ports, and of rules about the hostname."""
    keys_by_selector: dict[int, set[str]] = {}
    """For each number, the topology keys other than the hostname by which its pods are counted."""
    _numbers: dict[object, int] = {}
    """The number of each set of ``PodSelector``, and of each use of a host port."""
    _selectors_by_number: dict[int, tuple[PodSelector, ...]] = {}
    _index: SelectorIndex[int] | None = None
    _selected_label_keys: tuple[str, ...] = ()
    """The label keys that appear in any selector. They are collected when the index is built."""
    _match_cache: dict[tuple[str, tuple[str | None, ...]], tuple[int, ...]] = {}

    def register(self, selectors: Iterable[PodSelector], topology_keys: Iterable[str]) -> int:
        """Return the number for the pods that match all these selectors, and record the keys to count them by.

        There is usually one selector. A required pod affinity has one for each term, because kube-scheduler counts a
        pod only if every term selects it.
        """
        unique_selectors = tuple(dict.fromkeys(selectors))
        number = self._number_for(frozenset(unique_selectors))
        assert self._index is None or number in self._selectors_by_number, "the index would miss this selector"
        self._selectors_by_number[number] = unique_selectors
        for key in topology_keys:
            if key == names.HOSTNAME:
                self.hostname_selectors.add(number)
            else:
                self.keys_by_selector.setdefault(number, set()).add(key)
        return number

    def resolve_term(self, term: PodAffinityTerm, own_namespace: str) -> PodSelector:
        """Return the pod selector of an affinity term, with its namespaces resolved.

        A term that has neither ``namespaces`` nor a ``namespaceSelector`` applies to its pod's ``own_namespace``.
        """
        namespaces = set(term.namespaces)
        if term.namespace_selector is not None:
            for name, labels in self.namespaces.items():
                if selector_matches(term.namespace_selector, labels):
                    namespaces.add(name)
        elif not namespaces:
            namespaces = {own_namespace}
        return PodSelector(term.selector, frozenset(namespaces))

    def matching(self, pod: Pod) -> tuple[int, ...]:
        """Return the numbers of the selectors that match the pod, in ascending order.

        The numbers of host ports are not included: ``register_host_ports`` returns those.
        """
        if not self._selectors_by_number:
            return ()
        if self._index is None:
            self._index, self._selected_label_keys = _build_index(self._selectors_by_number)

        # Pods share a cache entry if they differ only in labels that no selector reads.
        cache_key = (pod.meta.namespace, tuple(map(pod.meta.labels.get, self._selected_label_keys)))
        numbers = self._match_cache.get(cache_key)
        if numbers is None:
            numbers = self._index.selecting(pod)
            self._match_cache[cache_key] = numbers
        return numbers

    @property
    def has_selectors(self) -> bool:
        """Whether any selector has been registered."""
        return bool(self._selectors_by_number)

    def describe(self, number: int) -> str:
        """Return the label requirements behind a number for use in a message, such as ``app=web,tier=front``."""
        requirements: list[Requirement] = []
        for pod_selector in self._selectors_by_number.get(number, ()):
            requirements += pod_selector.selector or ()
        return ",".join(map(format_requirement, requirements)) or "any labels"

    def register_host_ports(self, host_ports: tuple[HostPort, ...]) -> tuple[dict[int, int], frozenset[int]]:
        """Express a pod's host ports as selector numbers, so that port conflicts work like anti-affinity.

        Two pods conflict if they use the same port and protocol, and either their addresses are equal or one of them
        is the wildcard address.

        Returns:
            The pod's caps, which say for each number how many matching pods its node may have, and the numbers that
            match the pod itself.
        """
        own_numbers: set[int] = set()
        conflicting_numbers: set[int] = set()
        for port in host_ports:
            on_any_address = self._port_number(port, _ANY_ADDRESS_SCOPE)
            on_wildcard = self._port_number(port, _WILDCARD_SCOPE)
            if port.address in _WILDCARD_ADDRESSES:
                own_numbers |= {on_any_address, on_wildcard}
                conflicting_numbers |= {on_any_address}
            else:
                on_this_address = self._port_number(port, port.address)
                own_numbers |= {on_any_address, on_this_address}
                conflicting_numbers |= {on_this_address, on_wildcard}

        # A cap includes the pod itself. For example, a pod on 10.0.0.1:80 gets a cap of 1 for that address, which it
        # uses up itself, and a cap of 0 for the wildcard.
        caps = {number: 1 if number in own_numbers else 0 for number in conflicting_numbers}
        return caps, frozenset(own_numbers)

    def _port_number(self, port: HostPort, scope: str) -> int:
        """Return the number for the pods that use the port in a scope: one IP address, or a class of addresses."""
        number = self._number_for((port.protocol, port.port, scope))
        self.hostname_selectors.add(number)
        return number

    def _number_for(self, identity: object) -> int:
        """Return the number of a hashable value. A new value gets the next unused number."""
        return self._numbers.setdefault(identity, len(self._numbers))


def known_namespaces(
    labels_by_namespace: Mapping[str, Mapping[str, str]], namespaces_with_pods: Iterable[str]
) -> dict[str, Mapping[str, str]]:
    """Return the labels of each namespace, always including the label with its own name.

    A namespace that has pods but is missing from ``labels_by_namespace`` gets only that label.
    """
    namespaces: dict[str, Mapping[str, str]] = {}
    for name in dict.fromkeys(namespaces_with_pods):
        namespaces[name] = {_NAMESPACE_NAME_LABEL: name}
    for name, labels in labels_by_namespace.items():
        namespaces[name] = {_NAMESPACE_NAME_LABEL: name, **labels}
    return namespaces


def format_requirement(requirement: Requirement) -> str:
    """Return the requirement as readable text, such as ``app=web`` or ``tier In [a, b]``."""
    if requirement.operator == "In" and len(requirement.values) == 1:
        return f"{requirement.key}={requirement.values[0]}"
    values = f" [{', '.join(requirement.values)}]" if requirement.values else ""
    return f"{requirement.key} {requirement.operator}{values}"


def _build_index(
    selectors_by_number: Mapping[int, Iterable[PodSelector]],
) -> tuple[SelectorIndex[int], tuple[str, ...]]:
    """Return an index that finds the numbers that match a pod, and the label keys that the selectors read."""
    entries = []
    label_keys: set[str] = set()
    for number, selectors in selectors_by_number.items():
        selector, namespaces = _intersect(selectors)
        entries.append((number, selector, namespaces))
        for requirement in selector or ():
            label_keys.add(requirement.key)
    return SelectorIndex(entries), tuple(label_keys)


def _intersect(selectors: Iterable[PodSelector]) -> tuple[Selector | None, frozenset[str]]:
    """Return the label selector and the namespaces of the pods that match all these selectors."""
    requirements: list[Requirement] = []
    namespaces = None
    for pod_selector in selectors:
        if pod_selector.selector is None:
            return None, frozenset()
        requirements += pod_selector.selector
        namespaces = pod_selector.namespaces if namespaces is None else namespaces & pod_selector.namespaces
    return tuple(requirements), namespaces or frozenset()
