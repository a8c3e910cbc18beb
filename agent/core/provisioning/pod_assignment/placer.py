"""Records where each pod of a scheduling run is: waiting, on an existing node, or assigned to get a new node.

* A *group* is a set of identical pods. ``group_index`` is its index in ``PodPlacer.groups``.
* A *level* says which of a group's preferences apply: level 0 has all of them, and the last level has none.
* A *domain* has one label value for each topology key that matters to a group, such as ``("us-east-1a",)``.
* A topology *counter* is the number of pods in one domain that a spread or (anti-)affinity rule selects.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from agent.core.provisioning.topology_domains.finder import DomainOfferings
from agent.core.scheduling.equivalent_pods import PodGroup, PodRules
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.hostname_constraints import EMPTY_HOST, HostRule, HostState
from agent.core.scheduling.node_list import NodeList
from agent.core.scheduling.topology.rules import NodeDomains, TopologyRules
from agent.core.scheduling.topology.tables import TableEntry, Topology, add_to_counts
from agent.model.names import PodKey
from agent.model.resources import Resources

_NO_FREE_CAPACITY: Final = Resources(-1, -1, -1, -1)
"""Negative, so that not even a request of zero fits."""


class Assignment(msgspec.Struct):
    """Pods of one group that are to get new nodes in one domain."""

    group_index: int
    level: int
    domain_offerings: DomainOfferings
    domain_values: NodeDomains
    host_rule: HostRule
    counters: tuple[TableEntry, ...]
    """The topology counters that include these pods."""
    pods_per_unit: int = 1
    """How many of these pods must share a node. It is more than 1 only for pods with an affinity to each other."""
    keys: list[PodKey] = []
    """The pods. Each is included in ``counters``, so remove pods only through ``PodPlacer.unassign``."""


class NodeChange(NamedTuple):
    """Pods of one group that were put on a node or taken off it, with the node's state before that, for undoing it."""

    node: ExistingNode
    group_index: int
    keys: Sequence[PodKey]
    added_count: int
    """Negative if the pods were taken off."""
    counters: tuple[TableEntry, ...]
    previous_free: Resources
    previous_host: HostState


class DrainOutcome(NamedTuple):
    """The outcome of ``PodPlacer.try_drain``."""

    succeeded: bool
    moves: list[NodeChange]
    """The pods that found another node. If the drain failed, these moves have been undone."""


class LaunchAttempt(NamedTuple):
    """An attempt to get new nodes for a group in one domain, from the NodePools of one weight."""

    group_index: int
    level: int
    weight_rank: int
    domain_values: NodeDomains


class PodPlacer(msgspec.Struct):
    """Moves pods between ``waiting``, ``placed`` and the assignments, and keeps the topology counters up to date.

    Each pod is in one of the three, and ``placement_order`` has those that are not waiting. No method checks whether a
    pod may go where the caller puts it.
    """

    groups: Sequence[PodGroup]
    topology: Topology
    nodes: Sequence[ExistingNode]
    """The nodes that may take pods, including those that are still launching. The list never changes."""
    waiting: dict[int, list[PodKey]]
    """By group index, the pods that are not assigned yet, sorted by name."""
    placed: dict[PodKey, ExistingNode] = {}
    """The pods that were placed on existing nodes."""
    placement_order: dict[PodKey, None] = {}
    """An ordered set of all assigned pods, whether on existing or new nodes, in the order of their assignment."""
    failed_attempts: set[LaunchAttempt] = set()
    new_node_tally: defaultdict[NodeDomains, int] = msgspec.field(default_factory=lambda: defaultdict(int))
    """How many pods were ever assigned to new nodes in each domain, even if unassigned since. It only breaks ties."""
    _drain_moves: list[NodeChange] | None = None
    """The undo log of ``try_drain``, to which ``_put_on_node`` appends. None outside of that call."""
    _rules_cache: dict[tuple[PodRules, int], TopologyRules] = {}
    _suitable_nodes_cache: dict[tuple[object, ...], dict[NodeDomains, NodeList]] = {}

    def topology_rules(self, group_index: int, level: int) -> TopologyRules:
        """Return the topology rules for the group's pods at this preference level."""
        pod_rules = self.groups[group_index].rules
        cache_key = (pod_rules, level)
        if cache_key not in self._rules_cache:
            self._rules_cache[cache_key] = TopologyRules.of(pod_rules, level, self.topology)
        return self._rules_cache[cache_key]

    def last_level(self, group_index: int) -> int:
        """Return the level at which only the group's required constraints apply."""
        return len(self.groups[group_index].levels) - 1

    def suitable_nodes(
        self, rules: PodRules, level: int, topology_keys: tuple[str, ...]
    ) -> dict[NodeDomains, NodeList]:
        """Return the existing nodes whose labels and taints suit these pods, grouped by domain.

        A launching node is left out if its value for one of the topology keys is not known yet.
        """
        constraints = rules.levels[level]
        cache_key = (ExistingNode.acceptance_key(rules, constraints), topology_keys)
        if cache_key not in self._suitable_nodes_cache:
            nodes_by_domain: defaultdict[NodeDomains, list[ExistingNode]] = defaultdict(list)
            for node in self.nodes:
                if node.accepts(rules, constraints) and all(map(node.is_domain_settled, topology_keys)):
                    nodes_by_domain[tuple(map(node.domain, topology_keys))].append(node)
            self._suitable_nodes_cache[cache_key] = {
                values: NodeList(nodes) for values, nodes in nodes_by_domain.items()
            }
        return self._suitable_nodes_cache[cache_key]

    # Existing nodes

    def place_next(self, group_index: int, level: int, node: ExistingNode, pod_count: int) -> None:
        """Place the group's first waiting pods on the node."""
        self._put_on_node(group_index, level, node, self._take_waiting(group_index, pod_count))

    def place_pod(self, group_index: int, node: ExistingNode, key: PodKey) -> None:
        """Place one particular waiting pod, whatever its preferences. So the last level gives its host rule."""
        self.waiting[group_index].remove(key)
        self.placement_order[key] = None
        self._put_on_node(group_index, self.last_level(group_index), node, [key])

    def record_known_placements(self, node_by_pod: Mapping[PodKey, ExistingNode]) -> None:
        """Like ``place_pod``, for many waiting pods that already run or are planned on these nodes."""
        self.placement_order.update(dict.fromkeys(node_by_pod))
        for group_index, keys in self.waiting.items():
            keys_by_node: defaultdict[str, list[PodKey]] = defaultdict(list)
            for key in keys:
                if key in node_by_pod:
                    keys_by_node[node_by_pod[key].name].append(key)
            for node_keys in keys_by_node.values():
                node = node_by_pod[node_keys[0]]
                self._put_on_node(group_index, self.last_level(group_index), node, node_keys)
            if keys_by_node:
                self.waiting[group_index] = [key for key in keys if key not in node_by_pod]

    def _put_on_node(self, group_index: int, level: int, node: ExistingNode, keys: Sequence[PodKey]) -> None:
        group = self.groups[group_index]
        counters = self._counters(group_index, level, node)
        if self._drain_moves is not None:
            move = NodeChange(node, group_index, keys, len(keys), counters, node.free, node.host_state)
            self._drain_moves.append(move)
        node.add_pods(group, group.host_rules[level], len(keys))
        add_to_counts(counters, len(keys))
        self.placed.update(dict.fromkeys(keys, node))

    def _counters(self, group_index: int, level: int, node: ExistingNode) -> tuple[TableEntry, ...]:
        rules = self.topology_rules(group_index, level)
        return rules.entries(tuple(map(node.domain, rules.keys)), lambda spread: spread.includes_node(node))

    # Draining

    def try_drain(
        self, node: ExistingNode, pods_by_group: Mapping[int, Sequence[PodKey]], place_waiting: Callable[[int], None]
    ) -> DrainOutcome:
        """Move all of the node's pods to other existing nodes, or none. After a success, the node takes no more pods.

        No pod may be waiting before, and none is afterward. ``place_waiting`` is called with each group's index, and
        must use ``place_next``. Only during that call is a waiting pod also in ``placed`` and ``placement_order``.
        """
        # The pods leave first, so that their own affinities and spread constraints do not count them on this node.
        removals = self._empty_node(node, pods_by_group)
        moves: list[NodeChange] = []
        self._drain_moves = moves
        succeeded = all(self._place_again(index, keys, place_waiting) for index, keys in pods_by_group.items())
        self._drain_moves = None
        if not succeeded:
            self._undo([*removals, *moves])
        return DrainOutcome(succeeded, moves)

    def _place_again(self, group_index: int, keys: Sequence[PodKey], place_waiting: Callable[[int], None]) -> bool:
        """Offer these pods to ``place_waiting``, and return whether it placed them all. None is left waiting."""
        self.waiting[group_index] = list(keys)
        place_waiting(group_index)
        unplaced_keys, self.waiting[group_index] = self.waiting[group_index], []
        return not unplaced_keys

    def _empty_node(self, node: ExistingNode, pods_by_group: Mapping[int, Sequence[PodKey]]) -> list[NodeChange]:
        """Take these placed pods off the node, and let it take no others."""
        changes = []
        for group_index, keys in pods_by_group.items():
            # Any level would do, because preferences do not affect where a pod is counted.
            counters = self._counters(group_index, self.last_level(group_index), node)
            changes.append(NodeChange(node, group_index, keys, -len(keys), counters, node.free, node.host_state))
            add_to_counts(counters, -len(keys))
        node.free = _NO_FREE_CAPACITY
        node.host_state = EMPTY_HOST
        return changes

    def _undo(self, changes: Sequence[NodeChange]) -> None:
        """Restore the counters, the nodes and ``placed``. ``changes`` is in the order in which they were made."""
        for change in reversed(changes):
            add_to_counts(change.counters, -change.added_count)
            change.node.free = change.previous_free
            change.node.host_state = change.previous_host
            if change.added_count < 0:
                self.placed.update(dict.fromkeys(change.keys, change.node))
        # The lists of ``suitable_nodes`` skip the nodes that they know to be full.
        changed_nodes = {change.node.name: change.node for change in changes}
        for node_list_by_domain in self._suitable_nodes_cache.values():
            for node_list in node_list_by_domain.values():
                node_list.record_freed_capacity(changed_nodes.values())

    # New nodes

    def assign_next(self, assignment: Assignment, pod_count: int) -> None:
        """Move the group's first waiting pods into the assignment, and count them in its domain."""
        assignment.keys += self._take_waiting(assignment.group_index, pod_count)
        add_to_counts(assignment.counters, pod_count)
        self.new_node_tally[assignment.domain_values] += pod_count

    def unassign(self, assignment: Assignment, keys: Collection[PodKey]) -> None:
        """Move these pods from the assignment back to ``waiting``, because no node was planned for them."""
        removed = frozenset(keys)
        assignment.keys = [key for key in assignment.keys if key not in removed]
        self.waiting[assignment.group_index] = sorted([*self.waiting[assignment.group_index], *keys])
        for key in keys:
            del self.placement_order[key]
        add_to_counts(assignment.counters, -len(keys))

    def record_failed_attempt(self, assignment: Assignment) -> None:
        """Keep the group from getting this assignment again, because packing found no node for its pods."""
        weight_rank = assignment.domain_offerings.weight_rank
        self.failed_attempts.add(
            LaunchAttempt(assignment.group_index, assignment.level, weight_rank, assignment.domain_values)
        )

    def forget_failed_attempts(self) -> None:
        """Allow all assignments again. With more offerings, what has failed so far may succeed."""
        self.failed_attempts.clear()

    def _take_waiting(self, group_index: int, pod_count: int) -> list[PodKey]:
        """Move the group's first pods from ``waiting`` to ``placement_order``, and return them."""
        keys = self.waiting[group_index][:pod_count]
        del self.waiting[group_index][:pod_count]
        self.placement_order.update(dict.fromkeys(keys))
        return keys
