"""Packs pending pods onto the cheapest new nodes: exactly for a few pods, and with heuristics for many.

Bin packing is NP-hard, so ``solve_exactly`` only accepts small problems. For the others, ``solve_heuristically`` runs
several heuristics and keeps the best result. The fewer pods there are, the more heuristics it can afford.
``provisioning.scheduler`` calls the two in that order.

A *demand* is a set of identical pods, and a *unit* is one of its pods (or several that must share a node). A *mask* is
a set of offerings, as the bits of an int. Prices are in nano-dollars per hour. See ``problem`` for the data types.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import product
from math import prod
from operator import add, le, sub
from typing import Final, NamedTuple

from agent.core.provisioning.bin_packing.greedy_heuristic import pack_greedily
from agent.core.provisioning.bin_packing.linear_program import solve_lp, value_of
from agent.core.provisioning.bin_packing.node_being_filled import NodeBeingFilled, pack_on_one_node
from agent.core.provisioning.bin_packing.offering_masks import ALL_OFFERINGS, union
from agent.core.provisioning.bin_packing.problem import NewNode, PackingProblem
from agent.core.scheduling.hostname_constraints import NO_HOST_RULE

_SMALL_PROBLEM_UNITS: Final = 100
"""Up to this many units, all heuristics are tried: one wrong choice can easily be a fifth of the price."""
_LARGE_PROBLEM_UNITS: Final = 300
"""Above this many units, the thorough greedy pass runs only if the quick one misses ``_ACCEPTABLE_PRICE_RATIO``."""
_ACCEPTABLE_PRICE_RATIO: Final = 1.03
"""A result's price divided by the lower bound."""
_FIRST_PODS_IF_SMALL: Final = 4
"""In a small problem, the greedy heuristic tries this many different pods as the first pod of each node."""
_MAX_PRICE_CEILINGS: Final = 6
"""How many different ceilings on a node's price are tried with first fit."""
_MAX_NODES_TO_MERGE: Final = 32
"""Up to this many nodes, every pair is tried for merging."""
_MAX_EXACT_SUBSETS: Final = 128
"""The exact method accepts pods that have at most this many distinct subsets, which takes a few milliseconds.

That is enough for seven different pods (2**7), or for two demands of ten pods each (11 * 11).
"""

_Subset = tuple[int, ...]
"""Some of the pods, as the number of units of each demand."""


def solve_heuristically(problem: PackingProblem) -> list[NewNode]:
    """Pack the pods with several heuristics, and return the nodes of the best result.

    The result may leave pods out, and may have more nodes than ``problem.max_nodes``.
    """
    if not problem.demands:
        return []
    results = _run_heuristics(problem)

    # A heuristic may leave pods out, as when a price ceiling leaves too few instance types for minValues.
    max_pods = max(map(problem.count_pods, results))
    results = [nodes for nodes in results if problem.count_pods(nodes) == max_pods]

    # While every result has too many nodes, try again with more expensive, and so larger, nodes. If the cheapest result
    # costs 12 and 3 nodes are allowed, the minimum price of a node is 4, then 8, then 16.
    price_per_allowed_node = min(map(problem.total_price, results)) // max(problem.max_nodes, 1)
    is_any_node_allowed = problem.max_nodes > 0  # if not, larger nodes cannot help
    for factor in (1, 2, 4):
        if not is_any_node_allowed or min(map(len, results)) <= problem.max_nodes:
            break
        results.append(pack_greedily(problem, min_node_price=price_per_allowed_node * factor))

    # The number of pods is compared again, because the results that were just added may have fewer.
    def rank(nodes: list[NewNode]) -> tuple[int, int, int, int]:
        excess_nodes = max(0, len(nodes) - problem.max_nodes)
        return (-problem.count_pods(nodes), excess_nodes, problem.total_price(nodes), len(nodes))

    best = min(results, key=rank)
    return _merge_pairs(problem, best) if len(best) <= _MAX_NODES_TO_MERGE else best


def _run_heuristics(problem: PackingProblem) -> list[list[NewNode]]:
    """Return the result of each heuristic that is worth its time for a problem of this size."""
    units = sum(demand.count for demand in problem.demands)
    is_small = units <= _SMALL_PROBLEM_UNITS
    is_large = units > _LARGE_PROBLEM_UNITS

    quick_result = pack_greedily(problem)
    results = [quick_result]
    if not is_large or _is_far_above_lower_bound(problem, quick_result):
        first_pod_choices = _FIRST_PODS_IF_SMALL if is_small else 1
        results.append(pack_greedily(problem, thorough=True, first_pod_choices=first_pod_choices))
    if is_small or problem.min_values:
        results.append(_first_fit(problem))
    if is_small:
        for ceiling in _single_unit_prices(problem)[:_MAX_PRICE_CEILINGS]:
            results.append(_first_fit(problem, ceiling))
    return results


def _single_unit_prices(problem: PackingProblem) -> list[int]:
    """Return the distinct prices of the cheapest node for one unit of each demand, in ascending order."""
    masks = [problem.mask_fitting(demand) for demand in problem.demands]
    return sorted({problem.offerings.lowest_price(mask) for mask in masks if mask})


def _first_fit(problem: PackingProblem, price_ceiling: int | None = None) -> list[NewNode]:
    """Put each pod on the first node that can take it, or else on a new one, and return the nodes.

    Demands are taken in their given order, in which the scheduler has put the largest first. A node can take a pod if
    some instance type is large enough for all its pods. With a ``price_ceiling``, no node costs more than that, unless
    its first pod needs a more expensive type.
    """
    nodes: list[NodeBeingFilled] = []
    below_ceiling = ALL_OFFERINGS if price_ceiling is None else problem.offerings.mask_up_to_price(price_ceiling)
    for demand_index in _dependents_last(problem, range(len(problem.demands))):
        demand = problem.demands[demand_index]
        remaining = demand.count
        for node in nodes:
            if not remaining:
                break
            remaining -= node.add(demand_index, remaining)

        while remaining:
            fits_below_ceiling = below_ceiling & problem.mask_fitting(demand)
            node = NodeBeingFilled.of_any_type(problem, below_ceiling if fits_below_ceiling else ALL_OFFERINGS)
            added = node.add(demand_index, remaining)
            if not added:
                break  # not even an empty node can take these pods
            nodes.append(node)
            remaining -= added
    return [node.finish() for node in nodes]


def _is_far_above_lower_bound(problem: PackingProblem, nodes: Iterable[NewNode]) -> bool:
    """Return whether the nodes cost clearly more than a lower bound that follows from the pods' total requests."""
    demands = [demand for demand in problem.demands if problem.mask_fitting(demand)]
    if any(demand.host_rule is not NO_HOST_RULE for demand in demands):
        return False  # With anti-affinity or host ports, requests say too little about the price.

    offerings = problem.offerings
    total_requests = []
    for dimension in range(len(offerings.resources)):
        total_requests.append(sum(demand.requests[dimension] * demand.count for demand in demands))
    bits = offerings.non_dominated(union(demand.mask for demand in demands), total_requests)
    offers = [(offerings.by_price[bit].price, problem.usable_capacity(bit)) for bit in bits]
    lower_bound = value_of(total_requests, solve_lp(total_requests, offers).unit_prices)
    return problem.total_price(nodes) > lower_bound * _ACCEPTABLE_PRICE_RATIO


def _merge_pairs(problem: PackingProblem, nodes: Iterable[NewNode]) -> list[NewNode]:
    """Return the nodes after merging pairs of them into one node, wherever that does not raise the price."""
    result: list[NewNode] = []
    most_expensive_first = sorted(nodes, key=lambda node: (-problem.total_price([node]), node.contents))
    for node in most_expensive_first:
        for position, other in enumerate(result):
            merged = _merge(problem, node, other)
            if merged is not None:
                result[position] = merged
                break
        else:
            result.append(node)
    return result


def _merge(problem: PackingProblem, first: NewNode, second: NewNode) -> NewNode | None:
    """Return one node with the pods of both, or None if there is none or it would cost more than the two."""
    offerings = problem.offerings
    separate_price = problem.total_price([first, second])

    # A quick test by masks alone, before the pods are added one demand at a time.
    requests = tuple(map(add, first.used, second.used))
    mask = first.mask & second.mask & offerings.mask_fitting(requests)
    if not mask or offerings.lowest_price(mask) > separate_price:
        return None

    node = NodeBeingFilled.of_any_type(problem)
    units_by_demand = Counter(dict(first.contents)) + Counter(dict(second.contents))
    for demand_index in _dependents_last(problem, units_by_demand):
        units = units_by_demand[demand_index]
        if node.add(demand_index, units) != units:
            return None
    merged = node.finish()
    return merged if problem.total_price([merged]) <= separate_price else None


def _dependents_last(problem: PackingProblem, demand_indexes: Iterable[int]) -> list[int]:
    """Sort the demands so that pods whose affinity requires other pods on their node come after all others."""
    return sorted(demand_indexes, key=lambda index: (bool(problem.demands[index].host_rule.affinity_selectors), index))


class _Solution(NamedTuple):
    """Nodes that hold one subset of the pods."""

    price: int
    nodes: list[NewNode]


def solve_exactly(problem: PackingProblem) -> list[NewNode] | None:
    """Return the cheapest possible nodes for the pods, most expensive first. At equal price, fewer nodes win.

    Pods that fit no offering are ignored, and so is ``problem.max_nodes``. Returns None if the method does not apply:
    no pod fits, there are too many pods, a pool has minValues, or a pod's affinity requires other pods on its node.

    The method is dynamic programming over the subsets of the pods. Some node must hold a subset's first pod. So the
    best solution is the cheapest choice of that node's contents, plus the best solution for the other pods. With two
    pods A and one pod B, for example::

        best(AAB) = min(node(A) + best(AB), node(AA) + best(B), node(AB) + best(A), node(AAB))
    """
    full_subset = tuple(demand.count if problem.mask_fitting(demand) else 0 for demand in problem.demands)
    has_dependent_pods = any(demand.host_rule.affinity_selectors for demand in problem.demands)
    if problem.min_values or has_dependent_pods:
        return None
    subset_count = prod(units + 1 for units in full_subset)  # including the empty subset
    if not 1 < subset_count <= _MAX_EXACT_SUBSETS:
        return None

    # `product` counts upward like an odometer, so each subset comes after all subsets that it contains.
    unit_ranges = [range(units + 1) for units in full_subset]
    subsets = [subset for subset in product(*unit_ranges) if any(subset)]

    single_nodes: list[tuple[_Subset, NewNode, int]] = []
    for subset in subsets:
        node = pack_on_one_node(problem, subset)
        if node is not None:
            single_nodes.append((subset, node, problem.total_price([node])))

    no_pods = (0,) * len(full_subset)
    best: dict[_Subset, _Solution] = {no_pods: _Solution(0, [])}
    for subset in subsets:
        first_demand = next(index for index, units in enumerate(subset) if units)
        candidates = []  # plain (price, nodes) pairs, because this loop is hot
        for contents, node, node_price in single_nodes:
            holds_first_pod = contents[first_demand] > 0
            if holds_first_pod and all(map(le, contents, subset)):
                others = best[tuple(map(sub, subset, contents))]
                candidates.append((others.price + node_price, [*others.nodes, node]))
        # There is always a candidate, because ``full_subset`` leaves out the pods that fit no node by themselves.
        best[subset] = _Solution(*min(candidates, key=_price_and_node_count))
    return sorted(best[full_subset].nodes, key=lambda node: -problem.total_price([node]))


def _price_and_node_count(candidate: tuple[int, list[NewNode]]) -> tuple[int, int]:
    price, nodes = candidate
    return price, len(nodes)
