"""The state of one group of identical pods while they are placed: its ``GroupTurn`` and its ``CandidateDomain`` list.

``candidate_domains`` finds the topology domains in which the group could get an existing or a new node. The caller
chooses among them, and records the pods that are to get new nodes in one domain in an *assignment*.

* A *domain* has one label value for each topology key that matters to the group, such as ``("us-east-1a",)``. A group
  without such keys has the single domain ``()``.
* A *level* says which of a group's preferences apply: level 0 has all of them, and the last level has none.
* A *selector* is the number that stands for a pod selector (see ``scheduling.selectors``).
* A *host rule* holds the constraints on pods that share a node. Its ``affinity_selectors`` must each match a pod that
  is already there. ``EMPTY_HOST`` is the state of a node without pods.
* An affinity is *waived* while it matches the pod itself and no placed pod, so that the first such pod can go anywhere.
"""

from itertools import islice

import msgspec

from agent.core.provisioning.pod_assignment.placer import Assignment, LaunchAttempt, PodPlacer
from agent.core.provisioning.topology_domains.finder import DomainFinder, DomainOfferings
from agent.core.provisioning.topology_domains.spread_filters import FutureNodes
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.hostname_constraints import EMPTY_HOST, NO_HOST_RULE, HostRule, without_affinity
from agent.core.scheduling.node_list import NodeList
from agent.core.scheduling.topology.rules import NodeDomains, TopologyRules
from agent.core.scheduling.topology.tables import TableEntry


class CandidateDomain(msgspec.Struct):
    """A domain that one group's pods might go to, with its existing nodes and its offerings for new ones."""

    topology_keys: tuple[str, ...]
    values: NodeDomains
    nodes: list[ExistingNode]
    """The nodes that may have capacity, as a stack: the last one is used next, and is popped when it is full."""
    offerings: DomainOfferings | None = None
    """None if the group can get no new node here."""
    assignment: Assignment | None = None
    """The group's pods that are assigned to new nodes here so far. ``get_or_add_assignment`` sets it."""
    affinity_capacity: int = 0
    """How many of the pods that must be together could go here. ``self_affinity`` sets it, and else it is 0."""

    def drop_full_nodes(self, group: PodGroup, host_rule: HostRule) -> None:
        """Pop ``nodes`` until the last can take a pod of the group, or none is left."""
        while self.nodes and not self.nodes[-1].count_fitting(group, host_rule, 1):
            self.nodes.pop()

    def overlaps(self, other: CandidateDomain) -> bool:
        """Return whether the domains agree in all topology keys that both have."""
        labels = dict(zip(self.topology_keys, self.values, strict=True))
        other_labels = zip(other.topology_keys, other.values, strict=True)
        return all(labels.get(key, value) == value for key, value in other_labels)


class GroupTurn(msgspec.Struct):
    """One group's turn to place its waiting pods at one level, with the rules that apply and the new nodes on offer."""

    placer: PodPlacer
    group_index: int
    level: int
    group: PodGroup
    topology_rules: TopologyRules
    """The spreads and (anti-)affinities across domains at this level. ``host_rule`` has those within a node."""
    host_rule: HostRule
    domain_finder: DomainFinder
    assignments: list[Assignment]
    """The assignments of all groups so far. This turn appends its own."""

    @classmethod
    def of(
        cls, placer: PodPlacer, group_index: int, level: int, finder: DomainFinder, assignments: list[Assignment]
    ) -> GroupTurn:
        """Return the turn of this group at this level."""
        group = placer.groups[group_index]
        rules = placer.topology_rules(group_index, level)
        return cls(placer, group_index, level, group, rules, group.host_rules[level], finder, assignments)

    @property
    def waiting_count(self) -> int:
        """How many of the group's pods are still waiting."""
        return len(self.placer.waiting[self.group_index])

    def allows_new_node(self) -> bool:
        """Return whether the group's host rule allows one of its pods on a new node."""
        selectors = self.host_rule.affinity_selectors
        if selectors and not self._selectors_met_on_new_nodes().issuperset(selectors):
            return False
        # An empty node could never meet the affinity, so it is checked only against the rest of the rule.
        return bool(EMPTY_HOST.count_fitting(without_affinity(self.host_rule, selectors), 1))

    def _selectors_met_on_new_nodes(self) -> set[int]:
        """Return the selectors that are waived, or that match a pod which is to get a new node."""
        met_selectors = set(self.topology_rules.waived_selectors())
        for assignment in self.assignments:
            met_selectors.update(assignment.host_rule.matching_selectors)
        return met_selectors

    def get_or_add_assignment(self, domain: CandidateDomain) -> Assignment:
        """Return the group's assignment for the domain. On first use, create it and append it to ``assignments``."""
        if domain.assignment is None:
            offerings = domain.offerings
            assert offerings is not None
            counters = self._counters_of_new_node(domain.values, offerings)
            domain.assignment = Assignment(
                self.group_index, self.level, offerings, domain.values, self.host_rule, counters
            )
            self.assignments.append(domain.assignment)
        return domain.assignment

    def _counters_of_new_node(self, values: NodeDomains, offerings: DomainOfferings) -> tuple[TableEntry, ...]:
        """Return the per-domain pod counts of spreads and affinities that a pod on a new node here would add to.

        A spread counts only the nodes that pass its filter on labels and taints. A new node is judged by its offerings.
        """
        new_nodes = FutureNodes(self.domain_finder.offering_indexes)
        return self.topology_rules.entries(values, lambda spread: new_nodes.includes_new_node(offerings, spread.filter))


def reachable_domains(placer: PodPlacer, group_index: int, level: int, finder: DomainFinder) -> list[NodeDomains]:
    """Return the domains in which a pod of the group could get a node, if it had no topology rules."""
    return [domain.values for domain in candidate_domains(GroupTurn.of(placer, group_index, level, finder, []))]


def candidate_domains(turn: GroupTurn) -> list[CandidateDomain]:
    """Return the domains in which a pod of the group could get an existing or a new node."""
    topology_keys = turn.topology_rules.keys
    candidates: dict[NodeDomains, CandidateDomain] = {}
    pod_constraints = turn.group.rules  # of which only the node affinity and the tolerations matter here
    for values, nodes in turn.placer.suitable_nodes(pod_constraints, turn.level, topology_keys).items():
        nodes_with_capacity = _first_nodes_with_capacity(turn, nodes)
        if nodes_with_capacity:
            # Nodes come in order of preference, initialized ones first. Reversed, the best is on top of the stack.
            candidates[values] = CandidateDomain(topology_keys, values, nodes_with_capacity[::-1])
    if not turn.allows_new_node():
        return list(candidates.values())

    # An attempt has failed if the group was assigned there before, and bin packing found no node for its pods.
    failed = turn.placer.failed_attempts
    # The highest NodePool weight comes first, so each domain gets the offerings of the highest one that has any there.
    for offerings_by_domain in turn.domain_finder.launchable_for(turn.group, turn.level, topology_keys):
        for values, offerings in offerings_by_domain.items():
            if failed and LaunchAttempt(turn.group_index, turn.level, offerings.weight_rank, values) in failed:
                continue
            domain = candidates.setdefault(values, CandidateDomain(topology_keys, values, []))
            if domain.offerings is None:
                domain.offerings = offerings
    return list(candidates.values())


def _first_nodes_with_capacity(turn: GroupTurn, nodes: NodeList) -> list[ExistingNode]:
    """Return the nodes that have the resources for a pod of the group.

    A domain's nodes are filled in this order, so the list can end when it has a usable node for each waiting pod.
    Nodes that the host rule excludes do not count as usable. ``drop_full_nodes`` skips them later.
    """
    group = turn.group
    host_rule = turn.host_rule
    nodes_with_capacity = nodes.nodes_with_capacity(group.requests)
    nodes_needed = turn.waiting_count
    if host_rule is NO_HOST_RULE:
        return list(islice(nodes_with_capacity, nodes_needed))  # a fast path: every node is usable
    has_pod_affinity = host_rule.affinity_selectors or group.levels[turn.level].affinity  # by node, or by any key
    if has_pod_affinity:
        return list(nodes_with_capacity)  # pods that must be together compare all nodes

    first_nodes = []
    for node in nodes_with_capacity:
        first_nodes.append(node)
        nodes_needed -= node.count_fitting(group, host_rule, 1)  # 0 if the host rule excludes the node
        if nodes_needed <= 0:
            break
    return first_nodes
