"""Chooses the instance types that ``greedy_heuristic`` tries for its next node, because trying all would be too slow.

The heuristic fills a *trial node* of each chosen type, and keeps the best. Each subclass of ``TrialTypes`` is one way
to choose. The heuristic picks one anew whenever it sorts the remaining pods.

``all_types`` are the types that the pods may use, cheapest first. ``total_requests`` is the sum of the requests of the
remaining pods. The *value* of pods or of a type is their resources at the ``unit_prices`` from ``linear_program``.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from operator import le
from typing import Final, NamedTuple, override

from agent.core.provisioning.bin_packing.linear_program import value_of
from agent.core.provisioning.bin_packing.node_being_filled import NodeBeingFilled
from agent.core.provisioning.bin_packing.offering_index import ResourceVector
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.bin_packing.problem import PackingProblem

# These constants trade the price of the result against speed. No value makes a result invalid.
_PRICE_TOLERANCE: Final = 0.03
"""A type is tried only if its price per value is within this fraction of the best type's."""
_MAX_TRIAL_TYPES: Final = 5
"""How many types are tried for each node."""
_MAX_OVERSIZE: Final = 1.5
"""A type is tried only if it costs at most this many times the value of all remaining pods."""


class NodeType(NamedTuple):
    """An offering that a trial node can have."""

    offering_bit: int
    price: int
    capacity: ResourceVector

    def can_hold(self, requests: Iterable[float]) -> bool:
        return all(map(le, requests, self.capacity))


def usable_types(
    problem: PackingProblem, mask: OfferingMask, total_requests: ResourceVector, min_price: int
) -> list[NodeType]:
    """Return the offerings in ``mask`` that no cheaper one dominates, and that cost ``min_price`` if any does."""
    offerings = problem.offerings
    node_types = [
        NodeType(bit, offerings.by_price[bit].price, problem.usable_capacity(bit))
        for bit in offerings.non_dominated(mask, total_requests)
    ]
    expensive_enough = [node_type for node_type in node_types if node_type.price >= min_price]
    return expensive_enough or node_types


class TrialTypes(ABC):
    """A way to choose the types of the trial nodes."""

    @abstractmethod
    def choose(
        self, all_types: list[NodeType], total_requests: ResourceVector, unit_prices: tuple[float, ...]
    ) -> list[NodeType]:
        """Return the types worth trying for the next node."""

    def record_results(self, trial_nodes: Sequence[NodeBeingFilled]) -> None:  # noqa: B027
        """Learn from the trial nodes of the last choice, which are sorted best first. By default, do nothing."""


class BestValueTypes(TrialTypes):
    """The usual choice: for every node, the few types with about the lowest price per value."""

    @override
    def choose(
        self, all_types: list[NodeType], total_requests: ResourceVector, unit_prices: tuple[float, ...]
    ) -> list[NodeType]:
        if not all_types:
            return []
        ranked = _by_price_per_value(all_types, unit_prices)
        best_ratio, _ = ranked[0]
        max_ratio = best_ratio * (1 + _PRICE_TOLERANCE)
        promising = [node_type for ratio, node_type in ranked if ratio <= max_ratio]
        best_types = _without_oversized(promising, total_requests, unit_prices)[:_MAX_TRIAL_TYPES]
        # One node for all remaining pods may be best, even if its type has a high price per value.
        return best_types + cheapest_holding(total_requests, all_types)


class WinningTypes(TrialTypes):
    """The thorough choice: all types at first, and then those that gave the best trial nodes, as long as any remain."""

    def __init__(self) -> None:
        self._types: list[NodeType] = []

    @override
    def choose(
        self, all_types: list[NodeType], total_requests: ResourceVector, unit_prices: tuple[float, ...]
    ) -> list[NodeType]:
        if not self._types:  # on the first call, and again whenever no winner remains
            self._types = [node_type for _, node_type in _by_price_per_value(all_types, unit_prices)]
        winners = _without_oversized(self._types, total_requests, unit_prices)
        return winners + cheapest_holding(total_requests, all_types)

    @override
    def record_results(self, trial_nodes: Sequence[NodeBeingFilled]) -> None:
        winning_bits = {node.offering_bit for node in trial_nodes[:_MAX_TRIAL_TYPES]}
        self._types = [node_type for node_type in self._types if node_type.offering_bit in winning_bits]


class EqualShareTypes(TrialTypes):
    """The choice if anti-affinity or a similar cap sets the number of nodes: two types around one node's share."""

    def __init__(self, all_types: list[NodeType], equal_share: Sequence[float]) -> None:
        self._types = _types_around(equal_share, all_types)

    @override
    def choose(
        self, all_types: list[NodeType], total_requests: ResourceVector, unit_prices: tuple[float, ...]
    ) -> list[NodeType]:
        return self._types


def _by_price_per_value(node_types: list[NodeType], unit_prices: tuple[float, ...]) -> list[tuple[float, NodeType]]:
    """Return each type after its price per value, lowest first."""
    return sorted(
        (node_type.price / (value_of(node_type.capacity, unit_prices) or 1.0), node_type) for node_type in node_types
    )


def _without_oversized(
    node_types: list[NodeType], total_requests: ResourceVector, unit_prices: tuple[float, ...]
) -> list[NodeType]:
    max_price = value_of(total_requests, unit_prices) * _MAX_OVERSIZE
    return [node_type for node_type in node_types if node_type.price <= max_price]


def cheapest_holding(requests: ResourceVector, all_types: Sequence[NodeType]) -> list[NodeType]:
    """Return a list of the cheapest type that is large enough for the requests, or an empty list."""
    for node_type in all_types:
        if node_type.can_hold(requests):
            return [node_type]
    return []


def _types_around(requests: Sequence[float], all_types: list[NodeType]) -> list[NodeType]:
    """Return the cheapest type that holds the requests, or else the most expensive one, and the next cheaper type."""
    holding_positions = (position for position, node_type in enumerate(all_types) if node_type.can_hold(requests))
    position = next(holding_positions, len(all_types) - 1)
    return all_types[max(0, position - 1) : position + 1]
