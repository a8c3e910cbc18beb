"""Fills one trial node for ``greedy_heuristic``, so that its resources are used evenly.

Filling repeatedly finds the resource that lags behind, and adds the largest pod that mainly needs that resource. For
example, a node whose CPU is 60% used and whose memory is 20% used gets a memory-heavy pod next. A resource's *progress*
runs from 0 to 1 as its use on the node reaches a target.

A *demand* is a set of identical pods, referred to by its index in ``PackingProblem.demands``. A *unit* is one of its
pods, or several that must share a node. A *dimension* is the index of a resource. A *host rule* restricts the pods that
share a node; its ``affinity_selectors`` are selectors that some pod there must match.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from operator import le, mul
from typing import Final

import msgspec

from agent.core.provisioning.bin_packing.node_being_filled import NodeBeingFilled
from agent.core.provisioning.bin_packing.offering_index import ResourceVector
from agent.core.provisioning.bin_packing.problem import PackingProblem
from agent.core.provisioning.bin_packing.trial_types import NodeType

# These constants trade the price of the result against speed. No value makes a result invalid.
_BLOCK_SIZE: Final = 24
"""The number of demands in a block of a ``_DemandQueue``."""
_MAX_LEAD: Final = 0.1
"""How far one resource's use may get ahead of the others in one step, as a fraction of its unused part."""


class _DemandQueue(msgspec.Struct):
    """The demands that mainly need one resource, sorted for finding the largest that fits on a node."""

    demand_indexes: list[int]
    """Sorted by their request for the resource, largest first."""
    negated_requests: list[int]
    """Those requests, negated so that they ascend, as ``bisect`` requires."""
    block_minimums: list[ResourceVector]
    """For each block of demands, the smallest request in each dimension. If that does not fit, none of them does."""

    @classmethod
    def build(cls, problem: PackingProblem, demand_indexes: Iterable[int], dimension: int) -> _DemandQueue:
        demands = problem.demands
        largest_first = sorted(demand_indexes, key=lambda index: -demands[index].requests[dimension])
        requests = [demands[index].requests for index in largest_first]
        block_minimums = []
        for start in range(0, len(requests), _BLOCK_SIZE):
            requests_by_dimension = zip(*requests[start : start + _BLOCK_SIZE], strict=True)
            block_minimums.append(tuple(map(min, requests_by_dimension)))
        return cls(largest_first, [-amounts[dimension] for amounts in requests], block_minimums)


def build_queues(
    problem: PackingProblem, demand_indexes: Iterable[int], weights: Sequence[float]
) -> list[_DemandQueue]:
    """Put each demand in the queue of the resource that it needs most. ``weights`` make the resources comparable."""
    demands_by_dimension: list[list[int]] = [[] for _ in weights]
    for index in demand_indexes:
        shares = scaled(problem.demands[index].requests, weights)
        demands_by_dimension[shares.index(max(shares))].append(index)
    return [_DemandQueue.build(problem, indexes, dimension) for dimension, indexes in enumerate(demands_by_dimension)]


class NodeFiller(msgspec.Struct, frozen=True):
    """Fills trial nodes. It changes none of its fields, so every trial can choose from the same pods."""

    problem: PackingProblem
    remaining_units: Sequence[int]
    """For each demand, the units that have no node yet. The caller lowers them when it keeps a node."""
    queues: list[_DemandQueue]
    """One for each dimension."""
    one_per_node_demands: list[int]
    """Demands of which only a few pods may share a node, as with anti-affinity, so that each node should take one."""

    def fill(self, node_type: NodeType, first_demand: int, target_shares: Sequence[float]) -> NodeBeingFilled | None:
        """Return a filled node, or None if it cannot take a unit of ``first_demand``.

        ``target_shares`` holds the target of each resource, as a fraction of the node's capacity.
        """
        node = NodeBeingFilled(self.problem, node_type.offering_bit, node_type.capacity)
        if not self._add_with_affinity(node, first_demand, frozenset()):
            return None
        self._add_one_per_node_unit(node)
        targets = scaled(node_type.capacity, target_shares)
        self._fill_evenly(node, progress_per_amount=[1.0 / target if target else 0.0 for target in targets])
        return node

    def _fill_evenly(self, node: NodeBeingFilled, progress_per_amount: Sequence[float]) -> None:
        """Add pods until no queue has one that fits.

        The node only gets fuller, so a demand that was too large stays so, and the position in a queue never goes back.
        The loop ends because each pass adds a unit, advances a position, or closes a dimension.
        """
        queue_positions = [0] * len(self.queues)
        open_dimensions = [dimension for dimension, queue in enumerate(self.queues) if queue.demand_indexes]
        while open_dimensions:
            progress = scaled(node.used, progress_per_amount)
            lagging = min(open_dimensions, key=progress.__getitem__)  # the dimension with the least progress
            position = self._next_fitting_position(node, lagging, queue_positions[lagging])
            if position is None:
                open_dimensions.remove(lagging)
                continue
            demand_index = self.queues[lagging].demand_indexes[position]

            runner_up = min([progress[other] for other in open_dimensions if other != lagging], default=1.0)
            gain_per_unit = self.problem.demands[demand_index].requests[lagging] * progress_per_amount[lagging]
            wanted_units = _units_to_overtake(progress[lagging], runner_up, gain_per_unit)
            added_units = node.add(demand_index, min(wanted_units, self._available_units(node, demand_index)))

            # A demand that was accepted is tried again. One that was rejected, as for its labels, is skipped.
            queue_positions[lagging] = position if added_units else position + 1

    def _available_units(self, node: NodeBeingFilled, demand_index: int) -> int:
        return self.remaining_units[demand_index] - node.units_by_demand.get(demand_index, 0)

    def _add_one_per_node_unit(self, node: NodeBeingFilled) -> None:
        """Add one unit of ``one_per_node_demands`` to the node before other pods fill it, if one fits.

        Each such unit that is left behind needs a further node later.
        """
        for index in self.one_per_node_demands:
            if self._available_units(node, index) > 0 and all(map(le, self.problem.demands[index].requests, node.free)):
                node.add(index, 1)  # if a constraint rejects it, the node goes without one
                return

    def _add_with_affinity(self, node: NodeBeingFilled, demand_index: int, in_progress: frozenset[int]) -> bool:
        """Add one unit of the demand, after the pods that its affinity requires. Return whether that succeeded.

        ``in_progress`` holds the demands that outer calls are adding. It prevents endless recursion on mutual affinity.
        """
        for selector in self.problem.demands[demand_index].host_rule.affinity_selectors:
            if node.host_state.counts.get(selector):
                continue
            if not self._add_unit_matching(node, selector, in_progress | {demand_index}):
                return False
        return node.add(demand_index, 1) > 0

    def _add_unit_matching(self, node: NodeBeingFilled, selector: int, in_progress: frozenset[int]) -> bool:
        """Add one unit of any demand that matches the selector. Return whether that succeeded.

        A failed try is not undone: the pods that were added for its affinity stay, as they are valid without it.
        """
        for index, demand in enumerate(self.problem.demands):
            if selector not in demand.host_rule.matching_selectors or index in in_progress:
                continue
            if self._available_units(node, index) > 0 and self._add_with_affinity(node, index, in_progress):
                return True
        return False

    def _next_fitting_position(self, node: NodeBeingFilled, dimension: int, start: int) -> int | None:
        """Return the first position from ``start`` in the dimension's queue whose demand may fit the node, or None."""
        queue = self.queues[dimension]
        # Skip the demands that are too large in this dimension, and then whole blocks that are too large in another.
        start = bisect_left(queue.negated_requests, -node.free[dimension], start)
        while start < len(queue.demand_indexes):
            block = start // _BLOCK_SIZE
            block_end = (block + 1) * _BLOCK_SIZE
            if all(map(le, queue.block_minimums[block], node.free)):
                offset = self._first_fitting_offset(node, queue.demand_indexes[start:block_end])
                if offset is not None:
                    return start + offset
            start = block_end
        return None

    def _first_fitting_offset(self, node: NodeBeingFilled, demand_indexes: list[int]) -> int | None:
        """Return where in the list the first demand is that may fit. As the hottest loop, it calls no helper."""
        demands = self.problem.demands
        rule_numbers = self.problem.host_rule_numbers
        for offset, index in enumerate(demand_indexes):
            is_available = self.remaining_units[index] > node.units_by_demand.get(index, 0)
            # ``node.add`` records each host rule that it rejects, which spares trying the other demands with that rule.
            if not is_available or rule_numbers[index] in node.rejected_host_rules:
                continue
            if all(map(le, demands[index].requests, node.free)):
                return offset
        return None


def scaled(amounts: ResourceVector, factors: Sequence[float]) -> list[float]:
    return list(map(mul, amounts, factors))


def _units_to_overtake(progress: float, runner_up: float, gain_per_unit: float) -> int:
    """Return how many units take a lagging resource a little past the ``runner_up``, the next lowest progress.

    At a progress of 0.2 against 0.6, the gap is 0.4 + 0.1 * 0.8 = 0.48. If a unit adds 0.1, five are needed.
    """
    gap = runner_up - progress + _MAX_LEAD * max(0.0, 1.0 - progress)
    return 1 + max(0, int(gap / (gain_per_unit or 1.0)))
