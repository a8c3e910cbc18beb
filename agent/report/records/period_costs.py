"""Adds up the daemon's history to the costs of a period, for `joinery cost --since`.

Each line of the history has hourly prices, which apply for a *span* of time: until the next line. A period's cost is
the sum of price times duration over its spans.

To show why the bill has changed, the period is also compared with the one before it, cause by cause. A *cause* is what
a node's price is charged to: a workload such as ``Deployment shop/cart``, or a NodePool or CapacityBuffer for its
*headroom*, the spare capacity that it keeps for future pods. *Fixed* nodes, which Joinery did not launch, together
count as one cause.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.model.pod_wait_times import PodWaitStats
from agent.report.formatting.causes import OTHERS, UNRECORDED
from agent.report.formatting.money_and_units import namespace_of
from agent.report.records.cause_grouping import grouped_by_namespace, largest_first, prominent_causes
from agent.report.records.cost_causes import MAX_CAUSES_PER_LINE
from agent.report.records.daily_costs import HOUR
from agent.report.records.history_record import HistoryLine
from agent.report.records.jsonl_file import compute_line_spans, in_time_order
from agent.report.status_document import FIXED_NODES_LABEL, NodeChange

_MAX_LISTED_CHANGES: Final = 3
"""The most causes that the comparison lists by name."""
_MIN_CHANGE_FRACTION: Final = 0.01
"""A cause has changed if its cost differs by more than this fraction of the period's total."""
_ROUNDING_TOLERANCE: Final = 0.001
"""The causes of a line are rounded, so their sum may fall short of its cost by this fraction."""
_MAX_COMPARED_PERIOD: Final = timedelta(days=366)

type Span = tuple[datetime, datetime, HistoryLine]
"""The begin and the end of the time during which a line applies, and the line."""


class CostChange(msgspec.Struct, frozen=True, rename="camel"):
    """What one cause has cost in a period, and in the period before."""

    cause: str
    """Its kind and name, or ``FIXED_NODES_LABEL`` for the nodes that Joinery did not launch."""
    cost: float
    before: float
    """The cost in the earlier period, scaled to the recorded length of the later one."""


class PeriodCosts(msgspec.Struct, frozen=True, rename="camel"):
    """The costs of a period, in dollars at list price."""

    began: datetime
    ended: datetime
    seen_seconds: float
    """How much of the period is recorded. The rest is not counted."""
    total: float
    idle: float
    """The cost of capacity that no pod requested, without headroom."""
    spot_saved: float
    """How much less the spot instances cost than they would have on demand."""
    pools: dict[str, dict[str, float]]
    """The cost by NodePool and capacity type. Nodes that Joinery did not launch have an empty pool name."""
    namespaces: dict[str, float]
    launched: int = msgspec.field(name="bought")
    """The number of nodes that were launched."""
    removed: int
    waits: PodWaitStats | None = None
    """The pods' waits for a node that ended in the period. None if they were not recorded."""
    waits_since: datetime | None = None
    """When the recording of waits began; None unless that was later than ``began``."""
    unpriced_seconds: float = 0
    """For how much of the period the costs leave out nodes whose price was not known."""
    headroom: dict[str, float] = {}
    """The cost of headroom, by the NodePool or CapacityBuffer that requested it."""
    causes: dict[str, float] = {}
    """The whole cost of the nodes that Joinery launched, by cause, highest first."""
    changed: tuple[CostChange, ...] | None = None
    """The causes that changed most since the period before, then the others as ``OTHERS`` if their sum changed too.

    None if too little of the earlier period is recorded.
    """
    estimated_seconds: float = 0
    """For how much of the period nodes are counted at the prices of another region, ``prices_of``."""
    prices_of: str = ""


def sum_period_costs(entries: Sequence[HistoryLine], since: datetime | None, until: datetime) -> PeriodCosts | None:
    """Return the total costs between ``since`` and ``until``, or None if no entry covers that period.

    If ``since`` is None, the period begins with the first entry.
    """
    ordered_entries = in_time_order(entries)
    period = compute_line_spans(ordered_entries, since, until)
    if not period:
        return None
    recorded_from, _, first_entry = period[0]
    _, recorded_until, _ = period[-1]
    requested_from = since or recorded_from  # before ``recorded_from`` if the history begins later or with a gap

    totals = _Totals()
    for begin, end, entry in period:
        totals.add(entry, seconds=(end - begin).total_seconds())
    # A CapacityBuffer's headroom also counts for its namespace. A NodePool has no namespace.
    for requester, cost in totals.headroom.items():
        if namespace := namespace_of(requester):
            totals.namespaces[namespace] += cost

    node_changes = _node_changes(ordered_entries, requested_from, until)

    waits, waits_since = _sum_waits(ordered_entries, first_entry, recorded_from, until)

    causes = _highest_first(_cost_by_cause(period))
    compared_length = min(until - requested_from, _MAX_COMPARED_PERIOD)
    previous_period = compute_line_spans(ordered_entries, requested_from - compared_length, requested_from)

    return PeriodCosts(
        began=recorded_from,
        ended=recorded_until,
        seen_seconds=totals.seconds,
        total=sum(sum(by_capacity_type.values()) for by_capacity_type in totals.pools.values()),
        idle=max(0.0, totals.idle - sum(totals.headroom.values())),
        spot_saved=totals.spot_saved,
        pools={pool: dict(by_capacity_type) for pool, by_capacity_type in totals.pools.items()},
        namespaces=_highest_first(totals.namespaces),
        launched=sum(1 for change in node_changes if change.action == "bought"),
        removed=sum(1 for change in node_changes if change.action == "removed"),
        waits=waits,
        waits_since=waits_since,
        unpriced_seconds=_seconds_where(period, lambda entry: bool(entry.unpriced_nodes) or not entry.is_known),
        estimated_seconds=_seconds_where(period, lambda entry: entry.is_estimate),
        prices_of=max(entry.prices_of for _, _, entry in period),  # any region's name sorts after ""
        headroom=dict(totals.headroom),
        causes={cause: cost for cause, cost in causes.items() if cause != FIXED_NODES_LABEL},
        changed=_largest_changes(period, previous_period),
    )


class _Totals:
    """Running sums over the spans of a period. Costs are in dollars."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.idle = 0.0
        """Includes the headroom."""
        self.spot_saved = 0.0
        self.pools: defaultdict[str, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))
        self.namespaces: defaultdict[str, float] = defaultdict(float)
        self.headroom: defaultdict[str, float] = defaultdict(float)

    def add(self, entry: HistoryLine, seconds: float) -> None:
        hours = seconds / 3600
        self.seconds += seconds
        self.spot_saved += entry.spot_saves_per_hour * hours
        for share in entry.shares:
            self.pools[share.node_pool][share.capacity_type] += share.price_per_hour * hours
            self.idle += share.idle_per_hour * hours
        for namespace, price in entry.namespaces.items():
            self.namespaces[namespace] += price * hours
        for requester, price in entry.headroom.items():
            self.headroom[requester] += price * hours


def _sum_waits(
    entries: Iterable[HistoryLine], first_entry: HistoryLine, since: datetime, until: datetime
) -> tuple[PodWaitStats | None, datetime | None]:
    """Return ``PeriodCosts.waits`` and ``PeriodCosts.waits_since``, for a period that begins with ``first_entry``."""
    # Lines of old releases have no waits, which must not be mistaken for "no pod waited".
    entries_with_waits = [entry for entry in entries if entry.waits is not None and since <= entry.at <= until]
    if not entries_with_waits:
        return None, None
    waits = sum((entry.waits for entry in entries_with_waits if entry.waits), start=PodWaitStats())
    has_recording_begun_later = first_entry.waits is None
    return waits, entries_with_waits[0].at if has_recording_begun_later else None


def _node_changes(entries: Iterable[HistoryLine], since: datetime, until: datetime) -> list[NodeChange]:
    """Return the launches and removals of nodes between two times. Instances that build images are not nodes."""
    changes = []
    for entry in entries:
        changes += [change for change in entry.changes if since <= change.at <= until and not change.is_builder]
    return changes


def _highest_first(costs: Mapping[str, float]) -> dict[str, float]:
    return {name: costs[name] for name in sorted(costs, key=lambda name: -costs[name])}


def _seconds_where(period: Iterable[Span], condition: Callable[[HistoryLine], bool]) -> float:
    return sum((end - begin).total_seconds() for begin, end, entry in period if condition(entry))


def _cost_by_cause(period: Iterable[Span]) -> dict[str, float]:
    """Return the dollars of each cause, including ``FIXED_NODES_LABEL``. They add up to the total of the spans."""
    costs: defaultdict[str, float] = defaultdict(float)
    for begin, end, entry in period:
        hours = (end - begin) / HOUR
        fixed_per_hour = sum(share.price_per_hour for share in entry.shares if not share.node_pool)
        costs[FIXED_NODES_LABEL] += fixed_per_hour * hours

        causes = entry.causes or {}
        for cause, price in causes.items():
            costs[cause] += price * hours

        # Lines of old releases have no causes, or only the largest ones.
        unrecorded_per_hour = entry.per_hour - fixed_per_hour - sum(causes.values())
        if unrecorded_per_hour > _ROUNDING_TOLERANCE * entry.per_hour:
            costs[UNRECORDED] += unrecorded_per_hour * hours
    return costs


def _largest_changes(period: Sequence[Span], previous_period: Sequence[Span]) -> tuple[CostChange, ...] | None:
    """Return the causes whose cost differs most between two periods.

    Returns None if the period has no comparable spans, or if the previous period has less than half as many hours.
    """
    period = _comparable_spans(period)
    previous_period = _comparable_spans(previous_period)
    if not any(entry.is_estimate for _, _, entry in period):
        # Against another region's prices, every cause would seem to have changed.
        previous_period = [(begin, end, entry) for begin, end, entry in previous_period if not entry.is_estimate]
    if not period or _total_hours(previous_period) < _total_hours(period) / 2:
        return None

    scale = _total_hours(period) / _total_hours(previous_period)  # 24 hours against 12 recorded ones: twice their cost
    costs = _cost_by_cause(period)
    previous_costs = {cause: cost * scale for cause, cost in _cost_by_cause(previous_period).items()}
    min_change = _MIN_CHANGE_FRACTION * sum(costs.values())

    # A cause keeps its own name only if it has clearly changed; otherwise it is grouped with its namespace.
    # A line names only its largest causes. If a cause drops out of that list, it seems to cost 0 although it still
    # runs. So a difference must also exceed the most that a cause can have cost without being named.
    uncertainty = max(_max_hidden_cost(period), _max_hidden_cost(previous_period) * scale)
    differences = _absolute_differences(costs, previous_costs)
    named = {cause for cause in prominent_causes(differences) if differences[cause] > min_change + uncertainty}
    costs = grouped_by_namespace(costs, named)
    previous_costs = grouped_by_namespace(previous_costs, named)

    # List the largest changes. They are removed from both mappings, so that what is left there is ``OTHERS``.
    differences = _absolute_differences(costs, previous_costs)
    changes = []
    for cause in largest_first(differences)[:_MAX_LISTED_CHANGES]:
        if differences[cause] > min_change:
            changes.append(CostChange(cause, costs.pop(cause, 0), previous_costs.pop(cause, 0)))
    others = CostChange(OTHERS, sum(costs.values()), sum(previous_costs.values()))
    if abs(others.cost - others.before) > min_change:
        changes.append(others)
    return tuple(changes)


def _comparable_spans(period: Iterable[Span]) -> list[Span]:
    """Return the spans that have both prices and causes. Lines of old releases have no causes."""
    return [(begin, end, entry) for begin, end, entry in period if entry.causes is not None and entry.is_known]


def _total_hours(period: Iterable[Span]) -> float:
    return sum((end - begin) / HOUR for begin, end, _ in period)


def _max_hidden_cost(period: Iterable[Span]) -> float:
    """Return the most dollars that any one cause can have cost while it was too small for the lines to name it.

    A line names only the ``MAX_CAUSES_PER_LINE`` largest causes, so any other costs at most as much as the last of
    those.
    """
    cost = 0.0
    for begin, end, entry in period:
        prices = sorted((entry.causes or {}).values(), reverse=True)
        if len(prices) >= MAX_CAUSES_PER_LINE:
            cost += prices[MAX_CAUSES_PER_LINE - 1] * ((end - begin) / HOUR)
    return cost


def _absolute_differences(costs: Mapping[str, float], previous_costs: Mapping[str, float]) -> dict[str, float]:
    all_causes = {*costs, *previous_costs}
    return {cause: abs(costs.get(cause, 0) - previous_costs.get(cause, 0)) for cause in all_causes}
