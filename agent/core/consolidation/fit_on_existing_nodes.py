"""Finds out quickly which nodes could be drained onto the other existing nodes.

A full scheduling run for each node would be too slow. So one simulation is kept for all of them, and the nodes are
drained in it one after the other. Each successful drain uses up capacity that later drains cannot have. A drain in
which some pod does not fit is rolled back.

Pods are handled in *groups* of identical pods. A ``group_index`` is an index into ``PodPlacer.groups``.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from agent.core.provisioning.pod_assignment.domain_choice import place_group
from agent.core.provisioning.pod_assignment.placer import PodPlacer
from agent.core.provisioning.topology_domains.finder import DomainFinder
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.hostname_constraints import EMPTY_HOST, HostState
from agent.core.scheduling.topology.tables import TableEntry, add_to_counts
from agent.model.names import PodKey
from agent.model.resources import Resources

_NO_FREE_CAPACITY: Final = Resources(-1, -1, -1, -1)
"""The free capacity of a drained node. It is negative, so that no pod fits."""
_NO_NEW_NODES: Final = DomainFinder((), [])
"""An empty set of topology domains to launch nodes in, which restricts pods to the existing nodes."""
_PodsByGroup = dict[int, list[PodKey]]
"""Pods by ``group_index``."""


class _UndoRecord(msgspec.Struct):
    """Some pods of one group that were put on a node, and the node's state before that."""

    node: ExistingNode
    previous_free: Resources
    previous_host: HostState
    topology_entries: tuple[TableEntry, ...]
    """The topology counters in which the pods were counted."""
    group_index: int
    pod_keys: Sequence[PodKey]


class PodMoveSimulator(PodPlacer):
    """A simulation of which pods are on which node. Call ``start_from`` once, and then ``try_drain`` for each node.

    ``place_group`` chooses the nodes, takes pods out of ``waiting``, and calls ``_put_on_node``. That
    changes the node's ``free`` and ``host_state``, the topology counters, and ``placed``.
    """

    pods_by_node: defaultdict[str, _PodsByGroup] = msgspec.field(default_factory=lambda: defaultdict(dict))
    """The movable pods by node name. A pod that an earlier drain has put on a node moves again with that node."""
    _undo_log: list[_UndoRecord] = []  # msgspec gives each instance its own list
    """The placements that the current call of ``try_drain`` has made."""
    _has_started: bool = False

    def start_from(self, current_nodes: Mapping[PodKey, ExistingNode]) -> None:
        """Record every pod as placed on its current node. ``current_nodes`` must not have nodes that are not ready."""
        assert not self._has_started, "drains are not undone, so a simulation cannot be started again"
        self._has_started = True
        self.place_unchecked(current_nodes)
        self.waiting = {group_index: [] for group_index in self.waiting}

    def try_drain(self, node: ExistingNode) -> bool:
        """Try to move all pods of the node to other nodes, and return whether that succeeded.

        On success, the node takes no more pods. If any pod does not fit, all moves of this call are undone.
        """
        pods_by_group = self.pods_by_node.pop(node.name, {})
        previous_free = node.free
        previous_host = node.host_state

        # Take the pods off the node first, so that their own affinities and spread constraints do not count them there.
        removed = [(self._topology_entries(group_index, node), keys) for group_index, keys in pods_by_group.items()]
        for entries, keys in removed:
            add_to_counts(entries, -len(keys))
        node.free = _NO_FREE_CAPACITY
        node.host_state = EMPTY_HOST

        self._undo_log = []
        if all(self._move_group(group_index, keys) for group_index, keys in pods_by_group.items()):
            return True

        # Roll back. Whatever ``_put_on_node`` or the lines above change has to be restored here.
        self._undo_placements()
        for entries, keys in removed:
            add_to_counts(entries, len(keys))
            self.placed.update(dict.fromkeys(keys, node))
        node.free = previous_free
        node.host_state = previous_host
        self.pods_by_node[node.name] = pods_by_group
        self._announce_freed_capacity(node)
        return False

    def _move_group(self, group_index: int, keys: Sequence[PodKey]) -> bool:
        """Place these pods of one group on other nodes, and return whether all of them fit."""
        self.waiting[group_index] = list(keys)
        # Level 0 has all of the pods' scheduling preferences, and each further level has fewer.
        for level in range(len(self.groups[group_index].levels)):
            if self.waiting[group_index]:
                place_group(self, group_index, level, _NO_NEW_NODES, [])
        unplaced = self.waiting[group_index]
        self.waiting[group_index] = []
        return not unplaced

    def _put_on_node(self, group_index: int, level: int, node: ExistingNode, keys: Sequence[PodKey]) -> None:
        """Extend the base class's method, through which all placements go, to record how to undo each."""
        entries = self._topology_entries(group_index, node)
        self._undo_log.append(_UndoRecord(node, node.free, node.host_state, entries, group_index, keys))
        self.pods_by_node[node.name].setdefault(group_index, []).extend(keys)
        super()._put_on_node(group_index, level, node, keys)

    def _undo_placements(self) -> None:
        """Take the pods in the undo log off their target nodes again."""
        for record in reversed(self._undo_log):
            add_to_counts(record.topology_entries, -len(record.pod_keys))
            record.node.free = record.previous_free
            record.node.host_state = record.previous_host
            pods_by_group = self.pods_by_node[record.node.name]
            group_pods = pods_by_group[record.group_index]
            pods_by_group[record.group_index] = [key for key in group_pods if key not in record.pod_keys]

    def _announce_freed_capacity(self, source_node: ExistingNode) -> None:
        """Tell the cached node lists which nodes got capacity back in a rollback. They would skip them otherwise."""
        freed_nodes = {record.node.name: record.node for record in self._undo_log}
        freed_nodes[source_node.name] = source_node
        self.record_freed_capacity(freed_nodes.values())

    def _topology_entries(self, group_index: int, node: ExistingNode) -> tuple[TableEntry, ...]:
        """Return the topology counters in which a pod of this group on this node is counted."""
        last_level = len(self.groups[group_index].levels) - 1  # the level without preferences
        rules = self.topology_rules(group_index, last_level)
        topology_values = tuple(map(node.domain, rules.keys))
        return rules.entries(topology_values, lambda spread: spread.includes_node(node))
