"""Turns pods' affinity, anti-affinity and topology spread into tables against which a placement can be checked.

A *domain* is one value of a topology key, such as one zone. A ``PodCounts`` table says how many of the pods that a rule
selects are in each domain. For example, a spread of ``app=web`` over zones has a table such as ``{"a": 2, "b": 1}``.

``RuleBuilder`` creates the tables empty, and ``TableIndex`` finds those that select a pod. ``inter_pod_constraints``
counts the pods in them, and checks the rules.

This repeats ``scheduling/topology.py`` on purpose: a check that shared that code would share its bugs.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.requirements import Requirements, normalize_label_key, value_set
from agent.core.scheduling.selector_index import SelectorIndex
from agent.core.scheduling.taints import tolerates
from agent.core.verification.planned_nodes import PlannedNode
from agent.model import names
from agent.model.catalog import InstanceTypeCatalog
from agent.model.kubernetes import NodePool, Pod, Toleration
from agent.model.labels import LABELS_SET_AT_LAUNCH
from agent.model.scheduling_constraints import PodAffinityTerm, Selector

_OFFERING_KEYS: Final = frozenset({names.ZONE, names.ZONE_ID, names.CAPACITY_TYPE})
"""The topology keys whose possible values are known from EC2's offerings."""
_NAMESPACE_NAME_LABEL: Final = "kubernetes.io/metadata.name"

_PodSelection = tuple[tuple[Selector | None, frozenset[str]], ...]
"""Pairs of (label selector, namespaces). A pod must match all the pairs. A selector of None matches no pod."""


class PodCounts(msgspec.Struct):
    """A table of how many pods are in each domain of a topology key."""

    topology_key: str
    selection: _PodSelection
    """The pods that the rule selects. The table counts them, unless it is an *owner table* (see ``Rules``)."""
    counts: dict[str, int] = msgspec.field(default_factory=dict)
    """By domain. Never store a 0: the checks take every key for a domain that has such a pod."""
    eligible_nodes: frozenset[str] | None = None
    """For a spread constraint, the nodes whose pods count. None for other rules, which count pods on all nodes."""
    domains: frozenset[str] = frozenset()
    """For a spread constraint, the domains that keep a node or could get one. Those not in ``counts`` have no pod."""


class Spread(NamedTuple):
    """One topology spread constraint with ``whenUnsatisfiable: DoNotSchedule``."""

    table: PodCounts
    selects_itself: bool
    max_skew: int
    min_domains: int


class _NodeFilter(NamedTuple):
    """Which nodes a spread constraint takes into account."""

    topology_keys: frozenset[str]
    """The keys of all the pod's hard spread constraints. A node must have every one of them."""
    node_affinity: tuple[Requirements, ...] | None
    """The pod's node affinity terms. None if it has none, or with ``nodeAffinityPolicy: Ignore``."""
    tolerations: tuple[Toleration, ...] | None
    """The pod's tolerations. None with ``nodeTaintsPolicy: Ignore``."""

    def accepts(self, node: PlannedNode) -> bool:
        if any(map(node.lacks_label, self.topology_keys)):
            return False
        if self.tolerations is not None and not node.is_tolerated(self.tolerations):
            return False
        return self.node_affinity is None or any(map(node.may_satisfy, self.node_affinity))


class Rules(NamedTuple):
    """The rules that a pod has about other pods."""

    spread: tuple[Spread, ...] = ()
    affinity: tuple[PodCounts, ...] = ()
    affinity_selects_itself: bool = False
    anti_affinity: tuple[PodCounts, ...] = ()
    anti_affinity_owners: tuple[PodCounts, ...] = ()
    """For each anti-affinity term, an *owner table*, which counts the pods that have the term, such as this one.

    Anti-affinity is symmetric: a pod that the term selects must stay out of the domains of those pods.
    """


_NO_RULES: Final = Rules()


class TableIndex:
    """Finds the tables that select a pod."""

    def __init__(self, tables: Iterable[PodCounts], owner_tables: Iterable[PodCounts]) -> None:
        self.tables = _index_by_first_selector(tables)
        """Narrows down which tables may count a pod. Confirm each hit with ``is_selected``."""
        self._owner_tables = _index_by_first_selector(owner_tables)
        self._cache: dict[int, tuple[tuple[PodCounts, ...], tuple[PodCounts, ...]]] = {}

    def counting_and_repelling(
        self, pod: Pod, label_set_id: int
    ) -> tuple[tuple[PodCounts, ...], tuple[PodCounts, ...]]:
        """Return the tables that count the pod, and those that count other pods whose anti-affinity selects it.

        ``label_set_id`` is the pod's ``RuleBuilder.label_set_id``.
        """
        tables = self._cache.get(label_set_id)
        if tables is None:
            counting = tuple(table for table in self.tables.selecting(pod) if is_selected(pod, table.selection))
            repelling = tuple(table for table in self._owner_tables.selecting(pod) if is_selected(pod, table.selection))
            tables = (counting, repelling)
            self._cache[label_set_id] = tables
        return tables


class RuleBuilder:
    """Builds the rules of pods, and the empty tables that they need. Equal rules share a table."""

    def __init__(self, inputs: SchedulingInput, nodes: Mapping[str, PlannedNode], all_pods: Iterable[Pod]) -> None:
        self._nodes = nodes
        self._namespaces = _NamespaceResolver(inputs.namespaces, all_pods)
        self._pools = inputs.pools
        self._instance_types = inputs.instance_types

        self._tables: dict[object, PodCounts] = {}
        self._owner_tables: dict[tuple[str, _PodSelection], PodCounts] = {}
        """The tables of ``Rules.anti_affinity_owners``. All others are in ``_tables``."""

        # Replicas have equal labels and rules, so these caches make the work depend on the number of workloads.
        self._label_set_ids: dict[object, int] = {}
        self._rules_cache: dict[object, Rules] = {}
        self._owner_tables_cache: dict[object, tuple[PodCounts, ...]] = {}
        self._eligible_nodes_cache: dict[_NodeFilter, frozenset[str]] = {}
        self._domains_cache: dict[tuple[str, _NodeFilter], frozenset[str]] = {}

    def finish(self) -> TableIndex:
        """Return an index of all tables. After this, building a rule with a new table raises AttributeError."""
        index = TableIndex(self._tables.values(), self._owner_tables.values())
        del self._tables, self._owner_tables  # a table that is not in the index would silently count no pods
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

    def owner_tables_of(self, pod: Pod) -> tuple[PodCounts, ...]:
        """Return the pod's ``Rules.anti_affinity_owners``, creating the tables if necessary."""
        namespace = pod.meta.namespace
        cache_key = (namespace, pod.anti_affinity)
        if cache_key not in self._owner_tables_cache:
            self._owner_tables_cache[cache_key] = tuple(
                self._owner_table(_topology_key(term), self._namespaces.selection([term], namespace))
                for term in pod.anti_affinity
            )
        return self._owner_tables_cache[cache_key]

    def _table(self, topology_key: str, selection: _PodSelection) -> PodCounts:
        return self._tables.setdefault((topology_key, selection), PodCounts(topology_key, selection))

    def _owner_table(self, topology_key: str, selection: _PodSelection) -> PodCounts:
        return self._owner_tables.setdefault((topology_key, selection), PodCounts(topology_key, selection))

    def _spread_constraints(self, pod: Pod) -> Iterator[Spread]:
        """Yield the pod's hard topology spread constraints, each with its table."""
        # A constraint without a selector counts no pods, but kube-scheduler still skips the nodes that lack its key.
        constraints = [constraint for constraint in pod.spread if constraint.hard and constraint.selector is not None]
        all_keys = frozenset(normalize_label_key(spread.topology_key) for spread in pod.spread if spread.hard)
        has_node_affinity = pod.node_selector or pod.affinity_terms

        for constraint in constraints:
            key = normalize_label_key(constraint.topology_key)
            selection: _PodSelection = ((constraint.selector, frozenset({pod.meta.namespace})),)
            node_filter = _NodeFilter(
                topology_keys=all_keys,
                node_affinity=node_affinity(pod) if constraint.honor_affinity and has_node_affinity else None,
                tolerations=pod.tolerations if constraint.honor_taints else None,
            )
            table = self._tables.setdefault((key, selection, node_filter), PodCounts(key, selection))
            if table.eligible_nodes is None:  # the table is new
                table.eligible_nodes = self._eligible_nodes(node_filter)
                table.domains = self._spread_domains(key, node_filter)
            yield Spread(table, is_selected(pod, selection), constraint.max_skew, constraint.min_domains or 0)

    def _eligible_nodes(self, node_filter: _NodeFilter) -> frozenset[str]:
        """Return the names of the nodes that pass the filter."""
        if node_filter not in self._eligible_nodes_cache:
            node_names = frozenset(node.name for node in self._nodes.values() if node_filter.accepts(node))
            self._eligible_nodes_cache[node_filter] = node_names
        return self._eligible_nodes_cache[node_filter]

    def _spread_domains(self, topology_key: str, node_filter: _NodeFilter) -> frozenset[str]:
        """Return the domains that have an eligible node that is not being disrupted, or that could get a new node."""
        cache_key = (topology_key, node_filter)
        if cache_key not in self._domains_cache:
            domains = self._launchable_domains(topology_key, node_filter)
            for name in self._eligible_nodes(node_filter):
                node = self._nodes[name]
                if not node.is_disrupting and (domain := node.label_value(topology_key)) is not None:
                    domains.add(domain)
            self._domains_cache[cache_key] = frozenset(domains)
        return self._domains_cache[cache_key]

    def _launchable_domains(self, topology_key: str, node_filter: _NodeFilter) -> set[str]:
        """Return the zones, zone IDs or capacity types in which a NodePool could launch a node that passes the filter.

        The result is empty for any other topology key.
        """
        if topology_key not in _OFFERING_KEYS:
            return set()
        domains: set[str] = set()
        for pool in self._pools:
            pool_requirements = Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)
            if _can_launch_for(pool, pool_requirements, node_filter):
                catalog = InstanceTypeCatalog.of(self._instance_types.get(pool.node_class, ()))
                offered = catalog.offered_label_values[topology_key]
                domains |= {domain for domain in offered if pool_requirements.get(topology_key).allows(domain)}

        terms = node_filter.node_affinity
        if not terms:
            return domains
        return {domain for domain in domains if any(term.get(topology_key).allows(domain) for term in terms)}


def _index_by_first_selector(tables: Iterable[PodCounts]) -> SelectorIndex[PodCounts]:
    """Return an index that narrows down which tables may select a pod. A selected pod matches the first pair too."""
    return SelectorIndex((table, *table.selection[0]) for table in tables)


def _topology_key(term: PodAffinityTerm) -> str:
    return normalize_label_key(term.topology_key)


def _can_launch_for(pool: NodePool, pool_requirements: Requirements, node_filter: _NodeFilter) -> bool:
    """Return whether the pool could launch a node that passes the filter's node affinity and tolerations."""
    is_static = pool.replicas is not None  # it keeps a fixed number of nodes, and launches none for pods
    if is_static or pool_requirements.conflicting_key is not None:
        return False
    if node_filter.tolerations is not None and not tolerates(node_filter.tolerations, pool.taints):
        return False
    terms = node_filter.node_affinity
    # The pool need not define the ``LABELS_SET_AT_LAUNCH``, because each instance brings them.
    return not terms or any(pool_requirements.incompatible_key(term, LABELS_SET_AT_LAUNCH) is None for term in terms)


class _NamespaceResolver:
    """Resolves the ``namespaces`` and ``namespaceSelector`` of pod affinity terms into names."""

    def __init__(self, labels_by_namespace: Mapping[str, Mapping[str, str]], pods: Iterable[Pod]) -> None:
        """Include the namespaces of ``pods`` too, because ``labels_by_namespace`` may not list every namespace."""
        namespaces = {pod.meta.namespace for pod in pods} | set(labels_by_namespace)
        self._labels = {name: {_NAMESPACE_NAME_LABEL: name, **labels_by_namespace.get(name, {})} for name in namespaces}

    def selection(self, terms: Iterable[PodAffinityTerm], own_namespace: str) -> _PodSelection:
        """Return a selection of the pods that match all these terms, which belong to a pod in ``own_namespace``."""
        return tuple((term.selector, self._namespaces_of(term, own_namespace)) for term in terms)

    def _namespaces_of(self, term: PodAffinityTerm, own_namespace: str) -> frozenset[str]:
        selector = term.namespace_selector
        if selector is None:
            return frozenset(term.namespaces or (own_namespace,))
        matching = {name for name, labels in self._labels.items() if _matches_labels(selector, labels)}
        return frozenset(term.namespaces) | matching


def is_selected(pod: Pod, selection: _PodSelection) -> bool:
    """Return whether the pod matches every selector of the selection, in that selector's namespaces."""
    return all(
        selector is not None and pod.meta.namespace in namespaces and _matches_labels(selector, pod.meta.labels)
        for selector, namespaces in selection
    )


def _matches_labels(selector: Selector, labels: Mapping[str, str]) -> bool:
    return all(value_set(requirement).allows(labels.get(requirement.key)) for requirement in selector)
