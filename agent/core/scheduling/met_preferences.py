"""Turns the preferences that are currently met for running pods into requirements for moving those pods.

A pending pod takes what it can get. But a node may have been bought to meet a running pod's preference, and the pod
should not lose that just to save the node. A preference that is not met now need not be met after the move.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from operator import attrgetter

import msgspec

from agent.core.scheduling.requirements import Requirements, normalized, normalized_labels
from agent.core.scheduling.selectors import PodSelector, Selectors, known_namespaces
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.scheduling_constraints import PodAffinityTerm, TopologySpread

_Term = PodAffinityTerm | TopologySpread


def met_preferences(cluster: ClusterState, pods: Iterable[Pod]) -> dict[PodKey, dict[str, object]]:
    """Return changes to running pods, so that moving them cannot break a preference that is met now.

    The result maps each pod to new values for its fields. In these, met preferences have become requirements and unmet
    preferences are dropped. The result is empty unless the preference policy is ``Respect``.
    """
    preferring = [pod for pod in pods if pod.node_name is not None and _has_preferences(pod)]
    if not preferring or cluster.snapshot.settings.preference_policy != "Respect":
        return {}
    inhabited = (pod.meta.namespace for pod in cluster.bound)
    seen = _DomainCounts(cluster, Selectors(known_namespaces(cluster.snapshot.namespaces, inhabited)))
    seen.count(preferring)
    return {pod.key: seen.requirements(pod) for pod in preferring}


def _has_preferences(pod: Pod) -> bool:
    preferred = pod.preferred_terms or pod.preferred_affinity or pod.preferred_anti_affinity
    return bool(preferred) or any(not spread.hard for spread in pod.spread)


class _DomainCounts(msgspec.Struct):
    """Counts of the running pods in each topology domain."""

    cluster: ClusterState
    selectors: Selectors
    labels: dict[str, Mapping[str, str]] = {}
    """By node."""
    pods: defaultdict[tuple[str, int], Counter[str]] = msgspec.field(default_factory=lambda: defaultdict(Counter))
    """By topology key and selector: how many pods are in each domain."""

    domains: dict[str, frozenset[str]] = {}
    """By topology key."""

    def count(self, preferring: Iterable[Pod]) -> None:
        """Count the running pods in each domain, for every selector in the preferences of ``preferring``.

        Also records the labels of all nodes.
        """
        counted = set[tuple[str, int]]()
        for pod in preferring:
            terms: list[_Term] = [*pod.preferred_affinity, *pod.preferred_anti_affinity, *_soft_spreads(pod)]
            counted |= {(normalized(term.topology_key), self._selector_number(pod, term)) for term in terms}
        keys = defaultdict[int, list[str]](list)
        for key, number in sorted(counted):
            keys[number].append(key)
        for node in self.cluster.snapshot.nodes:
            self.labels[node.name] = normalized_labels(node.meta.labels) | {names.HOSTNAME: node.name}
        for pod in self.cluster.bound if counted else ():
            labels = self.labels.get(pod.node_name or "")
            for number in self.selectors.matched(pod) if labels is not None and not pod.is_finished else ():
                for key in keys[number]:
                    if labels is not None and key in labels:
                        self.pods[key, number][labels[key]] += 1

    def requirements(self, pod: Pod) -> dict[str, object]:
        """Return new values for the pod's scheduling fields, by field name.

        Preferences that are met on the pod's current node become requirements. The others are dropped.
        """
        here = self.labels.get(pod.node_name or "", {})
        suits = [term.requirements for term in pod.preferred_terms if Requirements.of(term.requirements).admits(here)]
        liked = sorted(pod.preferred_affinity, key=attrgetter("weight"), reverse=True)
        near = [_as_required(term) for term in liked if self._count_neighbours(pod, term, here)]
        apart = [
            _as_required(term) for term in pod.preferred_anti_affinity if self._count_neighbours(pod, term, here) == 0
        ]
        spread = [
            msgspec.structs.replace(constraint, hard=True)
            for constraint in _soft_spreads(pod)
            if self._is_even(pod, constraint, here)
        ]
        more = tuple(entry for term in suits for entry in term)
        return {
            "affinity_terms": tuple((*term, *more) for term in pod.affinity_terms or ((),))
            if more
            else pod.affinity_terms,
            "preferred_terms": (),
            # Required terms are about pods that all of them select, preferred ones each about its own.
            "affinity": pod.affinity or tuple(near[:1]),
            "anti_affinity": (*pod.anti_affinity, *apart),
            "preferred_affinity": (),
            "preferred_anti_affinity": (),
            "spread": (*(constraint for constraint in pod.spread if constraint.hard), *spread),
        }

    def _count_neighbours(self, pod: Pod, term: PodAffinityTerm, here: Mapping[str, str]) -> int | None:
        """Return how many other pods in the pod's topology domain match the term.

        ``here`` holds the labels of the pod's node. Returns None if the node lacks the term's topology key.
        """
        key, number = normalized(term.topology_key), self._selector_number(pod, term)
        if key not in here:
            return None
        return self.pods[key, number][here[key]] - (number in self.selectors.matched(pod))

    def _is_even(self, pod: Pod, spread: TopologySpread, here: Mapping[str, str]) -> bool:
        """Return whether the pod's domain is within maxSkew of the emptiest domain, existing or possible."""
        key, number = normalized(spread.topology_key), self._selector_number(pod, spread)
        if key not in here or spread.selector is None:
            return False
        counts = self.pods[key, number]
        # There could always be another node.
        least = min(counts[value] for value in self._domains(key)) if key != names.HOSTNAME else 0
        return counts[here[key]] - least <= spread.max_skew

    def _domains(self, key: str) -> frozenset[str]:
        """Return the key's domains: those of existing nodes, and the zones in which nodes could be launched."""
        if key not in self.domains:
            kinds = (kind for listed in self.cluster.snapshot.instance_types.values() for kind in listed)
            zones = {(o.zone, o.zone_id) for kind in kinds for o in kind.offerings}
            possible = {names.ZONE: {str(zone) for zone, _ in zones}, names.ZONE_ID: {i for _, i in zones if i}}
            there = {labels[key] for labels in self.labels.values() if key in labels}
            self.domains[key] = frozenset(there | possible.get(key, set()))
        return self.domains[key]

    def _selector_number(self, pod: Pod, term: _Term) -> int:
        """Return the selector number of the pods that the term selects."""
        namespace = pod.meta.namespace
        if isinstance(term, TopologySpread):
            return self.selectors.number([PodSelector(term.selector, frozenset({namespace}))], ())
        return self.selectors.number([self.selectors.pods_of(term, namespace)], ())


def _soft_spreads(pod: Pod) -> list[TopologySpread]:
    return [spread for spread in pod.spread if not spread.hard]


def _as_required(term: PodAffinityTerm) -> PodAffinityTerm:
    return msgspec.structs.replace(term, weight=0)
