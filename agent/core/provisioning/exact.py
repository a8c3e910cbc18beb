"""Finds the provably cheapest nodes for a few pods, by dynamic programming over all ways to distribute them.

Some node must hold a pod of the first demand that has pods left. So the lowest cost of the remaining pods is the
minimum, over all possible contents of that node, of its price plus the lowest cost of the rest. Identical pods form one
demand, so even a hundred of one kind make few cases.
"""

from itertools import product
from math import prod
from operator import le, sub
from typing import Final

from agent.core.provisioning.packing import NewNode, Packing, filled_with

MOST_CASES: Final = 128
"""The most combinations of pod counts to solve exactly: seven different pods, or two kinds of ten each.

All pairs of them are compared, which takes a few milliseconds.
"""

_Counts = tuple[int, ...]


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
