"""Ranks the nodes for each strategy of ``underutilized_nodes``, most promising first, by estimates alone.

Prices and savings are in nano-dollars per hour. Of a ``Candidate``:

* ``disruption_cost`` is not money, but 1 plus about 1 per pod. So dividing by it gives an amount "per pod".
* ``job_rank`` sorts nodes with Job pods last, and ``disturbance`` breaks ties in favor of small and young pods.
"""

from collections.abc import Iterable, Sequence
from math import inf
from typing import Final, NamedTuple

from agent.core.consolidation.node_estimates import NodeEstimates
from agent.core.consolidation.savings import MIN_SAVING_FRACTION, SavingsPolicy, total_price
from agent.core.disruption_blockers.candidates import Candidate

_OVERPRICED_MARGIN: Final = 0.1
"""A node is overpriced if its used part costs more than its pods would cost elsewhere, by more than this fraction."""
_MAX_NODES_PER_MERGE: Final = 4


class _Merge(NamedTuple):
    """Nodes that one new node would replace."""

    nodes: Sequence[Candidate]
    saving: float
    """Minus infinity if no new node fits their pods."""

    @property
    def saving_per_node(self) -> float:
        return self.saving / len(self.nodes)


def overpriced_nodes(candidates: Iterable[Candidate], estimates: NodeEstimates) -> list[Candidate]:
    """Return the nodes whose pods would be clearly cheaper on other instance types, by the money wasted per pod.

    A node's free capacity is left out of the comparison: a half-full node counts with half its price.
    """
    waste_per_pod: dict[Candidate, float] = {}
    for candidate in candidates:
        lower_bound = estimates.price_lower_bound(candidate)
        waste = candidate.price * estimates.utilization(candidate) - lower_bound
        if waste > lower_bound * _OVERPRICED_MARGIN:
            waste_per_pod[candidate] = waste / candidate.disruption_cost
    return sorted(waste_per_pod, key=lambda node: (node.job_rank, -waste_per_pod[node], node.disturbance))


def in_drain_order(candidates: Iterable[Candidate]) -> list[Candidate]:
    """Return the nodes in the order in which they get the other nodes' free capacity: highest price per pod first."""
    return sorted(candidates, key=lambda node: (node.job_rank, -node.price / node.disruption_cost, node.disturbance))


def mergeable_nodes(
    candidates: Iterable[Candidate], estimates: NodeEstimates, savings: SavingsPolicy
) -> list[Candidate]:
    """Return the nodes that one cheaper node could replace, either singly or in small groups, emptiest first.

    Only neighbors in that order are merged. The result does not keep the groups apart: they only show which nodes are
    worth trying, and the scheduler then packs the pods anew.
    """
    wasteful = []
    for candidate in candidates:
        max_saving = candidate.price - estimates.price_lower_bound(candidate)
        if max_saving > candidate.price * MIN_SAVING_FRACTION:
            wasteful.append(candidate)
    wasteful.sort(key=lambda node: (node.job_rank, estimates.utilization(node), node.disturbance))

    mergeable: list[Candidate] = []
    start = 0
    while start < len(wasteful):
        merge = _best_merge(wasteful[start : start + _MAX_NODES_PER_MERGE], estimates)
        # The saving must be large enough both for the nodes' price and for the pods that are evicted.
        is_above_minimum = merge.saving > MIN_SAVING_FRACTION * total_price(merge.nodes)
        if is_above_minimum and savings.has_enough_gain(merge.nodes, merge.saving):
            mergeable += merge.nodes
            start += len(merge.nodes)
        else:
            start += 1
    return mergeable


def _best_merge(candidates: Sequence[Candidate], estimates: NodeEstimates) -> _Merge:
    """Return the merge of the first candidate, or the first two, and so on, that saves most per node."""
    best = _Merge(candidates[:1], -inf)
    current_price = 0.0
    lower_bound = 0.0
    for node_count, candidate in enumerate(candidates, 1):
        current_price += candidate.price
        lower_bound += estimates.price_lower_bound(candidate)
        # The real saving is slow to compute and never above this one, so skipping a set here loses no winner.
        max_saving_per_node = (current_price - lower_bound) / node_count
        if max_saving_per_node > best.saving_per_node:
            nodes = candidates[:node_count]
            merge = _Merge(nodes, current_price - estimates.single_node_price(nodes))
            if merge.saving_per_node > best.saving_per_node:
                best = merge
    return best
