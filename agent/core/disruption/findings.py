"""Collects what one cycle finds out besides its disruptions: what blocks other nodes, and when to decide again.

Any step of ``disrupt.plan_disruption`` may add findings. The warnings and taints follow from them, and they are
reported with the plan. Later methods read ``blocked`` too: ``terminate_first`` takes its nodes from it, and
consolidation moves no pods to a node that only waits for its turn (``consolidation_targets``).
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime

import msgspec
from msgspec.structs import replace

from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.model.names import ClaimName, PodKey
from agent.model.reasons import BlockedNode, ReasonCode


class ConsolidationFindings(msgspec.Struct):
    """What consolidation has found out in this cycle, apart from its disruptions. Empty if it has not run."""

    consolidatable: tuple[ClaimName, ...] = ()
    """The nodes that the consolidation search may consider."""
    excluded_targets: frozenset[str] = frozenset()
    """The names of the nodes and NodeClaims that consolidation must not move pods to."""
    unconsolidatable: tuple[BlockedNode, ...] = ()
    """The nodes whose consolidation is not worthwhile, each with the explanation."""
    finishing: tuple[ClaimName, ...] = ()
    """The nodes that consolidation would remove once their Jobs and other run-once pods have finished."""


class Findings:
    """The findings of this cycle so far."""

    def __init__(self) -> None:
        self._blocked: list[BlockedNode] = []
        self.unschedulable_pods: set[PodKey] = set()
        """The pods that fit nowhere in some simulation that may launch nodes. Consolidation's do not count."""
        self.recheck_times: list[datetime] = []
        """The times at which the decision may change just because time has passed."""
        self.consolidation = ConsolidationFindings()

    @property
    def blocked(self) -> Sequence[BlockedNode]:
        """The nodes that would be disrupted, each with what prevents it. A node can have an entry for each reason."""
        return self._blocked

    def record_blocker(self, node_name: str, blocker: DisruptionBlocker, reason: ReasonCode) -> None:
        """Record what blocks the node's disruption for this reason, and request a cycle for when that ends."""
        self._blocked.append(blocker.as_blocked_node(node_name, reason))
        if blocker.until is not None:
            self.recheck_times.append(blocker.until)

    def reword_blocker(self, node_name: str, reason: ReasonCode, message: str) -> None:
        """Replace the message that says what blocks the node's disruption for this reason."""
        for index, entry in enumerate(self._blocked):
            if entry.node == node_name and entry.reason == reason:
                self._blocked[index] = replace(entry, message=message)

    def replace_blockers(self, entry_by_node: Mapping[str, BlockedNode], reasons: Collection[ReasonCode]) -> None:
        """Give each of these nodes one new entry, and drop its entries for the ``reasons`` and in ``unconsolidatable``.

        The new entries go first, because reports take a blocker's first entry as its earliest deadline.
        """
        unchanged = [entry for entry in self._blocked if entry.node not in entry_by_node or entry.reason not in reasons]
        self._blocked = [*entry_by_node.values(), *unchanged]
        unconsolidatable = (entry for entry in self.consolidation.unconsolidatable if entry.node not in entry_by_node)
        self.consolidation = replace(self.consolidation, unconsolidatable=tuple(unconsolidatable))

    def drop_blockers_of(self, node_names: Collection[str]) -> None:
        """Remove these nodes from ``blocked``."""
        self._blocked = [entry for entry in self._blocked if entry.node not in node_names]

    def sort_blockers_soonest_first(self) -> None:
        """Group ``blocked`` by node and blocking object, and sort each group by ``until``, with None last."""
        groups: defaultdict[tuple[str, str], list[BlockedNode]] = defaultdict(list)
        for entry in self._blocked:
            groups[entry.node, entry.blocker].append(entry)
        ordered: list[BlockedNode] = []
        for group in groups.values():
            ordered += sorted(group, key=lambda entry: (entry.until is None, entry.until))
        self._blocked = ordered
