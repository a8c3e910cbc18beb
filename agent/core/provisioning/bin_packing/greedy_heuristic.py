"""The main packing heuristic: fills one new node after another with the pods that give the most value for its price.

First fit ignores prices, and wastes a node's memory when its CPU runs out first, or the reverse. This heuristic works
as follows instead:

1. Pods that may use the same offerings form a *batch*. The batch with the fewest offerings is packed first, and the
   pods of later batches fill the gaps on its nodes; see ``batches``.
2. A linear program (LP) gives each resource a unit price, for the pods that remain; see ``linear_program``. The
   *value* of a pod or an instance type is its resources at those prices.
3. A trial node is filled for each of the few instance types with the lowest price per value. Filling repeatedly finds
   the node's least used resource, and adds the largest pod that mainly needs that resource. For example, a node whose
   CPU is 60% used and whose memory is 20% used gets a memory-heavy pod next.
4. The trial node with the lowest price per value of its pods is kept, several times if there are many such pods. Then
   the heuristic goes back to step 2.

Anti-affinity may force more nodes than the resources would. Then each node is sized for an equal share of the pods.

A *demand* is a set of identical pods, referred to by its index in ``PackingProblem.demands``. A *unit* is one of its
pods, or several that must share a node. A *mask* is a set of offerings, as the bits of an int. A *dimension* is the
index of a resource. A *host rule* restricts the pods that share a node: its ``caps`` and ``preferred_caps`` are
required and preferred limits on the number of pods that match a selector, and its ``affinity_selectors`` are
selectors that some pod there must match.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from math import inf
from operator import le, mul
from typing import Final

import msgspec

from agent.core.provisioning.bin_packing.batches import form_batches, reserved_for_later_batches
from agent.core.provisioning.bin_packing.linear_program import solve_lp, value_of
from agent.core.provisioning.bin_packing.node_being_filled import NodeBeingFilled
from agent.core.provisioning.bin_packing.offering_index import ResourceVector, sum_vectors
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.bin_packing.problem import NewNode, PackingProblem
from agent.core.provisioning.bin_packing.trial_types import (
    BestValueTypes,
    EqualShareTypes,
    NodeType,
    TrialTypes,
    WinningTypes,
    cheapest_holding,
)

# These constants trade the price of the result against speed. No value makes a result invalid.
_COPIES_DIVISOR: Final = 3
"""If the remaining pods could fill n copies of the best trial node, n divided by this number are kept at once."""
_RESORT_FRACTION: Final = 0.8
"""The demands are sorted again when the remaining requests have shrunk to this fraction since the last sort."""
_BLOCK_SIZE: Final = 24
"""The number of demands in a block of a ``_DemandQueue``."""
_MAX_LEAD: Final = 0.1
"""How far one resource's use may get ahead of the others in one step, as a fraction of its unused part."""


def pack_greedily(
    problem: PackingProblem, *, thorough: bool = False, min_node_price: int = 0, first_pod_choices: int = 1
) -> list[NewNode]:
    """Pack the pods onto new nodes, and return the nodes. Pods that fit no offering are left out.

    Args:
        problem: The pods and the offerings.
        thorough: Whether to try all instance types after each sort, and not only those that the LP favors. A pod's
            value is then its share of its own cheapest node (``PackingProblem.unit_cost``). This is slower.
        min_node_price: Cheaper types are avoided, unless all suitable types are cheaper. This leads to fewer nodes.
        first_pod_choices: How many different demands to try as the first pod of each node.
    """
    demands = problem.demands
    batches = form_batches(problem)
    remaining_units = [demand.count for demand in demands]
    nodes: list[NewNode] = []
    for position, batch in enumerate(batches):
        # Units that are reserved for later batches are hidden from this one.
        reserved = reserved_for_later_batches(problem, remaining_units, batches[position:])
        for index, units in reserved.items():
            remaining_units[index] -= units

        mask = demands[batch[0]].mask  # the same for all demands of a batch
        eligible = [index for index, demand in enumerate(demands) if demand.mask & mask and remaining_units[index]]
        packer = _BatchPacker(problem, remaining_units, eligible, frozenset(batch), thorough, first_pod_choices)
        nodes += packer.pack(mask, min_node_price)

        for index, units in reserved.items():
            remaining_units[index] += units
    return nodes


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


class _BatchPacker(msgspec.Struct):
    """Fills new nodes until the pods of one batch are placed.

    In its methods, ``total_requests`` is the sum of the requests of all eligible pods that are still unplaced, and
    ``all_types`` are the types that the batch may use, cheapest first.

    Every so often, a *sort* (``_sort_demands``) rebuilds the queues and replaces ``trial_types``.
    """

    problem: PackingProblem
    remaining_units: list[int]
    """For each demand, the units that have no node yet. The list is shared with the caller, and updated in place."""
    eligible_demands: list[int]
    """All demands that may use some of the batch's offerings, in the order in which they are tried as a first pod."""
    batch: frozenset[int]
    """The demands of this batch. Each node starts with one of them; the other eligible demands only fill gaps."""
    thorough: bool
    first_pod_choices: int

    # Set by ``_update_prices``.
    unit_prices: tuple[float, ...] = ()
    scale: tuple[float, ...] = ()
    """For each resource, 1 divided by the total capacity in the LP's solution. It makes CPUs and bytes comparable."""
    lp_type_indexes: tuple[int, ...] = ()
    """The types in the LP's last solution, from which the next LP starts.

    They are positions in ``all_types``, so that list must not change during ``pack``.
    """

    # Set by ``_sort_demands``.
    caps_force_nodes: bool = False
    """Whether a cap on the pods per node, such as an anti-affinity, forces more nodes than the resources would."""
    capped_gap_fillers: list[int] = []
    """If ``caps_force_nodes``, the demands of later batches that are under that cap."""
    queues: list[_DemandQueue] = []
    """One for each dimension."""
    trial_types: TrialTypes = msgspec.field(default_factory=BestValueTypes)

    def pack(self, mask: OfferingMask, min_node_price: int) -> Iterator[NewNode]:
        """Yield new nodes from the offerings in ``mask``, and subtract their pods from ``remaining_units``."""
        total_requests = sum_vectors(self._remaining_requests(index) for index in self.eligible_demands)
        all_types = self._node_types(mask, total_requests, min_node_price)

        # ``size`` is the remaining requests as one number. It is measured at the scale of the last sort, because
        # ``self.scale`` adapts to the remaining pods, so that they would never seem to shrink.
        scale_at_sort = self.scale
        size_at_sort = inf  # forces a sort in the first round, which sets the prices and the queues
        while first_demands := self._first_pod_candidates():
            size = sum(map(mul, total_requests, scale_at_sort))
            if size <= size_at_sort * _RESORT_FRACTION:
                self._sort_demands(total_requests, all_types)
                scale_at_sort = self.scale
                size_at_sort = sum(map(mul, total_requests, scale_at_sort))
            elif not self.caps_force_nodes:
                self._update_prices(total_requests, all_types)

            trial_nodes = self._trial_nodes(total_requests, all_types, first_demands)
            if not trial_nodes:
                return  # the rest of the batch stays in ``remaining_units``
            self.trial_types.record_results(trial_nodes)

            node = trial_nodes[0]
            possible_copies = min(self.remaining_units[index] // units for index, units in node.units_by_demand.items())
            copies = max(1, possible_copies // _COPIES_DIVISOR)
            for index, units in node.units_by_demand.items():
                self.remaining_units[index] -= units * copies
            total_requests = tuple(
                [total - used * copies for total, used in zip(total_requests, node.used, strict=True)]
            )
            yield from [node.finish()] * copies

    def _remaining_requests(self, demand_index: int) -> list[int]:
        units = self.remaining_units[demand_index]
        return [amount * units for amount in self.problem.demands[demand_index].requests]

    def _node_types(self, mask: OfferingMask, total_requests: ResourceVector, min_price: int) -> list[NodeType]:
        """Return the offerings in ``mask`` that no cheaper one dominates, and that cost ``min_price`` if any does."""
        offerings = self.problem.offerings
        node_types = [
            NodeType(bit, offerings.by_price[bit].price, self.problem.usable_capacity(bit))
            for bit in offerings.non_dominated(mask, total_requests)
        ]
        expensive_enough = [node_type for node_type in node_types if node_type.price >= min_price]
        return expensive_enough or node_types

    def _first_pod_candidates(self) -> list[int]:
        """Return the demands to try as the first pod of the next node. The list is empty once the batch is placed."""
        unplaced = (index for index in self.eligible_demands if self.remaining_units[index] and index in self.batch)
        return list(islice(unplaced, self.first_pod_choices))

    def _update_prices(self, total_requests: ResourceVector, all_types: list[NodeType]) -> float:
        """Solve the LP, and set ``unit_prices`` and ``scale`` from it. Return its fractional number of nodes."""
        offers = [(node_type.price, node_type.capacity) for node_type in all_types]
        solution = solve_lp(total_requests, offers, self.lp_type_indexes)
        self.lp_type_indexes = tuple(solution.instances)
        self.unit_prices = solution.unit_prices

        scale = []
        for dimension in range(len(total_requests)):
            capacity = sum(count * all_types[index].capacity[dimension] for index, count in solution.instances.items())
            scale.append(1.0 / capacity if capacity else 0.0)
        self.scale = tuple(scale)
        return sum(solution.instances.values())

    def _sort_demands(self, total_requests: ResourceVector, all_types: list[NodeType]) -> None:
        """Update the prices, choose the trial types anew, sort the remaining demands and rebuild the queues."""
        self.eligible_demands = [index for index in self.eligible_demands if self.remaining_units[index]]
        nodes_for_resources = self._update_prices(total_requests, all_types)

        capped_demands, nodes_for_cap = self._tightest_cap()
        self.caps_force_nodes = nodes_for_cap > max(1.0, nodes_for_resources)
        if self.caps_force_nodes:
            equal_share = [amount / nodes_for_cap for amount in total_requests]
            self.trial_types = EqualShareTypes(all_types, equal_share)
        else:
            self.trial_types = WinningTypes() if self.thorough else BestValueTypes()

        # The batch's own demands come first, among them the capped ones, and among those the most valuable.
        self.eligible_demands.sort(
            key=lambda index: (index not in self.batch, index not in capped_demands, -self._unit_value(index), index)
        )
        self.capped_gap_fillers = []
        if self.caps_force_nodes:
            self.capped_gap_fillers = [
                index for index in self.eligible_demands if index in capped_demands and index not in self.batch
            ]
        self.queues = self._build_queues(len(total_requests))

    def _build_queues(self, dimension_count: int) -> list[_DemandQueue]:
        """Put each demand in the queue of the resource of which it takes the largest share."""
        demands_by_dimension: list[list[int]] = [[] for _ in range(dimension_count)]
        for index in self.eligible_demands:
            shares = list(map(mul, self.problem.demands[index].requests, self.scale))
            dominant_dimension = shares.index(max(shares))
            demands_by_dimension[dominant_dimension].append(index)
        return [
            _DemandQueue.build(self.problem, indexes, dimension)
            for dimension, indexes in enumerate(demands_by_dimension)
        ]

    def _unit_value(self, demand_index: int) -> float:
        if self.thorough:
            return self.problem.unit_cost(demand_index)
        return value_of(self.problem.demands[demand_index].requests, self.unit_prices)

    def _tightest_cap(self) -> tuple[set[int], float]:
        """Find the cap on the pods per node that forces the most nodes. Return its demands, and that number of nodes.

        For example, 10 replicas with anti-affinity to each other have a cap of 1, and force 10 nodes. Without any cap,
        the result is (empty set, 0).
        """
        # The unplaced pods of each demand, by (selector, maximum pods per node).
        pods_by_cap: defaultdict[tuple[int, int], dict[int, int]] = defaultdict(dict)
        for index in self.eligible_demands:
            demand = self.problem.demands[index]
            for selector, max_pods in (*demand.host_rule.caps, *demand.host_rule.preferred_caps):
                if selector in demand.host_rule.matching_selectors and max_pods:
                    pods_by_cap[selector, max_pods][index] = self.remaining_units[index] * demand.pods_per_unit
        if not pods_by_cap:
            return set(), 0.0

        def forced_nodes(cap: tuple[int, int]) -> float:
            _, max_pods = cap
            return sum(pods_by_cap[cap].values()) / max_pods

        tightest = max(pods_by_cap, key=lambda cap: (forced_nodes(cap), cap))
        return set(pods_by_cap[tightest]), forced_nodes(tightest)

    def _trial_nodes(
        self, total_requests: ResourceVector, all_types: list[NodeType], first_demands: Sequence[int]
    ) -> list[NodeBeingFilled]:
        """Fill a node for each of a few types and each first demand. Return those that took a pod, best value first."""
        trial_nodes = []
        for node_type in self._types_to_try(total_requests, all_types, first_demands[0]):
            for first_demand in first_demands:
                node = self._fill_node(node_type, first_demand, total_requests)
                if node is not None:
                    trial_nodes.append(node)
        trial_nodes.sort(key=self._price_per_value)
        return trial_nodes

    def _types_to_try(
        self, total_requests: ResourceVector, all_types: list[NodeType], first_demand: int
    ) -> list[NodeType]:
        """Return the types for the next node's trials. Each is large enough for one unit of ``first_demand``."""
        candidates = self.trial_types.choose(all_types, total_requests, self.unit_prices)
        first_requests = self.problem.demands[first_demand].requests
        large_enough = [node_type for node_type in candidates if node_type.can_hold(first_requests)]
        if large_enough:
            return large_enough
        return cheapest_holding(first_requests, all_types)

    def _price_per_value(self, node: NodeBeingFilled) -> float:
        """Return the price of the cheapest offering for the node's pods, divided by their value. Lower is better."""
        offerings = self.problem.offerings
        price = offerings.lowest_price(node.allowed_mask & offerings.mask_fitting(node.used))
        if self.thorough:
            value = sum(self.problem.unit_cost(index) * units for index, units in node.units_by_demand.items())
        else:
            value = value_of(node.used, self.unit_prices)
        return price / (value or 1.0)

    def _fill_node(
        self, node_type: NodeType, first_demand: int, total_requests: ResourceVector
    ) -> NodeBeingFilled | None:
        """Return a trial node whose resources are used evenly, or None if it cannot take a unit of ``first_demand``."""
        node = NodeBeingFilled(self.problem, node_type.offering_bit, node_type.capacity)
        if not self._add_first_unit(node, first_demand, frozenset()):
            return None
        self._add_capped_gap_filler(node)

        # The target is how much of each resource the node would use in the LP's solution. A resource's *progress* is
        # `node.used * weights`, which runs from 0 to 1 as its use reaches the target.
        targets = [
            total * scale * capacity
            for total, scale, capacity in zip(total_requests, self.scale, node_type.capacity, strict=True)
        ]
        weights = [1.0 / target if target else 0.0 for target in targets]

        # This loop runs for every pod of every trial node, so it is not split into further calls.
        demands = self.problem.demands
        queue_positions = [0] * len(self.queues)
        open_dimensions = [dimension for dimension, queue in enumerate(self.queues) if queue.demand_indexes]
        while open_dimensions:
            lagging = min(open_dimensions, key=lambda dimension: node.used[dimension] * weights[dimension])
            position = self._next_fitting_position(node, lagging, queue_positions[lagging])
            if position is None:
                open_dimensions.remove(lagging)
                continue
            index = self.queues[lagging].demand_indexes[position]

            # Add enough units at once for this resource to catch up with the next one, and to get a little ahead. At a
            # progress of 0.2 against 0.6, the gap is 0.4 + 0.1 * 0.8 = 0.48. If a unit adds 0.1, five are wanted.
            progress = node.used[lagging] * weights[lagging]
            other_progress = [node.used[other] * weights[other] for other in open_dimensions if other != lagging]
            gap = min(other_progress, default=1.0) - progress + _MAX_LEAD * max(0.0, 1.0 - progress)
            progress_per_unit = demands[index].requests[lagging] * weights[lagging]
            wanted_units = 1 + max(0, int(gap / (progress_per_unit or 1.0)))
            available_units = self.remaining_units[index] - node.units_by_demand.get(index, 0)
            added_units = node.add(index, min(wanted_units, available_units))

            # A demand that was accepted is tried again. One that was rejected, as for its labels, is skipped.
            queue_positions[lagging] = position if added_units else position + 1
        return node

    def _add_capped_gap_filler(self, node: NodeBeingFilled) -> None:
        """Add one unit of ``capped_gap_fillers`` to the node before other pods fill it, if one fits.

        Each such unit that this batch leaves behind needs a further node later.
        """
        for index in self.capped_gap_fillers:
            is_available = self.remaining_units[index] > node.units_by_demand.get(index, 0)
            if is_available and all(map(le, self.problem.demands[index].requests, node.free)):
                node.add(index, 1)
                return

    def _add_first_unit(self, node: NodeBeingFilled, demand_index: int, in_progress: frozenset[int]) -> bool:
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
        """Add one unit of any demand that matches the selector. Return whether that succeeded."""
        for index, demand in enumerate(self.problem.demands):
            if selector not in demand.host_rule.matching_selectors or index in in_progress:
                continue
            is_available = self.remaining_units[index] > node.units_by_demand.get(index, 0)
            if is_available and self._add_first_unit(node, index, in_progress):
                return True
        return False

    def _next_fitting_position(self, node: NodeBeingFilled, dimension: int, start: int) -> int | None:
        """Return the first position from ``start`` in the dimension's queue whose demand may fit the node, or None."""
        queue = self.queues[dimension]
        demands = self.problem.demands
        free = node.free

        # Skip the demands that are too large in this dimension, and then whole blocks that are too large in another.
        start = bisect_left(queue.negated_requests, -free[dimension], start)
        while start < len(queue.demand_indexes):
            block = start // _BLOCK_SIZE
            block_end = (block + 1) * _BLOCK_SIZE
            if all(map(le, queue.block_minimums[block], free)):
                for position, index in enumerate(queue.demand_indexes[start:block_end], start):
                    demand = demands[index]
                    is_available = self.remaining_units[index] > node.units_by_demand.get(index, 0)
                    if not is_available or id(demand.host_rule) in node.rejected_rule_ids:
                        continue
                    if all(map(le, demand.requests, free)):
                        return position
            start = block_end
        return None
