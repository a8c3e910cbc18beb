"""Finds the fixed workers (nodes that Joinery did not launch) whose removal would lower the invoice.

Commitments (Reserved Instances and Savings Plans) cost the same whether they are used or not. A worker is *covered* to
the extent that its removal would leave them unused. That depends on which other workers are removed: of three equal
workers with two Reserved Instances, any one is uncovered, and the other two are then covered.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts

_ROUNDING_TOLERANCE: Final = 0.001
"""The share of a node's price that may seem covered, or uncovered, only because of rounding."""


def find_uncovered_workers(
    requested_bytes: Mapping[str, int], already_removed: frozenset[str], facts: FixedWorkerFacts
) -> frozenset[str]:
    """Return workers that each lower the invoice if they are all removed, in addition to ``already_removed``.

    ``requested_bytes`` has the workers to choose from, with the memory that their pods request. Of workers with the
    same price, the emptiest is chosen first.
    """
    prices = facts.prices
    # A wholly uncovered worker saves its whole price, so the most expensive one saves most.
    expensive_first = sorted(requested_bytes, key=lambda name: (-prices[name], requested_bytes[name], name))
    with_uncovered = _add_if_covered_below(_ROUNDING_TOLERANCE, expensive_first, already_removed, facts)

    # A partly covered worker saves only the usage that is still uncovered. The cheapest wastes the least coverage.
    others = requested_bytes.keys() - with_uncovered
    cheap_first = sorted(others, key=lambda name: (prices[name], requested_bytes[name], name))
    with_partly_covered = _add_if_covered_below(1 - _ROUNDING_TOLERANCE, cheap_first, with_uncovered, facts)
    return with_partly_covered - already_removed


def _add_if_covered_below(
    share: float, nodes: Iterable[str], chosen: frozenset[str], facts: FixedWorkerFacts
) -> frozenset[str]:
    """Return ``chosen`` plus, one by one, each node of whose price commitments pay less than this share."""
    lost_so_far = facts.coverage_lost_by(chosen, launches=())
    for name in nodes:
        lost_with_node = facts.coverage_lost_by(chosen | {name}, launches=())
        # No candidate's price is 0, because ``why_never_removable`` excludes those nodes.
        if (lost_with_node - lost_so_far) / facts.prices[name] < share:
            chosen |= {name}
            lost_so_far = lost_with_node
    return chosen
