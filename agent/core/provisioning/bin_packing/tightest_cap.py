"""Finds the cap on the pods per node that forces the most nodes, for ``greedy_heuristic``.

A *cap* is a required or preferred limit on the pods per node that match a *selector*, the number that stands for a pod
selector. For example, 10 replicas with anti-affinity to each other have a cap of 1, and force 10 nodes.

A *demand* is a set of identical pods, referred to by its index in ``PackingProblem.demands``. A *unit* is one of its
pods, or several that must share a node.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from agent.core.provisioning.bin_packing.problem import PackingProblem


class _Cap(NamedTuple):
    selector: int
    max_pods: int


class CappedDemands(NamedTuple):
    """The demands under one cap, and how many nodes they need because of it."""

    indexes: set[int]
    forced_nodes: float


def under_tightest_cap(problem: PackingProblem, indexes: Iterable[int], units: Sequence[int]) -> CappedDemands:
    """Return those of these demands whose cap forces the most nodes. ``units`` has each demand's unplaced units."""
    demands_by_cap: defaultdict[_Cap, set[int]] = defaultdict(set)
    for index in indexes:
        rule = problem.demands[index].host_rule
        for selector, max_pods in (*rule.caps, *rule.preferred_caps):
            # Only a cap on the demand's own pods spreads them over nodes. With a cap of 0, no number of nodes helps.
            if selector in rule.matching_selectors and max_pods:
                demands_by_cap[_Cap(selector, max_pods)].add(index)
    if not demands_by_cap:
        return CappedDemands(set(), 0.0)

    def forced_nodes(cap: _Cap) -> float:
        return sum(units[index] * problem.demands[index].pods_per_unit for index in demands_by_cap[cap]) / cap.max_pods

    tightest = max(demands_by_cap, key=lambda cap: (forced_nodes(cap), cap))
    return CappedDemands(demands_by_cap[tightest], forced_nodes(tightest))
