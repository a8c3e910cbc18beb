"""The main packing heuristic: fills one new node after another with the pods that give the most value for its price.

First fit ignores prices, and wastes a node's memory when its CPU runs out first, or the reverse. This heuristic works
as follows instead:

1. Pods that may use the same offerings form a *batch*. The batch with the fewest offerings is packed first, and the
   pods of later batches fill the gaps on its nodes; see ``batches``.
2. A linear program (LP) gives each resource a unit price, for the pods that remain; see ``linear_program``. The
   *value* of a pod or an instance type is its resources at those prices.
3. A trial node is filled for each of the few instance types with the lowest price per value. See ``even_filling``.
4. The trial node with the lowest price per value of its pods is kept, several times if there are many such pods. Then
   the heuristic goes back to step 2.

Anti-affinity may force more nodes than the resources would. Then each node is sized for an equal share of the pods.

A *demand* is a set of identical pods, referred to by its index in ``PackingProblem.demands``. A *unit* is one of its
pods, or several that must share a node. A *mask* is a set of offerings, as the bits of an int. A *cap* is a required
or preferred limit on the pods per node that match a selector, such as 1 for an anti-affinity.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from operator import mul
from typing import Final, NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.batches import form_batches, reserved_for_later_batches
from agent.core.provisioning.bin_packing.even_filling import NodeFiller, build_queues
from agent.core.provisioning.bin_packing.linear_program import solve_lp
from agent.core.provisioning.bin_packing.node_being_filled import NodeBeingFilled
from agent.core.provisioning.bin_packing.offering_index import ResourceVector, sum_vectors
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.bin_packing.problem import NewNode, PackingProblem
from agent.core.provisioning.bin_packing.strategies import QuickStrategy, Strategy, ThoroughStrategy
from agent.core.provisioning.bin_packing.trial_types import (
    EqualShareTypes,
    NodeType,
    TrialTypes,
    cheapest_holding,
    usable_types,
)

# These constants trade the price of the result against speed. No value makes a result invalid.
_COPIES_DIVISOR: Final = 3
"""If the remaining pods could fill n copies of the best trial node, n divided by this number are kept at once."""
_REPLAN_FRACTION: Final = 0.8
"""A ``_Plan`` is replaced when the remaining requests have shrunk to this fraction since it was made."""


def pack_greedily(
    problem: PackingProblem, *, thorough: bool = False, min_node_price: int = 0, first_pod_choices: int = 1
) -> list[NewNode]:
    """Pack the pods onto new nodes, and return the nodes. Pods that fit no offering are left out.

    Args:
        problem: The pods and the offerings.
        thorough: Whether to use ``ThoroughStrategy``, which is slower.
        min_node_price: Cheaper types are avoided, unless all suitable types are cheaper. This leads to fewer nodes.
        first_pod_choices: How many different demands to try as the first pod of each node.
    """
    demands = problem.demands
    strategy = ThoroughStrategy(problem) if thorough else QuickStrategy(problem)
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
        packer = _BatchPacker(problem, remaining_units, eligible, frozenset(batch), strategy, first_pod_choices)
        nodes += packer.pack(mask, min_node_price)

        for index, units in reserved.items():
            remaining_units[index] += units
    return nodes


class _Prices(NamedTuple):
    """The LP's solution for the remaining pods."""

    unit_prices: tuple[float, ...]
    scale: tuple[float, ...]
    """For each resource, 1 divided by the total capacity in the solution. It makes CPUs and bytes comparable."""
    node_count: float
    type_indexes: tuple[int, ...]
    """The types in the solution, from which the next LP starts."""


_NO_PRICES: Final = _Prices((), (), 0.0, ())


def _solve_prices(total_requests: ResourceVector, all_types: list[NodeType], previous: _Prices) -> _Prices:
    offers = [(node_type.price, node_type.capacity) for node_type in all_types]
    solution = solve_lp(total_requests, offers, previous.type_indexes)
    scale = []
    for dimension in range(len(total_requests)):
        capacity = sum(count * all_types[index].capacity[dimension] for index, count in solution.instances.items())
        scale.append(1.0 / capacity if capacity else 0.0)
    return _Prices(solution.unit_prices, tuple(scale), sum(solution.instances.values()), tuple(solution.instances))


class _Plan(NamedTuple):
    """How the next nodes are filled. It takes sorting to make one, so it is kept for many nodes."""

    first_pod_order: list[int]
    trial_types: TrialTypes
    filler: NodeFiller
    caps_force_nodes: bool
    """Whether a cap forces more nodes than the resources would."""
    initial_requests: ResourceVector
    initial_scale: tuple[float, ...]

    def is_outdated(self, total_requests: ResourceVector) -> bool:
        # The current scale adapts to the remaining pods, so that by it they would never seem to shrink.
        size: float = sum(map(mul, total_requests, self.initial_scale))
        initial_size: float = sum(map(mul, self.initial_requests, self.initial_scale))
        return size <= initial_size * _REPLAN_FRACTION


class _BatchPacker(msgspec.Struct, frozen=True):
    """Fills new nodes until the pods of one batch are placed.

    In its methods, ``total_requests`` is the sum of the requests of all eligible pods that are still unplaced, and
    ``all_types`` are the types that the batch may use, cheapest first.
    """

    problem: PackingProblem
    remaining_units: list[int]
    """For each demand, the units that have no node yet. The list is shared with the caller, and updated in place."""
    eligible_demands: list[int]
    """All demands that may use some of the batch's offerings."""
    batch: frozenset[int]
    """The demands of this batch. Each node starts with one of them; the other eligible demands only fill gaps."""
    strategy: Strategy
    first_pod_choices: int

    def pack(self, mask: OfferingMask, min_node_price: int) -> Iterator[NewNode]:
        """Yield new nodes from the offerings in ``mask``, and subtract their pods from ``remaining_units``."""
        total_requests = sum_vectors(self._remaining_requests(index) for index in self.eligible_demands)
        all_types = usable_types(self.problem, mask, total_requests, min_node_price)
        prices = _NO_PRICES
        plan: _Plan | None = None
        while first_demands := self._first_pod_candidates(plan.first_pod_order if plan else self.eligible_demands):
            if plan is None or plan.is_outdated(total_requests):
                prices = _solve_prices(total_requests, all_types, prices)
                plan = self._make_plan(total_requests, all_types, prices)
            elif not plan.caps_force_nodes:  # if they do, the plan has chosen the types without regard to prices
                prices = _solve_prices(total_requests, all_types, prices)

            trial_nodes = self._trial_nodes(plan, prices, total_requests, all_types, first_demands)
            if not trial_nodes:
                return  # the rest of the batch stays in ``remaining_units``
            plan.trial_types.record_results(trial_nodes)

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

    def _first_pod_candidates(self, order: list[int]) -> list[int]:
        """Return the demands to try as the first pod of the next node. The list is empty once the batch is placed."""
        unplaced = (index for index in order if self.remaining_units[index] and index in self.batch)
        return list(islice(unplaced, self.first_pod_choices))

    def _make_plan(self, total_requests: ResourceVector, all_types: list[NodeType], prices: _Prices) -> _Plan:
        unplaced = [index for index in self.eligible_demands if self.remaining_units[index]]
        capped, nodes_for_cap = self._tightest_cap(unplaced)

        # The batch's own demands come first, among them the capped ones, and among those the most valuable.
        def rank(index: int) -> tuple[bool, bool, float, int]:
            value = self.strategy.unit_value(index, prices.unit_prices)
            return (index not in self.batch, index not in capped, -value, index)

        order = sorted(unplaced, key=rank)
        caps_force_nodes = nodes_for_cap > max(1.0, prices.node_count)
        trial_types: TrialTypes
        if caps_force_nodes:
            trial_types = EqualShareTypes(all_types, [amount / nodes_for_cap for amount in total_requests])
            gap_fillers = [index for index in order if index in capped and index not in self.batch]
        else:
            trial_types = self.strategy.new_trial_types()
            gap_fillers = []
        queues = build_queues(self.problem, order, prices.scale)
        filler = NodeFiller(self.problem, self.remaining_units, queues, gap_fillers)
        return _Plan(order, trial_types, filler, caps_force_nodes, total_requests, prices.scale)

    def _tightest_cap(self, demand_indexes: Iterable[int]) -> tuple[set[int], float]:
        """Find the cap on the pods per node that forces the most nodes. Return its demands, and that number of nodes.

        For example, 10 replicas with anti-affinity to each other have a cap of 1, and force 10 nodes. Without any cap,
        the result is (empty set, 0).
        """
        # The unplaced pods of each demand, by (selector, maximum pods per node).
        pods_by_cap: defaultdict[tuple[int, int], dict[int, int]] = defaultdict(dict)
        for index in demand_indexes:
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
        self,
        plan: _Plan,
        prices: _Prices,
        total_requests: ResourceVector,
        all_types: list[NodeType],
        first_demands: Sequence[int],
    ) -> list[NodeBeingFilled]:
        """Fill a node for each of a few types and each first demand. Return those that took a pod, best value first."""
        first_requests = self.problem.demands[first_demands[0]].requests
        chosen_types = plan.trial_types.choose(all_types, total_requests, prices.unit_prices)
        large_enough = [node_type for node_type in chosen_types if node_type.can_hold(first_requests)]
        # A node aims to use the same share of each resource as the LP's solution does.
        target_shares = list(map(mul, total_requests, prices.scale))

        trial_nodes = []
        for node_type in large_enough or cheapest_holding(first_requests, all_types):
            for first_demand in first_demands:
                node = plan.filler.fill(node_type, first_demand, target_shares)
                if node is not None:
                    trial_nodes.append(node)
        return sorted(trial_nodes, key=lambda node: self._price_per_value(node, prices))

    def _price_per_value(self, node: NodeBeingFilled, prices: _Prices) -> float:
        """Return the price of the cheapest offering for the node's pods, divided by their value. Lower is better."""
        offerings = self.problem.offerings
        price = offerings.lowest_price(node.allowed_mask & offerings.mask_fitting(node.used))
        return price / (self.strategy.node_value(node, prices.unit_prices) or 1.0)
