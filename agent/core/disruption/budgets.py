"""Computes how many nodes of a pool may be disrupted now (Karpenter's NodePool disruption budgets).

The smallest active budget applies. Percentages round up. A budget with an invalid schedule allows no disruption.
"""

from datetime import datetime
from typing import Final

from agent.core.windows import changes, window_open
from agent.model import names
from agent.model.kubernetes import Budget, NodePool
from agent.model.reasons import count, duration

UNLIMITED: Final = 1 << 30


def allowed_disruptions(
    pool: NodePool, reason: str, now: datetime, total: int, going: int, stuck: str = ""
) -> tuple[int, str]:
    """Return how many more nodes may be disrupted for ``reason``, and a sentence that names the strictest budget.

    The number is ``UNLIMITED`` if no budget applies.

    Args:
        pool: The pool whose budgets apply.
        reason: Empty, Drifted, Underutilized or Unhealthy.
        now: The time of the decision.
        total: The number of initialized nodes in the pool.
        going: How many nodes already count against the budget. These are the nodes that are being removed. For reasons
            other than Unhealthy, nodes that are not Ready count too.
        stuck: The name of a node that has counted against the budget for a long time, or "". It is only mentioned in
            the sentence.
    """
    smallest, decisive = UNLIMITED, ""
    for number, budget in enumerate(pool.budgets):
        if budget.reasons is not None and reason not in budget.reasons:
            continue
        is_open = window_open(budget, now, pool.meta.annotations.get(names.TIME_ZONE, ""))
        if is_open is None:
            return (
                0,
                f"budget {number} of NodePool {pool.name} has an invalid schedule, so no node may be disrupted",
            )
        if not is_open:
            continue
        most = _budget_size(budget.nodes, total)
        if most < smallest:
            smallest, decisive = most, _describe_budget(budget, pool, most, _describe_use(reason, going, stuck))
    if smallest == UNLIMITED:
        return UNLIMITED, f"NodePool {pool.name} has no budget that limits this"
    return max(0, smallest - going), decisive


def next_change(pool: NodePool, now: datetime) -> datetime | None:
    """Return when a budget of the pool next starts or stops being active, or None if never or unknown."""
    zone = pool.meta.annotations.get(names.TIME_ZONE, "")
    return min((time for budget in pool.budgets for time in changes(budget, now, zone)), default=None)


def _budget_size(nodes: str, total: int) -> int:
    """Return the number of nodes that a budget's ``nodes`` field allows, or 0 if the field is invalid.

    A percentage is taken of ``total`` and rounded up.
    """
    digits = nodes.removesuffix("%")
    if not (digits.isascii() and digits.isdigit()):
        return 0
    return -(-total * int(digits) // 100) if nodes.endswith("%") else int(digits)


def _describe_budget(budget: Budget, pool: NodePool, most: int, in_use: str) -> str:
    """Return a sentence about how many nodes the budget allows (``most``) and how much of it is in use."""
    when = f', from "{budget.schedule}" for {duration(budget.duration_seconds or 0)}' if budget.schedule else ""
    name = f"a disruption budget of NodePool {pool.name} (nodes: {budget.nodes}{when})"
    if not most:
        return f"{name} lets no node go"
    return f"{name} lets {count(most, 'node')} go at a time, and {in_use}"


def _describe_use(reason: str, going: int, stuck: str) -> str:
    """Return a clause about how many nodes already use the budget."""
    busy = f"{going} {'is' if going == 1 else 'are'} already going{'' if reason == 'Unhealthy' else ' or not ready'}"
    why = f"; {stuck} has been for long, and `joinery explain node/{stuck}` says why" if stuck else ""
    return busy + why
