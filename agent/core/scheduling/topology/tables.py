"""Counts the pods in each topology domain, such as a zone, for a whole scheduling run.

A *table* has ``counts``, a mutable map from domain to pod count. All groups of equal pods share the tables, so each
placement shows at once in the rules of the others. A web pod in zone a adds 1 to "a" in up to three kinds of table:

    selected    (zone, app=web)               if some pod has a rule about app=web by zone
    repelling   (zone, app=db)                if the web pod has a required anti-affinity to app=db
    spread      (zone, app=web, node filter)  if a spread constraint selects it, and the filter includes its node

A *node filter* says which nodes a spread constraint counts: by default, those that its pod's node affinity allows.
A *level* is a pod's required constraints plus some of its preferences (see ``preference_relaxation``).
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from agent.core.scheduling.equivalent_pods import PodRules
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.preference_relaxation import SpreadConstraint
from agent.core.scheduling.selectors import SelectorRegistry
from agent.core.scheduling.topology.spread_counts import DomainCounts, NodeFilter, SpreadCounts, node_filter_of
from agent.model import names
from agent.model.kubernetes import Pod

type TopologyKey = str
type SelectorId = int
"""The number that stands for a pod selector (see ``selectors``)."""
type Term = tuple[TopologyKey, SelectorId]

TableEntry = tuple[DomainCounts, str]
"""A table's counts, and the domain in which it counts a certain pod."""

ALL_NODES: Final = "<all nodes>"
"""The only domain in a table for the hostname. Such a table only shows whether a matching pod exists on any node."""


class AffinityCounts(msgspec.Struct, frozen=True, eq=False):
    """A table for affinity or anti-affinity. It is equal only to itself, whatever its counts."""

    counts: DomainCounts = {}


class TopologyPod(msgspec.Struct, frozen=True):
    """A running pod, reduced to what topology rules need."""

    node: ExistingNode
    matching_selectors: tuple[SelectorId, ...]
    anti_affinity: tuple[Term, ...]
    """The terms of its required anti-affinity."""
    is_terminating: bool


class LaunchableDomains(Protocol):
    """Knows the domains in which the NodePools could launch nodes."""

    def possible_values(self, topology_key: str, node_filter: NodeFilter) -> frozenset[str]:
        """Return the values that the label could have on new nodes that the filter includes."""

    def keys_tested_by(self, node_filter: NodeFilter) -> frozenset[str]:
        """Return the label keys that decide whether the filter includes a new node."""


class Topology(msgspec.Struct):
    """The tables that count running and newly placed pods in each topology domain.

    ``of`` counts the running pods. Callers count each placement by passing ``TopologyRules.entries`` to
    ``add_to_counts``. Both must count a pod in the same tables.
    """

    keys_by_selector: Mapping[SelectorId, set[TopologyKey]]
    """For each selector, the topology keys other than the hostname by which its pods are counted."""
    hostname_selectors: set[SelectorId]
    """The selectors that are used in host ports, or in rules about the hostname."""
    _selected: defaultdict[Term, AffinityCounts] = msgspec.field(default_factory=lambda: defaultdict(AffinityCounts))
    """Counts the pods that a term selects."""
    _repelling: defaultdict[Term, AffinityCounts] = msgspec.field(default_factory=lambda: defaultdict(AffinityCounts))
    """Counts the pods that have a term in their required anti-affinity."""
    spreads: dict[tuple[TopologyKey, SelectorId, NodeFilter], SpreadCounts] = {}
    _spreads_by_selector: dict[SelectorId, list[SpreadCounts]] = {}

    @classmethod
    def of(
        cls,
        selectors: SelectorRegistry,
        pod_rules: Iterable[PodRules],
        launchable: LaunchableDomains,
        nodes: Iterable[ExistingNode],
        running_pods: Iterable[TopologyPod],
    ) -> Topology:
        """Create the tables for the pods to place, which have ``pod_rules``, and count the running pods in them."""
        topology = cls(selectors.keys_by_selector, selectors.hostname_selectors)
        for rules in dict.fromkeys(pod_rules):
            topology._add_spread_tables(rules)
        topology._add_launchable_domains(launchable)
        topology._add_domains_of_nodes([node for node in nodes if not node.takes_no_pods])
        topology._count_running(running_pods)
        return topology

    def _add_spread_tables(self, rules: PodRules) -> None:
        """Create the missing tables for the spread constraints of all levels, except those about the hostname."""
        constraints = []
        for level in rules.levels:
            constraints += [constraint for constraint in level.spread if constraint.key != names.HOSTNAME]
        for constraint in dict.fromkeys(constraints):
            table_key = (constraint.key, constraint.selector, node_filter_of(constraint, rules.example))
            spread = self.spreads.get(table_key)
            if spread is None:
                spread = self.spreads[table_key] = SpreadCounts(*table_key)
                self._spreads_by_selector.setdefault(constraint.selector, []).append(spread)
            # ``TopologyRules.crowding`` ranks domains by the strictest of the constraints that share the table.
            spread.max_skew = min(spread.max_skew, constraint.spec.max_skew)

    def _add_launchable_domains(self, launchable: LaunchableDomains) -> None:
        """Add the domains in which a pool could launch a node to the spread tables, as Karpenter does."""
        for spread in self.spreads.values():
            spread.counts.update(dict.fromkeys(sorted(launchable.possible_values(spread.key, spread.filter)), 0))
            spread.deciding_keys = launchable.keys_tested_by(spread.filter)

    def _add_domains_of_nodes(self, nodes: Sequence[ExistingNode]) -> None:
        """Add the nodes' domains to the spread tables, because a domain without matching pods counts for the skew."""
        # The constraints of most workloads differ only in their selector, and so have the same domains.
        domains_cache: dict[tuple[str, NodeFilter], list[str]] = {}
        for spread in self.spreads.values():
            cache_key = (spread.key, spread.filter)
            if cache_key not in domains_cache:
                values = dict.fromkeys(node.domain(spread.key) for node in nodes if spread.includes_node(node))
                domains_cache[cache_key] = [value for value in values if value is not None]
            for domain in domains_cache[cache_key]:
                spread.counts.setdefault(domain, 0)

    def _count_running(self, running_pods: Iterable[TopologyPod]) -> None:
        for pod in running_pods:
            for key, selector in pod.anti_affinity:
                if key != names.HOSTNAME:  # ``hostname_constraints`` enforces those, node by node
                    _count_pod(self._repelling[key, selector].counts, pod.node.domain(key))
            for selector in pod.matching_selectors:
                if selector in self.hostname_selectors:
                    _count_pod(self._selected[names.HOSTNAME, selector].counts, ALL_NODES)
                for key in self.keys_by_selector.get(selector, ()):
                    _count_pod(self._selected[key, selector].counts, pod.node.domain(key))

            # kube-scheduler counts a terminating pod for affinity and anti-affinity, but no longer for a spread.
            if pod.is_terminating:
                continue
            for spread in self._spreads_of(pod.matching_selectors):
                if spread.includes_node(pod.node):
                    _count_pod(spread.counts, pod.node.domain(spread.key))

    # Queries

    def pods_selected_by(self, key: str, selector: SelectorId) -> AffinityCounts:
        """Return the table of the pods that match the selector. It is created on first use."""
        return self._selected[key, selector]

    def pods_repelling(self, key: str, selector: SelectorId) -> AffinityCounts:
        """Return the table of the pods with a required anti-affinity to the selector. It is created on first use."""
        return self._repelling[key, selector]

    def spreads_counting(self, rules: PodRules) -> list[SpreadCounts]:
        """Return the spread tables that count pods with these rules, including those of other pods' constraints."""
        return self._spreads_of(rules.matching_selectors)

    def terms_selecting(self, rules: PodRules) -> list[Term]:
        """Return each topology key and selector by which pods with these rules are counted, except the hostname."""
        return [
            (key, selector)
            for selector in sorted(rules.matching_selectors)
            for key in sorted(self.keys_by_selector.get(selector, ()))
        ]

    def _spreads_of(self, selectors: Iterable[SelectorId]) -> list[SpreadCounts]:
        spreads: list[SpreadCounts] = []
        for selector in selectors:
            spreads += self._spreads_by_selector.get(selector, ())
        return spreads

    def keys_to_settle(self, rules: PodRules, level: int) -> tuple[str, ...]:
        """Return the sorted label keys whose values must be known on a node before these pods are placed there.

        A new node may still have several possible zones, but a pod cannot be counted while its domain is unknown.
        ``level`` is an index into ``rules.levels``.
        """
        keys = set(rules.levels[level].keys)
        keys.update(key for key, _ in self.terms_selecting(rules))
        # A constraint that spreads pods on arm64 nodes counts these pods only if their node turns out to be arm64.
        # The pods' own constraints need no such label, because they count every node that the pods may run on.
        for spread in self._spreads_of_other_pods(rules, level):
            keys.update(spread.deciding_keys)
        return tuple(sorted(keys))

    def _spreads_of_other_pods(self, rules: PodRules, level: int) -> list[SpreadCounts]:
        """Return the spread tables that count these pods, but belong to none of their own constraints."""
        own_spreads = {
            self.spread_counts(constraint, rules.example)
            for constraint in rules.levels[level].spread
            if constraint.key != names.HOSTNAME
        }
        return [spread for spread in self.spreads_counting(rules) if spread not in own_spreads]

    def spread_counts(self, constraint: SpreadConstraint, pod: Pod) -> SpreadCounts:
        """Return the table for a spread constraint of a pod to place. The constraint must not be about the hostname."""
        return self.spreads[constraint.key, constraint.selector, node_filter_of(constraint, pod)]


def add_to_counts(entries: Iterable[TableEntry], pod_count: int) -> None:
    """Add ``pod_count`` to each entry. A negative count undoes a placement."""
    for counts, domain in entries:
        counts[domain] = counts.get(domain, 0) + pod_count


def _count_pod(counts: DomainCounts, domain: str | None) -> None:
    """Count one pod in the domain. None means that its node lacks the topology key, so it is not counted."""
    if domain is not None:
        counts[domain] = counts.get(domain, 0) + 1
