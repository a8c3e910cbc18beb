"""Computes a price for one unit of each resource, although EC2 only prices whole instances.

Packing needs such prices to compare pods and instance types. They come from a linear program (LP) that may launch
fractions of instances, and covers the pods' total requests at the lowest price. The dual of that LP gives each resource
a *unit price*, such that no instance type's resources are worth more than the type costs::

    maximize    requests . unit_prices
    subject to  capacity . unit_prices <= price   for each instance type
                unit_prices >= 0

So the value of the requests at these prices is a lower bound on the price of any set of nodes for the pods.

For example, type A has 2 CPUs and 4 GiB for a price of 8, and type B has 2 CPUs and 8 GiB for 10. The pods request
4 CPUs and 12 GiB. The cheapest mix is one A and one B, for 18. The unit prices are 3 for a CPU and 0.5 for a GiB: A is
worth 8, B is worth 10, and the requests are worth 18.

The LPs are tiny, with one variable for each resource, so a plain simplex method solves them.
"""

from collections.abc import Iterable, Sequence
from operator import mul
from typing import Final

import msgspec

_EPSILON: Final = 1e-9
"""Coefficients closer to zero than this are rounding errors."""
_MAX_PIVOTS: Final = 200
"""Ensures that the simplex method ends, even if it cycles."""
_PRICE_TOLERANCE: Final = 1e-7
"""An offer's value may exceed its price by this fraction, because of rounding."""

Offers = Sequence[tuple[int, Sequence[int]]]
"""A (price, capacity) pair for each instance type. A capacity has one amount for each resource, or *dimension*."""


class LpSolution(msgspec.Struct, frozen=True, gc=False):
    """The optimum of the linear program."""

    unit_prices: tuple[float, ...]
    """The dual solution: the price of one unit of each resource."""
    instances: dict[int, float]
    """The primal solution: the fractional number of instances, by offer index. Unused offers are left out."""


def solve_lp(requests: Sequence[int], offers: Offers, initial_offers: Iterable[int] = ()) -> LpSolution:
    """Return the cheapest fractional mix of offers that covers the requests, and the unit price of each resource.

    Resources that are not requested, or that no offer has, get the price 0.

    Few offers matter at the optimum. So this solves the LP for a few, and adds the offer whose constraint is violated
    most, until none is violated.

    Args:
        requests: The total amount needed of each resource.
        offers: The instance types that can be launched.
        initial_offers: Indexes of the offers to start with, such as those in the solution for similar requests.
    """
    dimensions = []
    for dimension, amount in enumerate(requests):
        if amount > 0 and any(capacity[dimension] for _, capacity in offers):
            dimensions.append(dimension)

    # Each resource must be in some included offer. Otherwise nothing would limit its price.
    included = list(initial_offers)
    for dimension in dimensions:
        included_capacities = (offers[index][1] for index in included)
        if not any(capacity[dimension] for capacity in included_capacities):
            included.append(_cheapest_offer_per_unit(offers, dimension))

    while True:
        unit_prices, instances = _simplex(requests, [offers[index] for index in included], dimensions)

        # By what fraction is each offer worth more than it costs? `value_of` is inlined, because this line is hot.
        violations = [(sum(map(mul, capacity, unit_prices)) - price) / (price or 1) for price, capacity in offers]
        worst_violation = max(violations, default=0.0)
        if worst_violation <= _PRICE_TOLERANCE:
            break
        worst_offer = violations.index(worst_violation)
        if worst_offer in included:
            break  # including it again would change nothing
        included.append(worst_offer)

    instances_by_offer = {included[position]: count for position, count in instances.items()}
    return LpSolution(tuple(unit_prices), instances_by_offer)


def value_of(amounts: Sequence[float], unit_prices: Sequence[float]) -> float:
    """Return the total value of these resource amounts at these unit prices."""
    return float(sum(map(mul, amounts, unit_prices)))


def _cheapest_offer_per_unit(offers: Offers, dimension: int) -> int:
    """Return the index of the offer with the lowest price for one unit of this resource."""
    _, cheapest_index = min(
        (price / capacity[dimension], index)
        for index, (price, capacity) in enumerate(offers)
        if capacity[dimension] > 0
    )
    return cheapest_index


def _simplex(
    requests: Sequence[int], offers: Offers, dimensions: Sequence[int]
) -> tuple[list[float], dict[int, float]]:
    """Solve the dual LP for these offers and dimensions. Return the unit prices, and the instances by offer index.

    With n dimensions, the variables are numbered as follows:

    * Variable j < n is the value of all requests for resource ``dimensions[j]``. Unit prices would make worse
      variables, because a byte and a GPU differ by many orders of magnitude. The objective is the sum of these n.
    * Variable n + i is the slack of offer i: its price minus the value of its capacity.

    The method works on the dictionary form, in which the nonbasic variables are zero::

        basic[r] = constants[r] - sum(rows[r][c] * nonbasic[c] for each column c)
        the objective rises by objective[c] for each unit of nonbasic[c]
    """
    first_slack = len(dimensions)
    rows = []
    for _, capacity in offers:
        rows.append([capacity[dimension] / requests[dimension] for dimension in dimensions])
    constants = [float(price) for price, _ in offers]
    objective = [1.0] * len(dimensions)
    # At the start all resources are free, so each offer's slack is its price.
    nonbasic = list(range(first_slack))
    basic = list(range(first_slack, first_slack + len(rows)))

    for _ in range(_MAX_PIVOTS if dimensions else 0):
        # The variable that raises the objective fastest enters the basis.
        best_gain = max(objective)
        if best_gain <= _EPSILON:
            break  # optimal
        column = objective.index(best_gain)

        # The variable that reaches zero first leaves the basis. In a tie, that is the one with the lowest number.
        ratios = [
            (constant / row[column], variable, row_index)
            for row_index, (constant, row, variable) in enumerate(zip(constants, rows, basic, strict=True))
            if row[column] > _EPSILON
        ]
        if not ratios:
            break  # unbounded
        _, leaving_variable, pivot_row = min(ratios)

        _pivot(rows, constants, objective, pivot_row, column)
        basic[pivot_row] = nonbasic[column]
        nonbasic[column] = leaving_variable

    unit_prices = [0.0] * len(requests)
    for row_index, variable in enumerate(basic):
        if variable < first_slack:
            dimension = dimensions[variable]
            unit_prices[dimension] = max(0.0, constants[row_index]) / requests[dimension]

    # By LP duality, the negated objective coefficient of an offer's slack is its number of instances.
    instances = {}
    for column, variable in enumerate(nonbasic):
        if variable >= first_slack and objective[column] < -_EPSILON:
            instances[variable - first_slack] = -objective[column]
    return unit_prices, instances


def _pivot(
    rows: list[list[float]], constants: list[float], objective: list[float], pivot_row: int, column: int
) -> None:
    """Solve the pivot row for the variable of ``column``, and substitute it in all other rows, in place."""
    pivot = rows[pivot_row][column]
    solved_row = [coefficient / pivot for coefficient in rows[pivot_row]]
    solved_row[column] = 1.0 / pivot  # this column now belongs to the variable that leaves the basis
    rows[pivot_row] = solved_row
    constants[pivot_row] /= pivot

    for row_index, row in enumerate(rows):
        factor = row[column]
        if row_index == pivot_row or factor == 0.0:
            continue
        _substitute(row, solved_row, column)
        constants[row_index] -= factor * constants[pivot_row]
    _substitute(objective, solved_row, column)


def _substitute(row: list[float], solved_row: list[float], column: int) -> None:
    """Substitute ``solved_row`` for the variable in this column of ``row``, in place."""
    factor = row[column]
    for other_column, coefficient in enumerate(solved_row):
        row[other_column] -= factor * coefficient
    row[column] = -factor * solved_row[column]
