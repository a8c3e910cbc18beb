"""Decides in which topology domains, such as zones, spread, affinity and anti-affinity allow one more pod.

A *table* has ``counts``, a mutable map from domain to pod count. All groups of equal pods share the tables, which are
compared by identity. ``TopologyRules`` refers to those that concern one group. To place a pod, the caller:

1. gets the current ``thresholds``,
2. asks ``allows`` about the domains of each candidate node,
3. passes the chosen node's ``entries`` to ``tables.add_to_counts``. That makes the thresholds stale.

A *selector* is the number that stands for a pod selector (see ``selectors``). A *level* is a pod's required constraints
plus some of its preferences (see ``preference_relaxation``). Rules about the hostname are in ``hostname_constraints``.

The rules follow the Kubernetes documentation, and kube-scheduler where that is silent: a pod counts for a required
affinity only if all terms select it, and the first pod of a group with an affinity to itself may go anywhere.
"""

from collections.abc import Callable, Iterator, Mapping

import msgspec

from agent.core.scheduling.equivalent_pods import PodRules
from agent.core.scheduling.preference_relaxation import PreferenceLevel
from agent.core.scheduling.topology.spread_counts import SpreadCounts
from agent.core.scheduling.topology.tables import ALL_NODES, AffinityCounts, TableEntry, Topology
from agent.model import names

NodeDomains = tuple[str | None, ...]
"""A node's domain for each key in ``TopologyRules.keys``, or None where it lacks the label."""


class SpreadRule(msgspec.Struct, frozen=True):
    """One spread constraint of a group of pods, with its table."""

    key_index: int
    """The index of its topology key in ``TopologyRules.keys``."""
    table: SpreadCounts
    self_match: int
    """1 if the constraint selects these pods themselves, else 0. This is kube-scheduler's selfMatchNum."""
    max_skew: int
    min_domains: int
    """0 if minDomains is not set."""


class AffinityRule(msgspec.Struct, frozen=True):
    """One topology key of a pod affinity of a group of pods, with its table."""

    key_index: int | None
    """The index of its topology key in ``TopologyRules.keys``, or None for the hostname."""
    table: AffinityCounts
    selector: int


class KeyedTable[Table](msgspec.Struct, frozen=True):
    """A table, with the index of its topology key in ``TopologyRules.keys``."""

    key_index: int
    table: Table


class Thresholds(msgspec.Struct, frozen=True):
    """What ``TopologyRules.allows`` needs from whole tables. It serves for all nodes, until a count changes."""

    global_minimums: list[int]
    waived_selectors: frozenset[int]


class TopologyRules(msgspec.Struct, frozen=True):
    """The spread, affinity and anti-affinity rules of a group of pods at one level, with the tables that they use.

    For speed, each rule refers to its topology key by an index into ``keys``, which is also an index into
    ``NodeDomains``.
    """

    pod_rules: PodRules
    keys: tuple[str, ...]
    """The label keys, other than the hostname, whose values must be known on these pods' node."""
    spread: tuple[SpreadRule, ...]
    """The pods' own spread constraints."""
    affinity: tuple[AffinityRule, ...]
    avoided_tables: tuple[KeyedTable[AffinityCounts], ...]
    """The tables of the pods with which these pods must not share a domain."""
    counting_tables: tuple[KeyedTable[AffinityCounts], ...]
    """The affinity and anti-affinity tables that count these pods once they are placed."""
    counting_hostname_tables: tuple[AffinityCounts, ...]
    """The same for the hostname, where the only domain is ``ALL_NODES``."""
    counting_spreads: tuple[KeyedTable[SpreadCounts], ...]
    """The table of each spread constraint that counts these pods, including other pods' constraints."""

    @classmethod
    def of(cls, pod_rules: PodRules, level_index: int, topology: Topology) -> TopologyRules:
        """Collect the pods' rules at one of their levels. The tables are shared with ``topology``, not copied."""
        level = pod_rules.levels[level_index]
        # These keys cover the level's own rules and all rules that count the pods, so no lookup of an index can fail.
        keys = topology.keys_to_settle(pod_rules, level_index)
        index_by_key = {key: index for index, key in enumerate(keys)}
        return cls(
            pod_rules=pod_rules,
            keys=keys,
            spread=tuple(_spread_rules(pod_rules, level, topology, index_by_key)),
            affinity=tuple(_affinity_rules(level, topology, index_by_key)),
            avoided_tables=tuple(_avoided_tables(pod_rules, level, topology, index_by_key)),
            counting_tables=tuple(_counting_tables(pod_rules, level, topology, index_by_key)),
            counting_hostname_tables=tuple(
                topology.pods_selected_by(names.HOSTNAME, selector)
                for selector in sorted(pod_rules.matching_selectors & topology.hostname_selectors)
            ),
            counting_spreads=tuple(
                KeyedTable(index_by_key[spread.key], spread) for spread in topology.spreads_counting(pod_rules)
            ),
        )

    @property
    def can_place_in_bulk(self) -> bool:
        """Whether these pods can be placed in bulk, because placing one never changes where the next may go."""
        if self.counting_spreads:
            return False
        counting = {keyed.table for keyed in self.counting_tables}
        return not any(keyed.table in counting for keyed in self.avoided_tables)

    def waived_selectors(self) -> frozenset[int]:
        """Return the selectors of the affinity terms that the next pod does not have to meet.

        A term is waived if it selects the pod itself and no matching pod is placed yet. Otherwise the first pod of
        such a group could never start.
        """
        if not self.affinity:
            return frozenset()
        selectors = {rule.selector for rule in self.affinity}
        selectors_with_pods = {rule.selector for rule in self.affinity if any(rule.table.counts.values())}
        return frozenset((selectors & self.pod_rules.matching_selectors) - selectors_with_pods)

    def global_minimums(self) -> list[int]:
        """Return the pod count of the emptiest domain, for each of the pods' own spread constraints."""
        return [rule.table.global_minimum(rule.min_domains) for rule in self.spread]

    def thresholds(self) -> Thresholds:
        return Thresholds(self.global_minimums(), self.waived_selectors())

    def allows(self, node_domains: NodeDomains, thresholds: Thresholds) -> bool:
        """Return whether one more of these pods may run on a node in these domains.

        Spread and affinity reject a node that lacks their topology key. Anti-affinity does not.
        """
        return (
            (not self.spread or self._meets_spread(node_domains, thresholds))
            and (not self.affinity or self._meets_affinity(node_domains, thresholds))
            and (not self.avoided_tables or self._meets_anti_affinity(node_domains))
        )

    def _meets_spread(self, node_domains: NodeDomains, thresholds: Thresholds) -> bool:
        for rule, global_minimum in zip(self.spread, thresholds.global_minimums, strict=True):
            domain = node_domains[rule.key_index]
            # With counts of {a: 2, b: 1}, a matching pod has a skew of 2 in a, and of 1 in b.
            if domain is None or rule.table.counts.get(domain, 0) + rule.self_match - global_minimum > rule.max_skew:
                return False
        return True

    def _meets_affinity(self, node_domains: NodeDomains, thresholds: Thresholds) -> bool:
        for rule in self.affinity:
            if rule.key_index is None:  # checked by ``hostname_constraints``
                continue
            domain = node_domains[rule.key_index]
            if domain is None:
                return False
            if rule.selector not in thresholds.waived_selectors and not rule.table.counts.get(domain):
                return False
        return True

    def _meets_anti_affinity(self, node_domains: NodeDomains) -> bool:
        return not any(_pods_in(keyed.table, node_domains[keyed.key_index]) for keyed in self.avoided_tables)

    def crowding(self, node_domains: NodeDomains) -> tuple[int, int]:
        """Measure these domains in order to rank them. Unlike ``allows``, this forbids nothing.

        It considers all spread constraints that count the pod, including those of other pods, and ignores minDomains.

        Returns:
            The number of constraints that the pod would violate, and the number of matching pods already there. Lower
            is better. This runs for each pod and domain, so it builds a plain tuple.
        """
        violations = 0
        matching_pods = 0
        for keyed in self.counting_spreads:
            count = _pods_in(keyed.table, node_domains[keyed.key_index])
            matching_pods += count
            skew = count + 1 - keyed.table.global_minimum(min_domains=0)
            if skew > keyed.table.max_skew:
                violations += 1
        return violations, matching_pods

    def entries(
        self, node_domains: NodeDomains, includes_node: Callable[[SpreadCounts], bool]
    ) -> tuple[TableEntry, ...]:
        """Return the table entries that count one of these pods if it is placed in these domains.

        ``includes_node`` returns whether the filter of a spread table includes the pod's node.
        """
        entries = [(table.counts, ALL_NODES) for table in self.counting_hostname_tables]
        for keyed in self.counting_tables:
            if (domain := node_domains[keyed.key_index]) is not None:
                entries.append((keyed.table.counts, domain))
        for spread in self.counting_spreads:
            if includes_node(spread.table) and (domain := node_domains[spread.key_index]) is not None:
                entries.append((spread.table.counts, domain))
        return tuple(entries)


def _pods_in(table: AffinityCounts | SpreadCounts, domain: str | None) -> int:
    """Return the pod count of a node's domain. A node that lacks the label is in no domain, not even in that of ""."""
    return 0 if domain is None else table.counts.get(domain, 0)


def _avoided_tables(
    pod_rules: PodRules, level: PreferenceLevel, topology: Topology, index_by_key: Mapping[str, int]
) -> Iterator[KeyedTable[AffinityCounts]]:
    """Yield the tables of the pods to avoid.

    Anti-affinity works both ways. If web has one to db, then web avoids the pods that it selects, and db avoids the
    pods that repel it.
    """
    for term in level.anti_affinity:
        if term.key != names.HOSTNAME:
            yield KeyedTable(index_by_key[term.key], topology.pods_selected_by(term.key, term.selector))
    for key, selector in topology.terms_selecting(pod_rules):
        yield KeyedTable(index_by_key[key], topology.pods_repelling(key, selector))


def _counting_tables(
    pod_rules: PodRules, level: PreferenceLevel, topology: Topology, index_by_key: Mapping[str, int]
) -> Iterator[KeyedTable[AffinityCounts]]:
    """Yield the tables that count these pods: as selected by any pod's terms, and as repelling by their own."""
    for key, selector in topology.terms_selecting(pod_rules):
        yield KeyedTable(index_by_key[key], topology.pods_selected_by(key, selector))
    for term in level.anti_affinity:
        if term.key != names.HOSTNAME and term.is_required:  # a preferred term keeps no later pod away
            yield KeyedTable(index_by_key[term.key], topology.pods_repelling(term.key, term.selector))


def _affinity_rules(
    level: PreferenceLevel, topology: Topology, index_by_key: Mapping[str, int]
) -> Iterator[AffinityRule]:
    for term in level.affinity:
        for key in term.keys:
            key_index = None if key == names.HOSTNAME else index_by_key[key]
            yield AffinityRule(key_index, topology.pods_selected_by(key, term.selector), term.selector)


def _spread_rules(
    pod_rules: PodRules, level: PreferenceLevel, topology: Topology, index_by_key: Mapping[str, int]
) -> Iterator[SpreadRule]:
    for constraint in level.spread:
        if constraint.key != names.HOSTNAME:
            yield SpreadRule(
                key_index=index_by_key[constraint.key],
                table=topology.spread_counts(constraint, pod_rules.example),
                self_match=int(constraint.selector in pod_rules.matching_selectors),
                max_skew=constraint.spec.max_skew,
                min_domains=constraint.spec.min_domains or 0,
            )
