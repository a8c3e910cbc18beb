"""Groups small causes of cost, so that a short list of causes still adds up to the whole cost.

A cluster can have thousands of causes, because each CI pod without a controller is one. A cause that is too small to
name counts for its namespace, as ``Others ci/*``. What still does not fit in a list counts as ``Others``.
"""

from collections import defaultdict
from collections.abc import Container, Mapping
from typing import Final

from agent.report.formatting.money_and_units import namespace_of

OTHERS: Final = "Others"
UNRECORDED: Final = "Unrecorded"
"""The cost for which a line of the record has no cause. Lines of 0.13.0 kept only the largest causes."""
LEAST_SHARE_OF_NAMESPACE: Final = 0.2
"""A summary names a cause only if it has at least this share of its namespace."""


def others_in(namespace: str) -> str:
    """Return the cause that stands for the unnamed causes of a namespace."""
    return f"{OTHERS} {namespace}/*"


def largest_first(amounts: Mapping[str, float]) -> list[str]:
    """Return the causes, sorted by descending amount and then by name."""
    return sorted(amounts, key=lambda cause: (-amounts[cause], cause))


def grouped_by_namespace(amounts: Mapping[str, float], named: Container[str] = ()) -> dict[str, float]:
    """Return the amounts, with the causes that are not ``named`` added up for each namespace."""
    grouped: defaultdict[str, float] = defaultdict(float)
    for cause, amount in amounts.items():
        namespace = namespace_of(cause)
        group = others_in(namespace) if namespace and cause not in named else cause
        grouped[group] += amount
    return dict(grouped)


def prominent_causes(amounts: Mapping[str, float]) -> set[str]:
    """Return the causes that make up a large part of their namespace's amount."""
    namespace_totals: defaultdict[str, float] = defaultdict(float)
    for cause, amount in amounts.items():
        namespace_totals[namespace_of(cause)] += amount
    prominent: set[str] = set()
    for cause, amount in amounts.items():
        if amount >= LEAST_SHARE_OF_NAMESPACE * namespace_totals[namespace_of(cause)]:
            prominent.add(cause)
    return prominent


def summarize(costs: Mapping[str, float], most: int) -> dict[str, float]:
    """Return the ``most`` largest causes or namespaces, followed by ``OTHERS`` if there are more."""
    grouped = grouped_by_namespace(costs, prominent_causes(costs))
    ranked = largest_first(grouped)
    summary = {cause: grouped[cause] for cause in ranked[:most]}
    if len(ranked) > most:
        summary[OTHERS] = sum(grouped[cause] for cause in ranked[most:])
    return summary
