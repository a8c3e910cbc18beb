"""Adds up the lines of the history to the costs of a period, for `joinery cost --since`."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.model.pod_wait_times import Waits
from agent.report.formatting.money_and_units import namespace_of
from agent.report.records.cause_grouping import (
    OTHERS,
    UNRECORDED,
    grouped_by_namespace,
    largest_first,
    prominent_causes,
)
from agent.report.records.cost_causes import MOST_CAUSES
from agent.report.records.cost_history import Entry
from agent.report.records.daily_costs import HOUR
from agent.report.records.jsonl_file import in_time_order, spans
from agent.report.status_document import FIXED

MOST_CHANGED: Final = 3
LEAST_CHANGE: Final = 0.01
"""A cause has changed if its cost differs by more than this share of the period's total."""
ROUNDING_ERROR: Final = 0.001
"""The causes of a line may lack this share of its cost only because they are rounded."""
LONGEST_COMPARED: Final = timedelta(days=366)

type Span = tuple[datetime, datetime, Entry]


class CostChange(msgspec.Struct, frozen=True, rename="camel"):
    """What one cause has cost in a period, and in the period before."""

    cause: str
    """Its kind and name, or ``FIXED`` for the nodes that Joinery did not launch."""
    cost: float
    before: float
    """At the earlier period's rate, for as long as the later one was recorded."""


class Spent(msgspec.Struct, frozen=True, rename="camel"):
    """The costs of a period, in dollars at list price."""

    began: datetime
    ended: datetime
    seen_seconds: float
    """How much of the period is recorded. The rest is not counted."""
    total: float
    idle: float
    spot_saved: float
    pools: dict[str, dict[str, float]]
    """The cost by NodePool and capacity type. Nodes that Joinery did not launch have an empty pool name."""
    namespaces: dict[str, float]
    bought: int
    removed: int
    waits: Waits | None = None
    """The waits for a node that ended in the period. None if they were not recorded."""
    waits_since: datetime | None = None
    """When their record begins, if that is later than ``began``."""
    unpriced_seconds: float = 0
    """For how much of the period the costs lack nodes whose price was not known."""
    headroom: dict[str, float] = {}
    """By who has asked for it. It is not part of ``idle``. A CapacityBuffer's is part of its namespace's cost."""
    causes: dict[str, float] = {}
    """The whole cost of Joinery's nodes, by the workloads and the headroom that they ran for, the highest first."""
    changed: tuple[CostChange, ...] | None = None
    """What has changed most against the period before, and then all the rest as ``OTHERS`` if that has changed too.

    None if the record has too little of that period.
    """
    estimated_seconds: float = 0
    """For how much of the period nodes count at the prices of the region ``prices_of``."""
    prices_of: str = ""


def spent(entries: Sequence[Entry], since: datetime | None, until: datetime) -> Spent | None:
    """Return the total costs between ``since`` and ``until``, or None if no entry covers that period."""
    kept = in_time_order(entries)
    held = spans(kept, since, until)
    if not held:
        return None
    pools: defaultdict[str, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))
    namespaces: defaultdict[str, float] = defaultdict(float)
    headroom: defaultdict[str, float] = defaultdict(float)
    idle = saved = seconds = 0.0
    for begin, end, entry in held:
        hours = (end - begin).total_seconds() / 3600
        seconds += (end - begin).total_seconds()
        saved += entry.spot_saves_per_hour * hours
        for share in entry.shares:
            pools[share.node_pool][share.capacity_type] += share.price_per_hour * hours
            idle += share.idle_per_hour * hours
        for name, price in entry.namespaces.items():
            namespaces[name] += price * hours
        for asker, price in entry.headroom.items():
            headroom[asker] += price * hours
    for asker, cost in headroom.items():
        if namespace := namespace_of(asker):
            namespaces[namespace] += cost
    causes = _cost_by_cause(held)
    began = since or held[0][0]
    changes = [c for e in kept for c in e.changes if (since or held[0][0]) <= c.at <= until and not c.is_builder]
    counted = [e for e in kept if e.waits is not None and held[0][0] <= e.at <= until]
    return Spent(
        began=held[0][0],
        ended=held[-1][1],
        seen_seconds=seconds,
        total=sum(sum(by_capacity.values()) for by_capacity in pools.values()),
        idle=max(0.0, idle - sum(headroom.values())),
        spot_saved=saved,
        pools={name: dict(by_capacity) for name, by_capacity in pools.items()},
        namespaces=dict(sorted(namespaces.items(), key=lambda item: -item[1])),
        bought=sum(c.action == "bought" for c in changes),
        removed=sum(c.action == "removed" for c in changes),
        waits=sum((entry.waits for entry in counted if entry.waits), Waits()) if counted else None,
        waits_since=counted[0].at if counted and held[0][2].waits is None else None,
        unpriced_seconds=sum(
            (end - begin).total_seconds() for begin, end, e in held if e.unpriced_nodes or not e.is_known
        ),
        estimated_seconds=sum((end - begin).total_seconds() for begin, end, entry in held if entry.is_estimate),
        prices_of=max(entry.prices_of for _, _, entry in held),
        headroom=dict(headroom),
        causes={cause: cost for cause, cost in sorted(causes.items(), key=lambda item: -item[1]) if cause != FIXED},
        changed=_changed_most(held, spans(kept, began - min(until - began, LONGEST_COMPARED), began)),
    )


def _cost_by_cause(held: Iterable[Span]) -> dict[str, float]:
    """Return the dollars of each cause and of the fixed nodes. They add up to the total of the spans."""
    costs: defaultdict[str, float] = defaultdict(float)
    for begin, end, entry in held:
        hours = (end - begin) / HOUR
        fixed_per_hour = sum(share.price_per_hour for share in entry.shares if not share.node_pool)
        costs[FIXED] += fixed_per_hour * hours
        causes = entry.causes or {}
        for cause, price in causes.items():
            costs[cause] += price * hours
        unrecorded_per_hour = entry.per_hour - fixed_per_hour - sum(causes.values())
        if unrecorded_per_hour > ROUNDING_ERROR * entry.per_hour:
            costs[UNRECORDED] += unrecorded_per_hour * hours
    return costs


def _with_causes(held: Iterable[Span]) -> list[Span]:
    return [(begin, end, entry) for begin, end, entry in held if entry.causes is not None and entry.is_known]


def _hours_of(held: Iterable[Span]) -> float:
    return sum((end - begin) / HOUR for begin, end, _ in held)


def _most_unnamed_cost(held: Iterable[Span]) -> float:
    """Return the most dollars that any one cause can have cost while it was too small for the lines to name it."""
    cost = 0.0
    for begin, end, entry in held:
        prices = sorted((entry.causes or {}).values(), reverse=True)
        if len(prices) >= MOST_CAUSES:
            cost += prices[MOST_CAUSES - 1] * ((end - begin) / HOUR)
    return cost


def _differences(costs: Mapping[str, float], before: Mapping[str, float]) -> dict[str, float]:
    """Return by how many dollars each cause has risen or fallen, without the sign."""
    return {cause: abs(costs.get(cause, 0) - before.get(cause, 0)) for cause in {*costs, *before}}


def _changed_most(held: Sequence[Span], earlier: Sequence[Span]) -> tuple[CostChange, ...] | None:
    """Return the causes whose cost differs most between two periods; None if less than half can be compared."""
    held = _with_causes(held)
    earlier = _with_causes(earlier)
    if not any(entry.is_estimate for _, _, entry in held):
        # Against another region's prices, every cause would seem to have changed.
        earlier = [(begin, end, entry) for begin, end, entry in earlier if not entry.is_estimate]
    if not held or _hours_of(earlier) < _hours_of(held) / 2:
        return None
    scale = _hours_of(held) / _hours_of(earlier)
    costs = _cost_by_cause(held)
    before = {cause: cost * scale for cause, cost in _cost_by_cause(earlier).items()}
    least_change = LEAST_CHANGE * sum(costs.values())

    # A cause that a larger one has pushed out of the lines only seems to have fallen.
    uncertainty = max(_most_unnamed_cost(held), _most_unnamed_cost(earlier) * scale)
    differences = _differences(costs, before)
    named = {cause for cause in prominent_causes(differences) if differences[cause] > least_change + uncertainty}
    costs = grouped_by_namespace(costs, named)
    before = grouped_by_namespace(before, named)

    differences = _differences(costs, before)
    listed = [cause for cause in largest_first(differences)[:MOST_CHANGED] if differences[cause] > least_change]
    changes = [CostChange(cause, costs.pop(cause, 0), before.pop(cause, 0)) for cause in listed]
    rest = CostChange(OTHERS, sum(costs.values()), sum(before.values()))
    if abs(rest.cost - rest.before) > least_change:
        changes.append(rest)
    return tuple(changes)
