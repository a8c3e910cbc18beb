"""Gives a number to each distinct set of pods that an affinity, anti-affinity or spread term selects.

Pods are then compared by the numbers that they match and not by their labels, which keeps pod groups few.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from agent.core.scheduling.requirements import matches
from agent.core.scheduling.selector_index import SelectorIndex
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.scheduling_constraints import HostPort, PodAffinityTerm, Requirement, Selector

_NAMESPACE: Final = "kubernetes.io/metadata.name"
"""The label with its own name that every namespace carries."""
_ANYWHERE: Final = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - compared with, not bound to


class PodSelector(msgspec.Struct, frozen=True):
    """Pods with certain labels in certain namespaces."""

    selector: Selector | None
    namespaces: frozenset[str]


class Selectors(msgspec.Struct):
    """Gives a number to each set of pods that a rule selects.

    Register all sets before matching any pod, because matches are cached.
    """

    namespaces: Mapping[str, Mapping[str, str]]
    """Labels of each namespace."""
    at_host: set[int] = set()
    """The numbers that per-node rules use."""
    keys_of: dict[int, set[str]] = {}
    """Per number: the topology keys, other than the host name, whose domains are counted for it."""
    _numbers: dict[object, int] = {}
    _selected: dict[int, tuple[PodSelector, ...]] = {}
    _index: SelectorIndex[int] | None = None
    _labels: tuple[str, ...] = ()
    _memo: dict[tuple[str, tuple[str | None, ...]], tuple[int, ...]] = {}

    def number(self, together: Iterable[PodSelector], keys: Iterable[str]) -> int:
        """Return a number that stands for the pods that match all the selectors in ``together``.

        Also records that these pods have to be counted by each topology key in ``keys``. Several selectors are combined
        for a required pod affinity, where kube-scheduler counts a pod only if every term selects it.
        """
        selected = tuple(dict.fromkeys(together))
        number = self._number_for(frozenset(selected))
        self._selected[number] = selected
        for key in keys:
            if key == names.HOSTNAME:
                self.at_host.add(number)
            else:
                self.keys_of.setdefault(number, set()).add(key)
        return number

    def pods_of(self, term: PodAffinityTerm, namespace: str) -> PodSelector:
        """Return the pod selector of an affinity term.

        It applies to the namespaces that the term names or selects. If there are none, it applies to ``namespace``.
        """
        namespaces = set(term.namespaces)
        if term.namespace_selector is not None:
            namespaces |= {n for n, labels in self.namespaces.items() if matches(term.namespace_selector, labels)}
        elif not namespaces:
            namespaces = {namespace}
        return PodSelector(term.selector, frozenset(namespaces))

    def matched(self, pod: Pod) -> tuple[int, ...]:
        """Return the numbers of the selectors that match the pod, in ascending order.

        The numbers that stand for host ports are not included; ``ports`` returns those.
        """
        if not self._selected:
            return ()
        if self._index is None:
            entries = [(number, *_all_of(together)) for number, together in self._selected.items()]
            self._index = SelectorIndex(entries)
            self._labels = tuple({requirement.key for _, selector, _ in entries for requirement in selector or ()})
        # Pods that differ only in labels which nothing selects share their answer.
        key = (pod.meta.namespace, tuple(map(pod.meta.labels.get, self._labels)))
        numbers = self._memo.get(key)
        if numbers is None:
            numbers = self._memo[key] = self._index.selecting(pod)
        return numbers

    @property
    def select_any(self) -> bool:
        """Whether any selector has been registered."""
        return bool(self._selected)

    def text(self, number: int) -> str:
        """Return the label requirements behind a selector number as readable text."""
        written = [entry for together in self._selected.get(number, ()) for entry in together.selector or ()]
        return ",".join(map(as_written, written)) or "any labels"

    def ports(self, host_ports: tuple[HostPort, ...]) -> tuple[dict[int, int], frozenset[int]]:
        """Convert a pod's host ports into selector numbers, so that port conflicts work like anti-affinity.

        Returns (caps, matches). ``caps`` gives, for each number, how many pods with that number a node may have.
        ``matches`` are the numbers that this pod has.

        Two pods conflict if they use the same port and protocol, either on the same address or on the wildcard address.
        """
        matches: set[int] = set()
        others: set[int] = set()
        for port in host_ports:
            every = port.address in _ANYWHERE
            taken, greedy = self._port_number(port, "taken"), self._port_number(port, "every")
            address = taken if every else self._port_number(port, port.address)
            matches |= {taken, greedy} if every else {taken, address}
            others |= {taken} if every else {address, greedy}
        return {number: int(number in matches) for number in others}, frozenset(matches)

    def _port_number(self, port: HostPort, what: str) -> int:
        number = self._number_for((port.protocol, port.port, what))
        self.at_host.add(number)
        return number

    def _number_for(self, name: object) -> int:
        return self._numbers.setdefault(name, len(self._numbers))


def known_namespaces(labels: Mapping[str, Mapping[str, str]], inhabited: Iterable[str]) -> dict[str, Mapping[str, str]]:
    """Return the labels of each namespace, always including the label with its own name.

    ``inhabited`` names the namespaces that have pods. Any that are missing from ``labels`` get only the name label.
    """
    named: dict[str, Mapping[str, str]] = {name: {_NAMESPACE: name} for name in dict.fromkeys(inhabited)}
    return named | {name: {_NAMESPACE: name, **known} for name, known in labels.items()}


def as_written(entry: Requirement) -> str:
    """Return the requirement as readable text, such as ``app=web`` or ``tier In [a, b]``."""
    if entry.operator == "In" and len(entry.values) == 1:
        return f"{entry.key}={entry.values[0]}"
    values = f" [{', '.join(entry.values)}]" if entry.values else ""
    return f"{entry.key} {entry.operator}{values}"


def _all_of(together: Iterable[PodSelector]) -> tuple[Selector | None, frozenset[str]]:
    """Return the selector and the namespaces of the pods that all of these select."""
    requirements = list[Requirement]()
    namespaces = None
    for part in together:
        if part.selector is None:
            return None, frozenset()
        requirements += part.selector
        namespaces = part.namespaces if namespaces is None else namespaces & part.namespaces
    return tuple(requirements), namespaces or frozenset()
