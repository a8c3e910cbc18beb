"""Simulates emptying nodes onto the others, one after the other. Either all pods of a node move, or none."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from agent.core.provisioning.node_or_zone_choice import PodPlacement
from agent.core.provisioning.topology_domains import Domains
from agent.core.scheduling.existing_nodes import ExistingNode
from agent.core.scheduling.hostname_constraints import EMPTY, HostState
from agent.core.scheduling.topology import Entry, add_to_counts
from agent.model.names import PodKey
from agent.model.resources import Resources

CLOSED: Final = Resources(-1, -1, -1, -1)
"""The room of a node that takes no pods."""
NOWHERE: Final = Domains((), [])
_Pods = dict[int, list[PodKey]]
"""Pods by the number of their group."""


class _Step(msgspec.Struct):
    """A move of pods to a node, with the node's previous state so that the move can be undone."""

    node: ExistingNode
    free: Resources
    host: HostState
    entries: tuple[Entry, ...]
    number: int
    keys: Sequence[PodKey]


class Moves(PodPlacement):
    """Tracks which pods are on which node, and tries moving them to other nodes."""

    on: defaultdict[str, _Pods] = msgspec.field(default_factory=lambda: defaultdict(dict))
    """The pods of each node, by node name."""
    _steps: list[_Step] = []

    def begin(self, homes: Mapping[PodKey, ExistingNode]) -> None:
        """Record every pod as placed on its current node, as given by ``homes``.

        ``homes`` must not contain nodes that are not ready.
        """
        self.keep(homes)
        self.waiting = {number: [] for number in self.waiting}

    def empty(self, node: ExistingNode) -> bool:
        """Try to move all pods of the node to other nodes, and return whether that succeeded.

        On success the node takes no more pods. If any pod does not fit, all moves of this call are undone.
        """
        pods = self.on.pop(node.name, {})
        free = node.free
        host = node.host
        left = [(self._entries(number, node), keys) for number, keys in pods.items()]
        for entries, keys in left:
            add_to_counts(entries, -len(keys))
        self._steps = []
        node.free = CLOSED
        node.host = EMPTY
        if all(self._move_group(number, keys) for number, keys in pods.items()):
            return True
        for step in reversed(self._steps):
            add_to_counts(step.entries, -len(step.keys))
            step.node.free = step.free
            step.node.host = step.host
            mine = self.on[step.node.name]
            mine[step.number] = [key for key in mine[step.number] if key not in step.keys]
        for entries, keys in left:
            add_to_counts(entries, len(keys))
            self.placed.update(dict.fromkeys(keys, node))
        node.free = free
        node.host = host
        self.on[node.name] = pods
        regained = {step.node.name: step.node for step in self._steps} | {node.name: node}
        for nodes in self._accepting.values():
            for own in nodes.values():
                own.regained(regained.values())
        return False

    def _move_group(self, number: int, keys: Sequence[PodKey]) -> bool:
        """Place these pods of group ``number`` on other nodes, and return whether all of them fit."""
        self.waiting[number] = [*keys]
        for level in range(len(self.groups[number].levels)):
            if self.waiting[number]:
                self._place(number, level, NOWHERE, [])
        left = self.waiting[number]
        self.waiting[number] = []
        return not left

    def _entries(self, number: int, node: ExistingNode) -> tuple[Entry, ...]:
        """Return the topology counters in which a pod of group ``number`` on this node is counted."""
        rules = self.rules(number, len(self.groups[number].levels) - 1)
        return rules.entries(tuple(map(node.value, rules.keys)), lambda spread: spread.counts(node))

    def _put(self, number: int, level: int, node: ExistingNode, keys: Sequence[PodKey]) -> None:
        self._steps.append(_Step(node, node.free, node.host, self._entries(number, node), number, keys))
        self.on[node.name].setdefault(number, []).extend(keys)
        super()._put(number, level, node, keys)
