"""Finds the Services or PodDisruptionBudgets that select a pod, without trying each of them."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Generic, TypeVar

from agent.core.scheduling.requirements import matches
from agent.model.kubernetes import LabelSelection, Pod, PodDisruptionBudget

T = TypeVar("T", bound=LabelSelection | PodDisruptionBudget)


class SelectorIndex(Generic[T]):
    """Objects with a label selector, each filed under one label that its pods must have.

    A namespace can have thousands of such objects, so trying all of them for each pod would take quadratic time.
    """

    def __init__(self, objects: Iterable[T]) -> None:
        self._objects = [entry for entry in objects if entry.selector is not None]
        self._by_label = defaultdict[tuple[str, str, str], list[int]](list)
        """Positions in ``_objects``, by namespace, label key and label value."""
        self._without_label = defaultdict[str, list[int]](list)
        """By namespace, the positions of the selectors that demand no particular value, such as an empty one."""
        self._answers = dict[object, tuple[T, ...]]()

        uses = Counter(requirement for entry in self._objects for requirement in entry.selector or ())
        for position, entry in enumerate(self._objects):
            demands = [requirement for requirement in entry.selector or () if requirement.operator == "In"]
            if not demands:
                self._without_label[entry.meta.namespace].append(position)
                continue
            # Helm gives all objects of a release a common label, which would rule out none of them.
            rarest = min(demands, key=lambda requirement: uses[requirement])
            for value in rarest.values:
                self._by_label[entry.meta.namespace, rarest.key, value].append(position)

    def selecting(self, pod: Pod) -> tuple[T, ...]:
        """Return the objects that select the pod, in the order in which they were given."""
        if not self._objects:
            return ()
        question = (pod.meta.namespace, *pod.meta.labels.items())  # the same for all replicas
        if question not in self._answers:
            self._answers[question] = self._look_up(pod)
        return self._answers[question]

    def _look_up(self, pod: Pod) -> tuple[T, ...]:
        positions = set(self._without_label.get(pod.meta.namespace, ()))
        for key, value in pod.meta.labels.items():
            positions.update(self._by_label.get((pod.meta.namespace, key, value), ()))
        possible = (self._objects[position] for position in sorted(positions))
        return tuple(entry for entry in possible if matches(entry.selector or (), pod.meta.labels))
