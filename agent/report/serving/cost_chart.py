"""Lays out the status page's chart of the last weeks, which ``weeks.html`` draws as SVG.

Each day has a bar, with the cost of the fixed nodes (those that Joinery did not launch) at the bottom and that of
Joinery's nodes on top. Below the bars is the number of nodes, hour by hour.

A *replay* simulates the recorded pods with edited manifests (`joinery report --with FILE --publish`). If there is one,
each day gets a second bar with what it would have cost. In SVG, y grows downward, so 0 is the top of the chart.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.report.records.daily_costs import DAY, HOUR, HOURLY_RETENTION, HourlyTotals, TotalsByHour, sum_by_day
from agent.report.records.replay_comparison import ReplaySummary

HEIGHT: Final = 100
"""The height of a chart, in SVG units."""
DAY_WIDTH: Final = 10
"""The width of one day, in SVG units."""
MIN_DAYS: Final = 2
"""With fewer days there is nothing to compare, and so no chart."""
MIN_SAVED_SHARE: Final = 0.01
"""Savings of this fraction or less are not shown."""
MIN_UNPRICED_SHARE: Final = 0.001
"""Prices that are missing for this fraction of the time or less are not mentioned. Each start lacks them briefly."""
_MIN_SCALE_DOLLARS: Final = 0.001
"""Avoids a division by zero if no day has cost anything."""


class BarSegment(msgspec.Struct, frozen=True):
    """A segment of a bar: its top edge and its height."""

    y: float
    height: float


class Bar(msgspec.Struct, frozen=True):
    """The bar of one day."""

    at: datetime
    x: int
    """The left edge."""
    sums: HourlyTotals
    """The totals of the whole day."""
    fixed: BarSegment
    launched: BarSegment
    edited: float | None = None
    """The day's cost in dollars with the edited manifests, or None unless the whole day was replayed."""
    replay: BarSegment | None = None
    """The bar of ``edited``."""


class CostChart(msgspec.Struct, frozen=True):
    """The chart's data. The template uses these field names."""

    width: int
    bars: tuple[Bar, ...]
    most: float
    """The cost of the highest bar, in dollars."""
    nodes: str
    """The SVG path of the node count per hour."""
    fewest_nodes: float
    most_nodes: float
    total: float
    """The cost of the whole period, in dollars."""
    seen: timedelta
    """For how much of the period a daemon was running and knew prices."""
    lacks_prices: bool
    """Whether ``total`` lacks nodes whose price was not known."""
    saved: float
    """The dollars saved against the fixed nodes from before Joinery; 0 if that is negligible or not known."""
    replay: ReplaySummary | None


def build_cost_chart(hours: TotalsByHour, replay: ReplaySummary | None, now: datetime) -> CostChart | None:
    """Return the chart of daily costs and node counts, or None if fewer than ``MIN_DAYS`` days are known."""
    totals_by_day = sum_by_day(hours)
    if replay is not None and now - replay.ended >= HOURLY_RETENTION:
        replay = None  # older than the period that the chart shows
    edited_costs = dict(_edited_day_costs(replay, totals_by_day)) if replay is not None else {}
    known_days = sorted(totals_by_day.keys() | edited_costs.keys())
    shown_days = [day for day in known_days if now - day < HOURLY_RETENTION]
    if len(shown_days) < MIN_DAYS:
        return None
    first_day = shown_days[0]

    costs = [totals_by_day.get(day, HourlyTotals()).cost for day in shown_days]
    costs += [edited_costs.get(day, 0) for day in shown_days]
    max_cost = max(*costs, _MIN_SCALE_DOLLARS)

    bars = []
    for day in shown_days:
        totals = totals_by_day.get(day, HourlyTotals())
        edited_cost = edited_costs.get(day)
        bar = Bar(
            at=day,
            x=DAY_WIDTH * ((day - first_day) // DAY),
            sums=totals,
            fixed=_segment(totals.fixed, max_cost),
            launched=_segment(totals.launched, max_cost, cost_below=totals.fixed),
            edited=edited_cost,
            replay=_segment(edited_cost, max_cost) if edited_cost is not None else None,
        )
        bars.append(bar)

    node_counts = [hour.nodes for hour in hours.values()]
    max_nodes = max(node_counts, default=0)
    period = sum(hours.values(), HourlyTotals())
    baseline_cost = period.cost + period.saved
    day_count = (shown_days[-1] - first_day) // DAY + 1
    return CostChart(
        width=DAY_WIDTH * day_count,
        bars=tuple(bars),
        most=max_cost,
        nodes=" ".join(_node_count_path(hours, first_day, max_nodes)),
        fewest_nodes=min(node_counts, default=0),
        most_nodes=max_nodes,
        total=period.cost,
        seen=timedelta(seconds=period.seconds),
        lacks_prices=period.unpriced_seconds > MIN_UNPRICED_SHARE * period.seconds,
        saved=period.saved if period.saved > MIN_SAVED_SHARE * baseline_cost else 0,
        replay=replay,
    )


def _segment(cost: float, max_cost: float, cost_below: float = 0) -> BarSegment:
    """Return the segment for a cost that is stacked on ``cost_below``, in a chart whose top is ``max_cost``."""
    top = HEIGHT * (1 - (cost_below + cost) / max_cost)
    height = HEIGHT * cost / max_cost
    return BarSegment(round(top, 1), round(height, 1))


def _edited_day_costs(replay: ReplaySummary, totals_by_day: TotalsByHour) -> Iterator[tuple[datetime, float]]:
    """Yield (day, dollars): what each day would have cost with the edited manifests."""
    for day in replay.days:
        is_fully_replayed = replay.began <= day.at and day.at + DAY <= replay.ended
        if not is_fully_replayed:
            continue  # it would look too cheap
        # A replay is a simplified simulation. So its result is corrected by the ratio of the day's real cost to
        # `day.cost`, which is the simulated cost without the edits. Real $12, simulated $10 and edited $5 give $6.
        real_cost = totals_by_day.get(day.at, HourlyTotals()).cost
        correction = real_cost / day.cost if real_cost and day.cost else 1
        yield day.at, day.edited * correction


def _node_count_path(hours: TotalsByHour, start: datetime, max_nodes: float) -> Iterator[str]:
    """Yield the pieces of an SVG path that draws the hourly node counts as a filled step chart.

    The chart has gaps where no daemon was running. Its left edge is the time ``start``, and its top is ``max_nodes``.
    """
    # In a path, M moves to a point, V and H draw vertical and horizontal lines, and Z closes the shape.
    close_shape = f"V{HEIGHT}Z"
    hour_width = DAY_WIDTH * (HOUR / DAY)
    previous_hour: datetime | None = None
    for hour in sorted(hour for hour in hours if hour >= start):
        x = DAY_WIDTH * ((hour - start) / DAY)
        y = HEIGHT * (1 - hours[hour].nodes / max_nodes) if max_nodes else HEIGHT
        begin_shape = f"M{x:.2f},{HEIGHT}"
        if previous_hour is None:
            yield begin_shape
        elif hour - previous_hour > HOUR:
            yield close_shape + begin_shape
        yield f"V{y:.0f}H{x + hour_width:.2f}"
        previous_hour = hour
    if previous_hour is not None:
        yield close_shape
