"""Lays out the status page's chart of the last weeks: daily cost bars, node counts, and a replay of the same days."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.report.records.daily_costs import DAY, HOUR, HOURLY_RETENTION, HourlyTotals, TotalsByHour, sum_by_day
from agent.report.records.replay_comparison import ReplaySummary

HEIGHT: Final = 100
"""The height of a chart, in SVG units."""
SLOT: Final = 10
"""The width of one day, in SVG units."""
LEAST_SAVED: Final = 0.01
"""Savings of this fraction or less are not shown."""
LEAST_UNPRICED: Final = 0.001
"""Prices that are missing for this fraction of the time or less are not mentioned. Each start lacks them briefly."""


class BarSegment(msgspec.Struct, frozen=True):
    """A segment of a bar: its top edge and its height."""

    y: float
    height: float


class Bar(msgspec.Struct, frozen=True):
    """The bar of one day."""

    at: datetime
    x: int
    sums: HourlyTotals
    fixed: BarSegment
    launched: BarSegment
    edited: float | None = None
    """The day's cost with the edits, if the whole day was replayed."""
    replay: BarSegment | None = None


class CostChart(msgspec.Struct, frozen=True):
    """The chart's data for the page template."""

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
    """How much of the period a daemon ran and knew prices."""
    lacks_prices: bool
    """Whether ``total`` lacks nodes whose price was not known."""
    saved: float
    """How many dollars more the baseline would have cost in that time; 0 if that is negligible or there is none."""
    replay: ReplaySummary | None


def picture(hours: TotalsByHour, replay: ReplaySummary | None, now: datetime) -> CostChart | None:
    """Return the chart of daily costs and node counts, with the replay's costs if there is a recent replay.

    Returns None until there are at least two days to compare.
    """
    by_day = sum_by_day(hours)
    if replay is not None and now - replay.ended >= HOURLY_RETENTION:
        replay = None
    edited = dict(_edited_day_costs(replay, by_day)) if replay is not None else {}
    shown = [day for day in sorted(by_day.keys() | edited.keys()) if now - day < HOURLY_RETENTION]
    if len(shown) < 2:  # noqa: PLR2004 - one day cannot be compared
        return None
    first = shown[0]
    most = max(*(by_day.get(day, HourlyTotals()).cost for day in shown), *(edited.get(day, 0) for day in shown), 0.001)

    def part(below: float, cost: float) -> BarSegment:
        top, size = HEIGHT * (1 - (below + cost) / most), HEIGHT * cost / most
        return BarSegment(round(top, 1), round(size, 1))

    bars = []
    for day in shown:
        sums, other = by_day.get(day, HourlyTotals()), edited.get(day)
        drawn = part(0, other) if other is not None else None
        x = SLOT * ((day - first) // DAY)
        bars.append(Bar(day, x, sums, part(0, sums.fixed), part(sums.fixed, sums.launched), other, drawn))
    counts = [sums.nodes for sums in hours.values()]
    whole = sum(hours.values(), HourlyTotals())
    return CostChart(
        width=SLOT * ((shown[-1] - first) // DAY + 1),
        bars=tuple(bars),
        most=most,
        nodes=" ".join(_node_count_path(hours, first, max(counts, default=0))),
        fewest_nodes=min(counts, default=0),
        most_nodes=max(counts, default=0),
        total=whole.cost,
        seen=timedelta(seconds=whole.seconds),
        lacks_prices=whole.unpriced_seconds > LEAST_UNPRICED * whole.seconds,
        saved=whole.saved if whole.saved > LEAST_SAVED * (whole.cost + whole.saved) else 0,
        replay=replay,
    )


def _edited_day_costs(replay: ReplaySummary, by_day: TotalsByHour) -> Iterator[tuple[datetime, float]]:
    """Yield (day, dollars): what each day would have cost with the edited manifests.

    Days that were replayed only in part are skipped, because they would look too cheap. A replay is a simplified
    simulation. So if the day's real cost is known, the result is that cost, scaled by the change that the edits made in
    the replay.
    """
    for day in replay.days:
        if replay.began <= day.at and day.at + DAY <= replay.ended:
            cost = by_day.get(day.at, HourlyTotals()).cost
            yield day.at, day.edited * (cost / day.cost if cost and day.cost else 1)


def _node_count_path(hours: TotalsByHour, begin: datetime, most: float) -> Iterator[str]:
    """Yield the pieces of an SVG path that draws the hourly node counts as a filled step chart.

    The chart has gaps where no daemon was running. Its left edge is the time ``begin``, and its top is ``most`` nodes.
    """
    before: datetime | None = None
    for hour, sums in sorted((hour, sums) for hour, sums in hours.items() if hour >= begin):
        x, width = SLOT * ((hour - begin) / DAY), SLOT * (HOUR / DAY)
        y = HEIGHT * (1 - sums.nodes / most) if most else HEIGHT
        if before is None or hour - before > HOUR:
            yield f"{f'V{HEIGHT}Z' if before is not None else ''}M{x:.2f},{HEIGHT}"
        yield f"V{y:.0f}H{x + width:.2f}"
        before = hour
    if before is not None:
        yield f"V{HEIGHT}Z"
