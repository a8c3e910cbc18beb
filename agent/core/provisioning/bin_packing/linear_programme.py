"""Computes what one unit of each resource is worth, using a linear programme that buys fractions of instances.

The linear programme buys an amount of each offer so that the demand for every resource is covered at the lowest price.
Its dual gives each resource a unit price, such that no offer's resources are worth more than the offer costs. The value
of the whole demand at these prices is a lower bound on the cost of any set of nodes for it.
"""

from collections.abc import Iterable, Sequence
from operator import mul
from typing import Final

import msgspec

_EPSILON: Final = 1e-9
_MAX_PIVOTS: Final = 200
_TOLERANCE: Final = 1e-7
"""The rounding tolerance: an offer's value may exceed its price by this fraction."""

Offers = Sequence[tuple[int, Sequence[int]]]
"""The price and the resource amounts of each offer."""


class Worth(msgspec.Struct, frozen=True, gc=False):
    """The optimum of the linear programme: its dual and its primal solution."""

    prices: tuple[float, ...]
    """The price of one unit of each resource."""
    bought: dict[int, float]
    """The amount bought of each offer, by its index. Offers that are not bought are left out."""


def dual_prices(demand: Sequence[int], offers: Offers, likely: Iterable[int] = ()) -> Worth:
    """Return the cheapest fractional mix of offers that covers the demand, and the unit price of each resource.

    Solves the dual: maximise demand . w subject to amounts . w <= price for each offer, and w >= 0. Resources that are
    not demanded, or that no offer has, get the price 0. Few offers are binding at the optimum, so it starts with a few
    and adds the most violated one until none is violated.

    Args:
        demand: The amount needed of each resource.
        offers: The offers that can be bought.
        likely: Indexes of the offers to start with, such as those bought for a similar demand.
    """
    active = [d for d, amount in enumerate(demand) if amount > 0 and any(amounts[d] for _, amounts in offers)]
    chosen = list(likely)
    for d in active:
        if not any(offers[i][1][d] for i in chosen):
            chosen.append(_cheapest_per_unit(offers, d))
    while True:
        prices, bought = _simplex(demand, [offers[i] for i in chosen], active)
        over = [(sum(map(mul, amounts, prices)) - price) / (price or 1) for price, amounts in offers]
        worst = max(over, default=0.0)
        if worst <= _TOLERANCE or (at := over.index(worst)) in chosen:
            return Worth(tuple(prices), {chosen[i]: amount for i, amount in bought.items()})
        chosen.append(at)


def _cheapest_per_unit(offers: Offers, dimension: int) -> int:
    """Return the index of the offer with the lowest price per unit of resource ``dimension``."""
    return min((price / amounts[dimension], i) for i, (price, amounts) in enumerate(offers) if amounts[dimension] > 0)[
        1
    ]


def _simplex(demand: Sequence[int], offers: Offers, active: Sequence[int]) -> tuple[list[float], dict[int, float]]:
    """Solve the linear programme for these offers by the simplex method (dictionary form).

    Only the resources whose indexes are in ``active`` are considered. Returns the unit price of each resource, and
    the amount bought of each offer, keyed by the offer's index.
    """
    # Scaled so that every variable is the worth of the whole demand of one resource.
    rows = [[amounts[d] / demand[d] for d in active] for _, amounts in offers]
    slack = [float(price) for price, _ in offers]
    count = len(active)
    gain = [1.0] * count
    inside, outside = list(range(count, count + len(rows))), list(range(count))
    for _ in range(_MAX_PIVOTS if active else 0):
        most = max(gain)
        if most <= _EPSILON:
            break
        column = gain.index(most)
        ratios = [
            (limit / row[column], variable, at)
            for at, (limit, row, variable) in enumerate(zip(slack, rows, inside, strict=True))
            if row[column] > _EPSILON
        ]
        if not ratios:
            break
        at = min(ratios)[2]
        _pivot(rows, slack, gain, (at, column))
        inside[at], outside[column] = outside[column], inside[at]
    prices = [0.0] * len(demand)
    for at, variable in enumerate(inside):
        if variable < count:
            prices[active[variable]] = max(0.0, slack[at]) / demand[active[variable]]
    bought = {v - count: -gain[c] for c, v in enumerate(outside) if v >= count and gain[c] < -_EPSILON}
    return prices, bought


def _pivot(rows: list[list[float]], slack: list[float], gain: list[float], step: tuple[int, int]) -> None:
    """Do one simplex pivot at ``step``, a (row, column) pair, updating ``rows``, ``slack`` and ``gain`` in place."""
    at, column = step
    pivot = rows[at][column]
    solved = rows[at] = [value / pivot for value in rows[at]]
    solved[column] = 1.0 / pivot
    slack[at] /= pivot
    for r, row in enumerate(rows):
        factor = row[column]
        if r == at or factor == 0.0:
            continue
        _eliminate(row, solved, column)
        slack[r] -= factor * slack[at]
    _eliminate(gain, solved, column)


def _eliminate(row: list[float], solved: list[float], column: int) -> None:
    """Substitute the pivot row ``solved`` for the variable in ``column`` of ``row``, in place."""
    factor = row[column]
    for c, other in enumerate(solved):
        row[c] -= factor * other
    row[column] = -factor * solved[column]


def worth_of(amounts: Sequence[float], prices: Sequence[float]) -> float:
    """Return the total value of these resource amounts at these unit prices."""
    return float(sum(map(mul, amounts, prices)))
