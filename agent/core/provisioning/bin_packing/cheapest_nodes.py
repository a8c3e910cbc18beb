"""Packs pending pods onto the cheapest new nodes: exactly for a few pods, and with several heuristics for many.

The exact method is dynamic programming over all ways to distribute the pods. Some node must hold the first remaining
pod. So the lowest cost is the minimum, over all possible contents of that node, of its price plus the lowest cost of
the rest. Identical pods count as one kind, so even a hundred of them make few cases.
"""

from collections import Counter
from collections.abc import Iterable
from functools import reduce
from itertools import product
from math import inf, prod
from operator import add, le, or_, sub
from typing import Final

from agent.core.provisioning.bin_packing.greedy_heuristic import fill_nodes
from agent.core.provisioning.bin_packing.linear_programme import dual_prices, worth_of
from agent.core.provisioning.bin_packing.problem import NewNode, OpenNode, Packing, filled_with
from agent.core.scheduling.hostname_constraints import FREE

FEW: Final = 100
"""Up to this many pods, more heuristics are tried: one wrong choice can easily be a fifth of their cost."""
CEILINGS: Final = 6
"""How many ceilings on the price of a node are tried with first fit."""
FEW_NODES: Final = 32
"""Up to this many nodes, pairs of them are tried for merging."""
MANY: Final = 300
"""Above this many pods, only one heuristic is used, unless its result costs over ``FAR`` times the lower bound."""
FAR: Final = 1.03

MOST_CASES: Final = 128
"""The most combinations of pod counts to solve exactly: seven different pods, or two kinds of ten each.

All pairs of them are compared, which takes a few milliseconds.
"""

_Counts = tuple[int, ...]


def cheapest_nodes(packing: Packing) -> list[NewNode]:
    """Pack the pods onto new nodes with several heuristics, and return the best result.

    The best result places most pods. Ties go to the result that stays within ``packing.most_nodes`` or comes closest to
    that, then to the cheapest, then to the one with fewest nodes.
    """
    if not packing.demands:
        return []
    count, most = sum(demand.count for demand in packing.demands), packing.most_nodes
    few = count <= FEW
    ways = [fill_nodes(packing)]
    if count <= MANY or packing.price(ways[0]) > _resource_price_bound(packing) * FAR:
        ways.append(fill_nodes(packing, every=True, firsts=4 if few else 1))
    if few or packing.min_values:
        ways.append(first_fit(packing))
    if few:
        alone = {packing.offerings.price(mask) for demand in packing.demands if (mask := packing.with_room_for(demand))}
        ways += [first_fit(packing, ceiling) for ceiling in sorted(alone)[:CEILINGS]]
    # A heuristic may leave pods out, as when a ceiling leaves too few types for minValues.
    placed = max(map(packing.placed, ways))
    ways = [nodes for nodes in ways if packing.placed(nodes) == placed]
    price_of_each = min(map(packing.price, ways)) // max(most, 1)
    for times in (1, 2, 4):
        if 0 < most < min(map(len, ways)):
            ways.append(fill_nodes(packing, least=price_of_each * times))
    best = min(
        ways, key=lambda nodes: (-packing.placed(nodes), max(0, len(nodes) - most), packing.price(nodes), len(nodes))
    )
    return _merge_pairs(packing, best) if len(best) <= FEW_NODES else best


def first_fit(packing: Packing, ceiling: int | None = None) -> list[NewNode]:
    """Pack the pods onto new nodes by first fit, largest pods first, and return the nodes.

    A pod fits a node if some instance type has room for it along with the node's other pods. With a ``ceiling``, no
    node costs more than that price, unless its first pod needs a more expensive type.
    """
    nodes = list[OpenNode]()
    cheap = packing.offerings.up_to(ceiling) if ceiling is not None else -1
    for number in _dependents_last(packing, range(len(packing.demands))):
        left = packing.demands[number].count
        for node in nodes:
            left -= node.add(number, left) if left else 0
        while left:
            held = cheap & packing.with_room_for(packing.demands[number])
            nodes.append(OpenNode.of_any_type(packing, cheap if held else -1))
            count = nodes[-1].add(number, left)
            if not count:
                nodes.pop()
                break
            left -= count
    return [node.done() for node in nodes]


def _resource_price_bound(packing: Packing) -> float:
    """Return a lower bound on the price of nodes for all pods, based on their total requests alone.

    Returns infinity if some pod limits its neighbours, as with anti-affinity or host ports. Requests say too little
    about the price then.
    """
    held = [demand for demand in packing.demands if packing.with_room_for(demand)]
    if any(demand.host is not FREE for demand in held):
        return inf
    total = tuple(sum(d.amounts[n] * d.count for d in held) for n in range(len(packing.offerings.resources)))
    types = packing.offerings.efficient(reduce(or_, (demand.offerings for demand in held), 0), total)
    offers = [(packing.offerings.listed[n].price, packing.usable(n)) for n in types]
    return worth_of(total, dual_prices(total, offers).prices)


def _merge_pairs(packing: Packing, nodes: Iterable[NewNode]) -> list[NewNode]:
    """Return the nodes after merging pairs of them into one node, wherever that does not raise the price."""
    kept, offerings = list[NewNode](), packing.offerings
    for node in sorted(nodes, key=lambda node: (-packing.price((node,)), node.content)):
        for at, other in enumerate(kept):
            used, price = tuple(map(add, node.used, other.used)), packing.price((node, other))
            mask = node.offerings & other.offerings & offerings.with_room_for(used)
            if mask and offerings.price(mask) <= price:
                both = OpenNode.of_any_type(packing)
                units = Counter(dict(node.content)) + Counter(dict(other.content))
                held = all(
                    both.add(number, units[number]) == units[number] for number in _dependents_last(packing, units)
                )
                if held and packing.price((both.done(),)) <= price:
                    kept[at] = both.done()
                    break
        else:
            kept.append(node)
    return kept


def _dependents_last(packing: Packing, numbers: Iterable[int]) -> list[int]:
    """Sort these indexes into ``packing.demands``, so that pods which need other pods on their node come last."""
    return sorted(numbers, key=lambda number: (bool(packing.demands[number].host.needs), number))


def exact_nodes(packing: Packing) -> list[NewNode] | None:
    """Return the cheapest possible set of new nodes for the pods, found by trying every combination.

    Pods that fit no offering are ignored. At equal price, fewer nodes win.

    Returns None if this method does not apply: no pod fits, there are too many combinations, a pool has minValues, or a
    pod must share a node with other pods.
    """
    counts = tuple(demand.count if packing.with_room_for(demand) else 0 for demand in packing.demands)
    followers = any(demand.host.needs for demand in packing.demands)
    if packing.min_values or followers or not 1 < prod(count + 1 for count in counts) <= MOST_CASES:
        return None
    cases = [case for case in product(*(range(count + 1) for count in counts)) if any(case)]
    contents = [(case, node, packing.price((node,))) for case in cases if (node := filled_with(packing, case))]
    least: dict[_Counts, tuple[int, int, list[NewNode]]] = {(0,) * len(counts): (0, 0, [])}
    # In this order, every subset of a case is solved before the case itself.
    for left in cases:
        first = next(number for number, count in enumerate(left) if count)
        ways = []
        for content, node, price in contents:
            if content[first] and all(map(le, content, left)):
                cost, nodes, rest = least[tuple(map(sub, left, content))]
                ways.append((cost + price, nodes + 1, [*rest, node]))
        least[left] = min(ways, key=lambda way: way[:2])
    return sorted(least[counts][2], key=lambda node: -packing.price((node,)))
