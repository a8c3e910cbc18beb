"""Keeps consolidation from breaking a scheduling preference that is met now.

A pending pod's preferences are dropped if they cannot be met. But a node may have been launched to meet a running
pod's preference, and the pod should not lose that just so that the node can be removed.

So, before consolidation looks for other nodes for a running pod, each preference that is met on its current node
becomes a requirement, and the others are dropped. For example, a pod that prefers zone A and runs there may only move
within zone A. If it runs in zone B, it may move anywhere. Only Joinery's copy of the pod is changed.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from operator import attrgetter

import msgspec

from agent.core.scheduling.requirements import Requirements, normalize_label_key, normalized_labels
from agent.core.scheduling.selectors import PodSelector, SelectorRegistry, known_namespaces
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import Offering
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement, TopologySpread

_Term = PodAffinityTerm | TopologySpread
_Labels = Mapping[str, str]
_PodCounts = defaultdict[tuple[str, int], Counter[str]]
"""By topology key and selector number, how many matching pods run in each domain."""


def require_met_preferences(cluster: ClusterState, pods: Iterable[Pod]) -> dict[PodKey, dict[str, object]]:
    """Return, for each running pod that has preferences, the changes that make its met preferences required.

    The changes are new values by field name, to be applied with ``msgspec.structs.replace``. The result is empty unless
    preferencePolicy is Respect.
    """
    pods_with_preferences = [pod for pod in pods if pod.node_name is not None and _has_preferences(pod)]
    if not pods_with_preferences or cluster.snapshot.settings.preference_policy != "Respect":
        return {}
    checker = _PreferenceChecker(cluster, pods_with_preferences)
    return {pod.key: checker.changed_fields(pod) for pod in pods_with_preferences}


def _has_preferences(pod: Pod) -> bool:
    return bool(pod.preferred_terms or pod.preferred_affinity or pod.preferred_anti_affinity or _soft_spreads(pod))


class _PreferenceChecker:
    """Finds out which preferences of some running pods are met."""

    def __init__(self, cluster: ClusterState, pods_with_preferences: Iterable[Pod]) -> None:
        self.cluster = cluster
        namespaces_with_pods = (pod.meta.namespace for pod in cluster.bound_pods)
        self.selectors = SelectorRegistry(known_namespaces(cluster.snapshot.namespaces, namespaces_with_pods))
        """Gives a number to each pod selector."""
        self.labels_by_node: dict[str, _Labels] = {
            node.name: normalized_labels(node.meta.labels) | {names.HOSTNAME: node.name}
            for node in cluster.snapshot.nodes
        }
        # The registry accepts no new selector once it has matched a pod. So all are registered before the counting, and
        # ``changed_fields`` works only for these pods.
        self.pod_counts = self._count_running_pods(self._register_selectors(pods_with_preferences))
        self._domains_cache: dict[str, frozenset[str]] = {}

    def _register_selectors(self, pods: Iterable[Pod]) -> dict[int, set[str]]:
        """Register the selectors of the pods' preferences, and return the topology keys that each is used with."""
        keys_by_selector: defaultdict[int, set[str]] = defaultdict(set)
        for pod in pods:
            terms: list[_Term] = [*pod.preferred_affinity, *pod.preferred_anti_affinity, *_soft_spreads(pod)]
            for term in terms:
                keys_by_selector[self._selector_number(pod, term)].add(normalize_label_key(term.topology_key))
        return keys_by_selector

    def _count_running_pods(self, keys_by_selector: Mapping[int, set[str]]) -> _PodCounts:
        pod_counts: _PodCounts = defaultdict(Counter)
        if not keys_by_selector:
            return pod_counts

        for pod in self.cluster.bound_pods:
            node_labels = self.labels_by_node.get(pod.node_name or "")
            if node_labels is None or pod.is_finished:
                continue
            for selector in self.selectors.matching(pod):
                for key in keys_by_selector[selector]:
                    if key in node_labels:
                        pod_counts[key, selector][node_labels[key]] += 1
        return pod_counts

    def changed_fields(self, pod: Pod) -> dict[str, object]:
        """Return new values for the pod's fields, in which met preferences are required and the others are dropped."""
        node_labels = self.labels_by_node.get(pod.node_name or "", {})
        return {
            "affinity_terms": _node_affinity_with_met_preferences(pod, node_labels),
            "affinity": pod.affinity or self._best_met_affinity(pod, node_labels),
            "anti_affinity": (*pod.anti_affinity, *self._met_anti_affinity(pod, node_labels)),
            "spread": self._hard_and_met_spreads(pod, node_labels),
            "preferred_terms": (),
            "preferred_affinity": (),
            "preferred_anti_affinity": (),
        }

    def _best_met_affinity(self, pod: Pod, node_labels: _Labels) -> tuple[PodAffinityTerm, ...]:
        """Return at most one term, for a pod without required ones: several would all have to select the same pod."""
        for term in sorted(pod.preferred_affinity, key=attrgetter("weight"), reverse=True):
            if self._count_neighbors(pod, term, node_labels) not in {None, 0}:
                return (_as_required(term),)
        return ()

    def _met_anti_affinity(self, pod: Pod, node_labels: _Labels) -> list[PodAffinityTerm]:
        """Return the terms that match no neighbor. A node without a term's topology key does not meet it."""
        terms = pod.preferred_anti_affinity
        return [_as_required(term) for term in terms if self._count_neighbors(pod, term, node_labels) == 0]

    def _hard_and_met_spreads(self, pod: Pod, node_labels: _Labels) -> tuple[TopologySpread, ...]:
        spreads = [spread for spread in pod.spread if spread.hard]
        for spread in _soft_spreads(pod):
            if self._is_within_max_skew(pod, spread, node_labels):
                spreads.append(msgspec.structs.replace(spread, hard=True))
        return tuple(spreads)

    def _count_neighbors(self, pod: Pod, term: PodAffinityTerm, node_labels: _Labels) -> int | None:
        """Return how many other pods in the pod's domain match the term, or None if its node lacks the topology key."""
        key = normalize_label_key(term.topology_key)
        selector = self._selector_number(pod, term)
        if key not in node_labels:
            return None
        count = self.pod_counts[key, selector][node_labels[key]]
        matches_itself = selector in self.selectors.matching(pod)
        return count - 1 if matches_itself else count

    def _is_within_max_skew(self, pod: Pod, spread: TopologySpread, node_labels: _Labels) -> bool:
        """Return whether the pod's domain is within maxSkew of the emptiest domain, existing or possible."""
        key = normalize_label_key(spread.topology_key)
        selector = self._selector_number(pod, spread)
        if key not in node_labels or spread.selector is None:
            return False
        counts = self.pod_counts[key, selector]
        if key == names.HOSTNAME:
            min_count = 0  # an empty node could always be launched
        else:
            min_count = min(counts[domain] for domain in self._domains(key))
        return counts[node_labels[key]] - min_count <= spread.max_skew

    def _domains(self, key: str) -> frozenset[str]:
        """Return the domains of a topology key: those of existing nodes, and the zones that nodes can launch in."""
        if key not in self._domains_cache:
            existing = {labels[key] for labels in self.labels_by_node.values() if key in labels}
            self._domains_cache[key] = frozenset(existing | _launchable_domains(self.cluster.snapshot, key))
        return self._domains_cache[key]

    def _selector_number(self, pod: Pod, term: _Term) -> int:
        """Return the number for the pods that the term selects, and register it if it is new.

        Pods are counted only for the terms that ``_register_selectors`` lists, so add any new kind of term there.
        """
        namespace = pod.meta.namespace
        if isinstance(term, TopologySpread):
            pod_selector = PodSelector(term.selector, frozenset({namespace}))
        else:
            pod_selector = self.selectors.resolve_term(term, namespace)
        return self.selectors.register([pod_selector], ())  # no topology keys, because this class counts pods itself


def _node_affinity_with_met_preferences(pod: Pod, node_labels: _Labels) -> tuple[tuple[Requirement, ...], ...]:
    """Return the terms of the pod's required node affinity, each extended by the preferred terms that are met."""
    met_requirements: list[Requirement] = []
    for term in pod.preferred_terms:
        if Requirements.of(term.requirements).admits(node_labels):
            met_requirements += term.requirements
    if not met_requirements:
        return pod.affinity_terms
    if not pod.affinity_terms:
        return (tuple(met_requirements),)
    return tuple((*required_term, *met_requirements) for required_term in pod.affinity_terms)


def _launchable_domains(snapshot: Snapshot, key: str) -> set[str]:
    """Return the zone names or zone IDs of all offerings, depending on the topology key. Other keys have none."""
    if key not in {names.ZONE, names.ZONE_ID}:
        return set()
    offerings: list[Offering] = []
    for instance_types in snapshot.instance_types.values():
        for instance_type in instance_types:
            offerings += instance_type.offerings
    if key == names.ZONE:
        return {offering.zone for offering in offerings}
    return {offering.zone_id for offering in offerings if offering.zone_id}


def _soft_spreads(pod: Pod) -> list[TopologySpread]:
    """Return the pod's ScheduleAnyway spread constraints."""
    return [spread for spread in pod.spread if not spread.hard]


def _as_required(term: PodAffinityTerm) -> PodAffinityTerm:
    """Return a preferred term as a required one, which is marked by a weight of 0."""
    return msgspec.structs.replace(term, weight=0)
