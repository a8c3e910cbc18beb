"""Finds the Services, budgets or topology rules that select a pod, without trying each of them."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Generic, TypeVar

from agent.core.scheduling.requirements import matches
from agent.model.kubernetes import LabelSelection, Pod, PodDisruptionBudget
from agent.model.scheduling_constraints import Selector

T = TypeVar("T")
Selecting = TypeVar("Selecting", bound=LabelSelection | PodDisruptionBudget)


class SelectorIndex(Generic[T]):
    """Things with a label selector, each filed under one label that its pods must have.

    A namespace can have thousands of them, so trying all for each pod would take quadratic time.
    """

    def __init__(self, entries: Iterable[tuple[T, Selector | None, Iterable[str]]]) -> None:
        """Index things, each given with its selector and namespaces. A selector of None selects no pod."""
        listed = [(thing, selector, namespaces) for thing, selector, namespaces in entries if selector is not None]
        self._entries = [(thing, selector) for thing, selector, _ in listed]
        self._by_label = defaultdict[tuple[str, str, str], list[int]](list)
        """Positions in ``_entries``, by namespace, label key and label value."""
        self._without_label = defaultdict[str, list[int]](list)
        """By namespace, the positions of the selectors that demand no particular value, such as an empty one."""
        self._answers = dict[object, tuple[T, ...]]()

        uses = Counter(requirement for _, selector in self._entries for requirement in selector)
        for position, (_, selector, namespaces) in enumerate(listed):
            demands = [requirement for requirement in selector if requirement.operator == "In"]
            # Helm gives all objects of a release a common label, which would rule out none of them.
            rarest = min(demands, key=lambda requirement: uses[requirement], default=None)
            for namespace in namespaces:
                if rarest is None:
                    self._without_label[namespace].append(position)
                    continue
                for value in rarest.values:
                    self._by_label[namespace, rarest.key, value].append(position)

    def selecting(self, pod: Pod) -> tuple[T, ...]:
        """Return the things that select the pod, in the order in which they were given."""
        if not self._entries:
            return ()
        question = (pod.meta.namespace, *pod.meta.labels.items())  # the same for all replicas
        if question not in self._answers:
            self._answers[question] = self._look_up(pod)
        return self._answers[question]

    def _look_up(self, pod: Pod) -> tuple[T, ...]:
        positions = set(self._without_label.get(pod.meta.namespace, ()))
        for key, value in pod.meta.labels.items():
            positions.update(self._by_label.get((pod.meta.namespace, key, value), ()))
        possible = (self._entries[position] for position in sorted(positions))
        return tuple(thing for thing, selector in possible if matches(selector, pod.meta.labels))


def index_of(objects: Iterable[Selecting]) -> SelectorIndex[Selecting]:
    """Return the index of objects that select pods in their own namespace, such as Services."""
    return SelectorIndex((entry, entry.selector, (entry.meta.namespace,)) for entry in objects)
