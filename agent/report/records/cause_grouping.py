"""Groups small causes of cost, so that a short list of causes still adds up to the whole cost.

A *cause* is what a node's price is charged to, written as a kind and a key, such as ``Deployment shop/cart``. A cluster
can have thousands of causes, because each CI pod without a controller is one. A cause that is too small to list is
added to a group for its namespace, such as ``Others ci/*``. What still does not fit in a list is added to ``Others``.
"""

from collections import defaultdict
from collections.abc import Container, Mapping
from typing import Final

from agent.report.formatting.causes import OTHERS, Cause, make_cause
from agent.report.formatting.money_and_units import namespace_of

MIN_SHARE_OF_NAMESPACE: Final = 0.2
"""A summary lists a cause by name only if it has at least this fraction of its namespace's cost."""


def namespace_group_name(namespace: str) -> Cause:
    """Return the name of the group for a namespace's small causes."""
    return make_cause(OTHERS, f"{namespace}/*")


def largest_first(amounts: Mapping[Cause, float]) -> list[Cause]:
    """Return the causes, sorted by descending amount and then by name."""
    return sorted(amounts, key=lambda cause: (-amounts[cause], cause))


def grouped_by_namespace(amounts: Mapping[Cause, float], named: Container[Cause] = ()) -> dict[Cause, float]:
    """Return the amounts, with the causes that are not ``named`` added up for each namespace.

    A cause without a namespace, such as ``NodePool gpu``, is never grouped.
    """
    grouped: defaultdict[Cause, float] = defaultdict(float)
    for cause, amount in amounts.items():
        namespace = namespace_of(cause)
        if namespace and cause not in named:
            grouped[namespace_group_name(namespace)] += amount
        else:
            grouped[cause] += amount
    return dict(grouped)


def prominent_causes(amounts: Mapping[Cause, float]) -> set[Cause]:
    """Return the causes that make up a large part of their namespace's amount."""
    namespace_totals: defaultdict[str, float] = defaultdict(float)
    for cause, amount in amounts.items():
        namespace_totals[namespace_of(cause)] += amount

    prominent: set[Cause] = set()
    for cause, amount in amounts.items():
        if amount >= MIN_SHARE_OF_NAMESPACE * namespace_totals[namespace_of(cause)]:
            prominent.add(cause)
    return prominent


def summarize_causes(costs: Mapping[Cause, float], limit: int) -> dict[Cause, float]:
    """Return the ``limit`` largest causes or namespace groups, followed by ``OTHERS`` if there are more.

    ``costs`` must not have the key ``OTHERS`` itself, whose amount could be overwritten.
    """
    grouped = grouped_by_namespace(costs, named=prominent_causes(costs))
    ranked = largest_first(grouped)
    summary = {cause: grouped[cause] for cause in ranked[:limit]}
    if len(ranked) > limit:
        summary[OTHERS] = sum(grouped[cause] for cause in ranked[limit:])
    return summary
