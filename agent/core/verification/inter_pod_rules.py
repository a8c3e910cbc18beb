"""Turns pods' affinity, anti-affinity and topology spread into tables against which a placement can be checked.

A *domain* is one value of a topology key, such as one zone. A ``PodCounts`` table says how many of the pods that a rule
selects are in each domain. For example, a spread of ``app=web`` over zones has a table such as ``{"a": 2, "b": 1}``.

``RuleBuilder`` creates the tables empty, and ``TableIndex`` finds those that select a pod. ``inter_pod_constraints``
counts the pods in them, and checks the rules.

This repeats ``scheduling/topology/`` on purpose: a check that shared that code would share its bugs.
"""

from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.requirements import normalize_label_key
from agent.core.scheduling.selector_index import SelectorIndex
from agent.core.verification.planned_nodes import PlannedNode
from agent.core.verification.pod_selection import NamespaceResolver, PodSelection, is_selected
from agent.core.verification.spread_domains import NodeInclusionPolicy, SpreadDomains
from agent.model.kubernetes import Pod
from agent.model.scheduling_constraints import PodAffinityTerm


class PodCounts(msgspec.Struct):
    """A table of how many of the selected pods are in each domain of a topology key."""

    topology_key: str
    selection: PodSelection
    counts: dict[str, int] = msgspec.field(default_factory=dict)
    """By domain. Never store a 0: the checks take every key for a domain that has such a pod."""


class EligiblePodCounts(PodCounts, kw_only=True):
    """The table of a spread constraint. It ignores terminating pods, and those on nodes that are not eligible."""

    eligible_nodes: frozenset[str]
    domains: frozenset[str]
    """The domains that keep a node or could get one. Those not in ``counts`` have no pod."""


class OwnerCounts(msgspec.Struct):
    """A table of how many pods in each domain *have* an anti-affinity term.

    Anti-affinity is symmetric: a pod that the term selects must stay out of the domains of those pods.
    """

    topology_key: str
    selection: PodSelection
    """The pods that the term repels."""
    counts: dict[str, int] = msgspec.field(default_factory=dict)
    """As in ``PodCounts``."""


class Spread(NamedTuple):
    """One topology spread constraint with ``whenUnsatisfiable: DoNotSchedule``."""

    table: EligiblePodCounts
    selects_itself: bool
    max_skew: int
    min_domains: int


class Rules(NamedTuple):
    """The rules that a pod has about other pods."""

    spread: tuple[Spread, ...] = ()
    affinity: tuple[PodCounts, ...] = ()
    affinity_selects_itself: bool = False
    anti_affinity: tuple[PodCounts, ...] = ()
    anti_affinity_owners: tuple[OwnerCounts, ...] = ()
    """For each anti-affinity term, the table that counts this pod as one that has the term."""


_NO_RULES: Final = Rules()


class TableIndex:
    """Finds the tables that select a pod."""

    def __init__(self, tables: Iterable[PodCounts], owner_tables: Iterable[OwnerCounts]) -> None:
        # A selection is one or more (selector, namespaces) pairs, all of which a selected pod matches. So an index of
        # the first pairs narrows the tables down.
        self._tables: SelectorIndex[PodCounts] = SelectorIndex((table, *table.selection[0]) for table in tables)
        self._owner_tables: SelectorIndex[OwnerCounts] = SelectorIndex(
            (table, *table.selection[0]) for table in owner_tables
        )
        self._cache: dict[int, tuple[tuple[PodCounts, ...], tuple[OwnerCounts, ...]]] = {}

    def counting(self, pod: Pod) -> list[PodCounts]:
        """Return the tables that count the pod."""
        return [table for table in self._tables.selecting(pod) if is_selected(pod, table.selection)]

    def counting_and_repelling(
        self, pod: Pod, label_set_id: int
    ) -> tuple[tuple[PodCounts, ...], tuple[OwnerCounts, ...]]:
        """Return the tables that count the pod, and those that count other pods whose anti-affinity selects it.

        ``label_set_id`` is the pod's ``RuleBuilder.label_set_id``.
        """
        tables = self._cache.get(label_set_id)
        if tables is None:
            counting = tuple(self.counting(pod))
            repelling = tuple(table for table in self._owner_tables.selecting(pod) if is_selected(pod, table.selection))
            tables = (counting, repelling)
            self._cache[label_set_id] = tables
        return tables


class RuleBuilder:
    """Builds the rules of pods, and the empty tables that they need. Equal rules share a table."""

    def __init__(self, inputs: SchedulingInput, nodes: Mapping[str, PlannedNode], all_pods: Iterable[Pod]) -> None:
        self._namespaces = NamespaceResolver(inputs.namespaces, all_pods)
        self._spread_domains = SpreadDomains(inputs, nodes)

        self._tables: dict[tuple[str, PodSelection], PodCounts] = {}
        self._spread_tables: dict[tuple[str, PodSelection, NodeInclusionPolicy], EligiblePodCounts] = {}
        self._owner_tables: dict[tuple[str, PodSelection], OwnerCounts] = {}

        # Replicas have equal labels and rules, so these caches make the work depend on the number of workloads.
        self._label_set_ids: dict[Hashable, int] = {}
        self._rules_cache: dict[Hashable, Rules] = {}
        self._owner_tables_cache: dict[Hashable, tuple[OwnerCounts, ...]] = {}

    def finish(self) -> TableIndex:
        """Return an index of all tables. After this, building a rule with a new table raises AttributeError."""
        index = TableIndex((*self._tables.values(), *self._spread_tables.values()), self._owner_tables.values())
        # A table that is not in the index would silently count no pods.
        del self._tables, self._spread_tables, self._owner_tables
        return index

    def label_set_id(self, pod: Pod) -> int:
        """Return a number that is the same for pods with the same namespace and labels. It is a cheap cache key."""
        label_set = (pod.meta.namespace, *pod.meta.labels.items())
        return self._label_set_ids.setdefault(label_set, len(self._label_set_ids))

    def rules_of(self, pod: Pod, label_set_id: int) -> Rules:
        """Return the pod's affinity, anti-affinity and spread rules. Equal pods share one cached result."""
        if not (pod.affinity or pod.anti_affinity or pod.spread):
            return _NO_RULES
        node_constraints = None
        if pod.spread:  # only spread constraints depend on the nodes that the pod may run on
            node_constraints = (tuple(pod.node_selector.items()), pod.affinity_terms, pod.tolerations)
        cache_key = (label_set_id, pod.affinity, pod.anti_affinity, pod.spread, node_constraints)
        rules = self._rules_cache.get(cache_key)
        if rules is None:
            rules = self._build_rules(pod)
            self._rules_cache[cache_key] = rules
        return rules

    def _build_rules(self, pod: Pod) -> Rules:
        """Build the pod's spread, affinity and anti-affinity rules, creating the tables that they need."""
        namespace = pod.meta.namespace
        spread = tuple(self._spread_constraints(pod))

        # Another pod satisfies an affinity only if it matches all terms, but violates an anti-affinity by matching one.
        affinity_selection = self._namespaces.selection(pod.affinity, namespace)
        affinity_keys = dict.fromkeys(_topology_key(term) for term in pod.affinity)
        affinity = tuple(self._table(key, affinity_selection) for key in affinity_keys)
        anti_affinity = tuple(
            self._table(_topology_key(term), self._namespaces.selection([term], namespace))
            for term in pod.anti_affinity
        )
        return Rules(
            spread=spread,
            affinity=affinity,
            affinity_selects_itself=is_selected(pod, affinity_selection),
            anti_affinity=anti_affinity,
            anti_affinity_owners=self.owner_tables_of(pod),
        )

    def owner_tables_of(self, pod: Pod) -> tuple[OwnerCounts, ...]:
        """Return the pod's ``Rules.anti_affinity_owners``, creating the tables if necessary."""
        namespace = pod.meta.namespace
        cache_key = (namespace, pod.anti_affinity)
        if cache_key not in self._owner_tables_cache:
            self._owner_tables_cache[cache_key] = tuple(
                self._owner_table(_topology_key(term), self._namespaces.selection([term], namespace))
                for term in pod.anti_affinity
            )
        return self._owner_tables_cache[cache_key]

    def _table(self, topology_key: str, selection: PodSelection) -> PodCounts:
        return self._tables.setdefault((topology_key, selection), PodCounts(topology_key, selection))

    def _owner_table(self, topology_key: str, selection: PodSelection) -> OwnerCounts:
        return self._owner_tables.setdefault((topology_key, selection), OwnerCounts(topology_key, selection))

    def _spread_table(
        self, topology_key: str, selection: PodSelection, node_filter: NodeInclusionPolicy
    ) -> EligiblePodCounts:
        table = self._spread_tables.get((topology_key, selection, node_filter))
        if table is None:
            table = self._spread_tables[topology_key, selection, node_filter] = EligiblePodCounts(
                topology_key,
                selection,
                eligible_nodes=self._spread_domains.eligible_nodes(node_filter),
                domains=self._spread_domains.domains(topology_key, node_filter),
            )
        return table

    def _spread_constraints(self, pod: Pod) -> Iterator[Spread]:
        """Yield the pod's hard topology spread constraints, each with its table."""
        # A constraint without a selector counts no pods, but kube-scheduler still skips the nodes that lack its key.
        constraints = [constraint for constraint in pod.spread if constraint.hard and constraint.selector is not None]
        all_keys = frozenset(normalize_label_key(spread.topology_key) for spread in pod.spread if spread.hard)
        has_node_affinity = pod.node_selector or pod.affinity_terms

        for constraint in constraints:
            key = normalize_label_key(constraint.topology_key)
            selection: PodSelection = ((constraint.selector, frozenset({pod.meta.namespace})),)
            node_filter = NodeInclusionPolicy(
                topology_keys=all_keys,
                node_affinity=node_affinity(pod) if constraint.honor_affinity and has_node_affinity else None,
                tolerations=pod.tolerations if constraint.honor_taints else None,
            )
            table = self._spread_table(key, selection, node_filter)
            yield Spread(table, is_selected(pod, selection), constraint.max_skew, constraint.min_domains or 0)


def _topology_key(term: PodAffinityTerm) -> str:
    return normalize_label_key(term.topology_key)
