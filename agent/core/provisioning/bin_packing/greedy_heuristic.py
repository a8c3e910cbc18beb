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

from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from agent.core.provisioning.bin_packing.batches import form_batches, reserved_for_later_batches
from agent.core.provisioning.bin_packing.even_filling import NodeFiller, build_queues, scaled
from agent.core.provisioning.bin_packing.linear_program import solve_lp
from agent.core.provisioning.bin_packing.node_being_filled import NodeBeingFilled
from agent.core.provisioning.bin_packing.offering_index import ResourceVector, sum_vectors
from agent.core.provisioning.bin_packing.problem import NewNode, PackingProblem
from agent.core.provisioning.bin_packing.strategies import QuickStrategy, Strategy, ThoroughStrategy
from agent.core.provisioning.bin_packing.tightest_cap import under_tightest_cap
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
"""A ``_FillingPlan`` is replaced when the remaining requests have shrunk to this fraction since it was made."""


def pack_greedily(
    problem: PackingProblem, *, thorough: bool = False, min_node_price: int = 0, first_pod_choices: int = 1
) -> list[NewNode]:
    """Pack the pods onto new nodes, and return the nodes. Pods that fit no offering are left out.

    Types below ``min_node_price`` are avoided, unless all suitable types are below it. This leads to fewer nodes.
    ``first_pod_choices`` is how many different demands to try as the first pod of each node. ``thorough`` is slower.
    """
    strategy = ThoroughStrategy(problem) if thorough else QuickStrategy(problem)
    batches = form_batches(problem)
    remaining_units = [demand.count for demand in problem.demands]
    nodes: list[NewNode] = []
    for position, batch in enumerate(batches):
        # This batch's nodes do not get the reserved units, which return to ``remaining_units`` afterward.
        reserved = reserved_for_later_batches(problem, remaining_units, batches[position:])
        usable_units = [units - reserved.get(index, 0) for index, units in enumerate(remaining_units)]
        unplaced = _UnplacedPods(problem, batch, usable_units)
        all_types = usable_types(problem, unplaced.batch_mask, unplaced.total_requests, min_node_price)
        nodes += _BatchPacker(problem, unplaced, all_types, strategy, first_pod_choices).pack()
        remaining_units = [units + reserved.get(index, 0) for index, units in enumerate(unplaced.units)]
    return nodes


class _UnplacedPods:
    """The pods that one batch may put on its nodes, and that have no node yet. Only ``take`` changes them."""

    def __init__(self, problem: PackingProblem, batch: list[int], units_by_demand: list[int]) -> None:
        demands = problem.demands
        self.units = units_by_demand
        """By demand index. The plan's ``NodeFiller`` reads this same list, so ``take`` changes it in place."""
        self.batch = frozenset(batch)
        """The batch's own demands. Each node starts with one of them."""
        self.batch_mask = demands[batch[0]].mask  # the same for all demands of a batch
        self.eligible = [i for i, demand in enumerate(demands) if demand.mask & self.batch_mask and self.units[i]]
        """The demands, of this batch or another, that may use some of the batch's offerings."""
        self.total_requests = sum_vectors(
            [amount * self.units[index] for amount in demands[index].requests] for index in self.eligible
        )

    def take(self, node: NodeBeingFilled, copies: int) -> None:
        """Remove the pods of this many copies of the node."""
        for index, units in node.units_by_demand.items():
            self.units[index] -= units * copies
        totals_and_used = zip(self.total_requests, node.used, strict=True)
        self.total_requests = tuple([total - used * copies for total, used in totals_and_used])


class _Prices(NamedTuple):
    """The LP's solution for the remaining pods."""

    unit_prices: tuple[float, ...]
    inverse_capacity: tuple[float, ...]
    """For each resource, 1 divided by the total capacity in the solution. It makes CPUs and bytes comparable."""
    node_count: float
    type_indexes: tuple[int, ...]
    """The types in the solution, from which the next LP starts."""


def _solve_prices(total_requests: ResourceVector, all_types: list[NodeType], start_types: tuple[int, ...]) -> _Prices:
    offers = [(node_type.price, node_type.capacity) for node_type in all_types]
    solution = solve_lp(total_requests, offers, start_types)
    inverses = []
    for dimension in range(len(total_requests)):
        capacity = sum(count * all_types[index].capacity[dimension] for index, count in solution.instances.items())
        inverses.append(1.0 / capacity if capacity else 0.0)
    return _Prices(solution.unit_prices, tuple(inverses), sum(solution.instances.values()), tuple(solution.instances))


class _FillingPlan(NamedTuple):
    """How the next nodes are filled. It takes sorting to make one, so it is kept for many nodes, with new prices."""

    prices: _Prices
    first_pod_order: list[int]
    trial_types: TrialTypes
    filler: NodeFiller
    caps_force_nodes: bool
    """Whether a cap forces more nodes than the resources would. The types are then chosen without regard to prices."""
    initial_requests: ResourceVector
    initial_prices: _Prices

    def is_outdated(self, total_requests: ResourceVector) -> bool:
        # Use the weights from when the plan was made. Current weights rise as requests fall, which would hide the fall.
        weights = self.initial_prices.inverse_capacity
        return sum(scaled(total_requests, weights)) <= sum(scaled(self.initial_requests, weights)) * _REPLAN_FRACTION


class _BatchPacker(NamedTuple):
    """Fills new nodes until the pods of one batch are placed."""

    problem: PackingProblem
    unplaced: _UnplacedPods
    all_types: list[NodeType]
    """The types that the batch may use, cheapest first."""
    strategy: Strategy
    first_pod_choices: int

    def pack(self) -> list[NewNode]:
        """Return the new nodes, and take their pods from ``unplaced``. Pods that no trial node accepts stay there."""
        nodes: list[NewNode] = []
        plan: _FillingPlan | None = None
        while first_demands := self._first_pod_candidates(plan):  # empty once the batch is placed
            plan = self._refresh_plan(plan)
            trial_nodes = self._trial_nodes(plan, first_demands)
            if not trial_nodes:
                break
            plan.trial_types.record_results(trial_nodes)
            nodes += self._keep_copies(trial_nodes[0])
        return nodes

    def _first_pod_candidates(self, plan: _FillingPlan | None) -> list[int]:
        """Return the demands that may start the next node, ordered by the previous node's plan, or else by index."""
        unplaced = self.unplaced
        order = plan.first_pod_order if plan else unplaced.eligible
        candidates = (index for index in order if unplaced.units[index] and index in unplaced.batch)
        return list(islice(candidates, self.first_pod_choices))

    def _refresh_plan(self, plan: _FillingPlan | None) -> _FillingPlan:
        """Return the plan for the next node: a new one if it is due, or this one, with new prices if they matter."""
        total_requests = self.unplaced.total_requests
        start_types = plan.prices.type_indexes if plan else ()
        if plan is None or plan.is_outdated(total_requests):
            return self._make_plan(_solve_prices(total_requests, self.all_types, start_types))
        if plan.caps_force_nodes:
            return plan
        return plan._replace(prices=_solve_prices(total_requests, self.all_types, start_types))

    def _keep_copies(self, node: NodeBeingFilled) -> list[NewNode]:
        """Return one or more copies of the node, and take their pods from ``unplaced``."""
        possible_copies = min(self.unplaced.units[index] // units for index, units in node.units_by_demand.items())
        copies = max(1, possible_copies // _COPIES_DIVISOR)
        self.unplaced.take(node, copies)
        return [node.finish()] * copies  # a ``NewNode`` is immutable and names no pods, so one object serves for all

    def _make_plan(self, prices: _Prices) -> _FillingPlan:
        unplaced = self.unplaced
        indexes = [index for index in unplaced.eligible if unplaced.units[index]]
        capped_demands, forced_node_count = under_tightest_cap(self.problem, indexes, unplaced.units)

        # The batch's own demands come first, among them the capped ones, and among those the most valuable.
        def rank(index: int) -> tuple[bool, bool, float, int]:
            value = self.strategy.unit_value(index, prices.unit_prices)
            return (index not in unplaced.batch, index not in capped_demands, -value, index)

        order = sorted(indexes, key=rank)
        caps_force_nodes = forced_node_count > max(1.0, prices.node_count)
        trial_types: TrialTypes
        if caps_force_nodes:
            requests_per_node = [amount / forced_node_count for amount in unplaced.total_requests]
            trial_types = EqualShareTypes(self.all_types, requests_per_node)
            # The batch's own capped pods start the nodes. Each node should also take one of another batch.
            one_per_node = [index for index in order if index in capped_demands and index not in unplaced.batch]
        else:
            trial_types = self.strategy.new_trial_types()
            one_per_node = []
        queues = build_queues(self.problem, order, prices.inverse_capacity)
        filler = NodeFiller(self.problem, unplaced.units, queues, one_per_node)
        return _FillingPlan(prices, order, trial_types, filler, caps_force_nodes, unplaced.total_requests, prices)

    def _trial_nodes(self, plan: _FillingPlan, first_demands: Sequence[int]) -> list[NodeBeingFilled]:
        """Fill a node for each of a few types and each first demand. Return those that took a pod, best value first."""
        total_requests = self.unplaced.total_requests
        first_requests = self.problem.demands[first_demands[0]].requests
        chosen_types = plan.trial_types.choose(self.all_types, total_requests, plan.prices.unit_prices)
        large_enough = [node_type for node_type in chosen_types if node_type.can_hold(first_requests)]
        # A node aims to use the same share of each resource as the LP's solution does.
        target_shares = scaled(total_requests, plan.prices.inverse_capacity)

        trial_nodes = []
        for node_type in large_enough or cheapest_holding(first_requests, self.all_types):
            for first_demand in first_demands:
                node = plan.filler.fill(node_type, first_demand, target_shares)
                if node is not None:
                    trial_nodes.append(node)
        return sorted(trial_nodes, key=lambda node: self._price_per_value(node, plan.prices))

    def _price_per_value(self, node: NodeBeingFilled, prices: _Prices) -> float:
        """Return the price of the cheapest offering for the node's pods, divided by their value. Lower is better."""
        offerings = self.problem.offerings
        price = offerings.lowest_price(node.allowed_mask & offerings.mask_fitting(node.used))
        # The value can be 0, because the LP gives no price to a resource of which its solution has a surplus.
        return price / (self.strategy.node_value(node, prices.unit_prices) or 1.0)
