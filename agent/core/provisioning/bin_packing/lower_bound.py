"""Computes a proven lower bound on the price of any set of nodes for some pods.

Packing is heuristic, so a plan reports this bound beside its price, to show how far from the optimum it can be.

For a few pods, the bound is the exact optimum. For more, each resource gets a unit price, such that no node's capacity
is worth more than the node costs. Each pod is then *charged* for its requests. The pods of a node are never charged
more than its price, so the sum of all charges is a lower bound. For example, if no instance type sells a CPU for less
than $0.04 an hour, then pods that request 100 CPUs cannot cost less than $4 an hour.

Any such unit prices give a valid bound. Those from ``linear_program`` make it tight.

A *demand* is ``count`` identical *units*, each of which is a pod or several that must share a node. A *mask* is a set
of offerings, as the bits of an int.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from math import ceil
from operator import add
from typing import Final

from agent.core.provisioning.bin_packing.cheapest_nodes import solve_exactly
from agent.core.provisioning.bin_packing.linear_program import solve_lp, value_of
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex, ResourceVector, sum_vectors
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, union
from agent.core.provisioning.bin_packing.problem import PackingProblem, PodDemand

_INSTEAD_OF_ZERO_VALUE: Final = 1.0
"""Avoids dividing by zero if an offering's capacity is worth nothing. Any positive number keeps the bound valid."""
_MAX_SPLITTING_MASKS: Final = 12
"""At most this many masks are used to partition the offerings. Each can double the number of linear programs."""
_ROUNDING_MARGIN: Final = 1e-9
"""The bound is lowered by this fraction, so that floating-point errors cannot lift it above the optimum."""

_DemandsWithMasks = Sequence[tuple[PodDemand, OfferingMask]]
"""Each demand with the offerings that it may use and that are large enough for it."""


def price_lower_bound(offerings: OfferingIndex, demands: Sequence[PodDemand]) -> int:
    """Return a lower bound on the price of nodes for these pods, in nano-dollars per hour.

    Pods that fit no offering are ignored.
    """
    problem = PackingProblem(offerings, demands)
    optimal_nodes = solve_exactly(problem)
    if optimal_nodes is not None:
        return problem.total_price(optimal_nodes)

    demands_with_masks = []
    for demand in demands:
        if mask := problem.mask_fitting(demand):
            demands_with_masks.append((demand, mask))
    if not demands_with_masks:
        return 0
    masks = sorted({mask for _, mask in demands_with_masks}, key=lambda mask: (mask.bit_count(), mask))

    # One set of unit prices suits pods that can use the same offerings. Separate prices can give a higher bound when
    # they cannot, as with GPU pods beside others. Both bounds are valid, so the higher one counts.
    charge_with_shared_prices = _total_charge(problem, demands_with_masks, [union(masks)])
    charge_with_separate_prices = _total_charge(problem, demands_with_masks, _partition_offerings(masks))
    charge = max(charge_with_shared_prices, charge_with_separate_prices)

    # A pod needs a whole node, however little of it the pod is charged for.
    single_node_bound = max(offerings.lowest_price(mask) for mask in masks)
    return max(int(charge * (1 - _ROUNDING_MARGIN)), single_node_bound)


def _partition_offerings(masks: Sequence[OfferingMask]) -> list[OfferingMask]:
    """Split the union of the masks into disjoint parts, like the regions of a Venn diagram.

    For example, 0b011 and 0b110 give 0b010, 0b001 and 0b100. If there are many masks, an even sample of them is used.
    """
    parts = [union(masks)]
    step = ceil(len(masks) / _MAX_SPLITTING_MASKS)
    for mask in masks[::step]:
        halves = []
        for part in parts:
            halves += [part & mask, part & ~mask]
        parts = [half for half in halves if half]
    return parts


def _total_charge(
    problem: PackingProblem, demands_with_masks: _DemandsWithMasks, parts: Iterable[OfferingMask]
) -> float:
    """Return the sum of the pods' charges, with separate unit prices for each part of the offerings.

    A pod may end up in any part that it can use, so it is charged at the prices of the part that is cheapest for it.
    """
    offerings = problem.offerings
    requests_by_mask = _total_requests_by_mask(problem, demands_with_masks)

    # For each mask, one list of unit prices for each part that the mask overlaps.
    price_lists_by_mask: defaultdict[OfferingMask, list[list[float]]] = defaultdict(list)
    for part in parts:
        masks = [mask for mask in requests_by_mask if mask & part]
        requests = sum_vectors(requests_by_mask[mask] for mask in masks)
        bits = offerings.non_dominated(part, requests)
        offers = [(offerings.by_price[bit].price, problem.usable_capacity(bit)) for bit in bits]
        unit_prices = solve_lp(requests, offers).unit_prices

        for mask in masks:
            # These pods may be excluded from the part's best offerings. So their prices are scaled until the best
            # offering that they can use is worth exactly what it costs.
            factor = min(
                offerings.by_price[bit].price
                / (value_of(problem.usable_capacity(bit), unit_prices) or _INSTEAD_OF_ZERO_VALUE)
                for bit in offerings.non_dominated(mask & part, requests)
            )
            price_lists_by_mask[mask].append([unit_price * factor for unit_price in unit_prices])

    charges = []
    for demand, mask in demands_with_masks:
        charge_per_unit = min(value_of(demand.requests, price_list) for price_list in price_lists_by_mask[mask])
        charges.append(charge_per_unit * demand.count)
    return sum(charges)


def _total_requests_by_mask(
    problem: PackingProblem, demands_with_masks: _DemandsWithMasks
) -> dict[OfferingMask, ResourceVector]:
    """Return the summed requests of the pods that have the same mask."""
    zeros = (0,) * len(problem.offerings.resources)
    totals: dict[OfferingMask, ResourceVector] = {}
    for demand, mask in demands_with_masks:
        requests = [amount * demand.count for amount in demand.requests]
        totals[mask] = tuple(map(add, totals.get(mask, zeros), requests))
    return totals
