"""Formats the report of a dry run for `joinery report`, as text and as JSON.

The report says which nodes Joinery would have launched and removed, and what that would have cost. For comparison, it
gives the cost of the fixed nodes, which are those that Joinery did not launch. ``dry_run_totals`` computes the figures.
"""

from collections import defaultdict
from collections.abc import Iterable
from datetime import timedelta

import msgspec

from agent.model.reasons import pluralize
from agent.model.times import rfc3339
from agent.report.formatting.json_output import API_VERSION, Json, nano_usd_to_dollars
from agent.report.formatting.money_and_units import DAY, HOUR, MINUTE
from agent.report.records.dry_run_totals import DryRunLaunch, DryRunPeriod, DryRunRemoval, DryRunTotals
from agent.report.status_document import HOURS_PER_MONTH


def format_dry_run_text(totals: DryRunTotals) -> str:
    """Return the report as text."""
    lines = [
        *_observed_time_lines(totals),
        "",
        *_launch_lines(totals.launched),
        *_removal_lines(totals.removed),
        *_fixed_node_lines(totals),
    ]
    if totals.most_refused:
        pods = pluralize(totals.most_refused, "pod")
        lines.append(f"Up to {pods} could not get a node; to see why: `joinery explain pod/NAME`")
    return "\n".join(lines)


def _observed_time_lines(totals: DryRunTotals) -> list[str]:
    observed_time = _duration_text(totals.seen_seconds)
    lines = [f"Observed from {rfc3339(totals.began)} to {rfc3339(totals.ended)}: {observed_time}."]
    missing_seconds = (totals.ended - totals.began).total_seconds() - totals.seen_seconds
    if missing_seconds > 1:
        lines.append(f"The record lacks {_duration_text(missing_seconds)} of that time, which is not counted.")
    return lines


def _fixed_node_lines(totals: DryRunTotals) -> list[str]:
    cost = nano_usd_to_dollars(totals.fixed_nano_usd)
    hourly_cost = cost / (totals.seen_seconds / HOUR)
    lines = []
    # A cost of 0 would be misleading if it only means that no price is known.
    if cost or not totals.unpriced:
        lines.append(f"The fixed nodes cost {_money(cost)} in that time, ${hourly_cost:.4f} an hour at list price.")
    if totals.unpriced:
        subject = "The prices of some of these are not known" if cost else "No fixed node's price is known"
        lines.append(f"{subject}: {', '.join(totals.unpriced)}.")
    return lines


def _launch_lines(periods: tuple[DryRunPeriod, ...]) -> list[str]:
    """Return the lines about the nodes that would have been launched. Each period stands for one node.

    There is one line, with its cost, for each combination of instance type, capacity type and pool.
    """
    if not periods:
        return ["Joinery would not have launched any nodes."]
    nodes = pluralize(len(periods), "node")
    lines = [
        f"Joinery would have launched {nodes} for {_total_time(periods)} in total, at a cost of {_total_cost(periods)}:"
    ]

    groups: defaultdict[tuple[str, str, str], list[DryRunPeriod]] = defaultdict(list)
    for period in periods:
        launch = period.what
        assert isinstance(launch, DryRunLaunch)
        groups[launch.instance_type, launch.capacity_type, launch.node_pool].append(period)

    peak_nano_usd_per_hour = 0
    for (instance_type, capacity_type, pool), group in sorted(groups.items()):
        price_nano_usd = group[0].what.price_nano_usd  # spot prices within a group may differ; totals use each one's
        peak_nano_usd_per_hour += _peak_node_count(group) * price_nano_usd
        ongoing_count = sum(1 for period in group if period.lasts)
        ongoing_note = f"; {ongoing_count} still needed" if ongoing_count else ""
        lines.append(
            f"  {len(group)} x {instance_type} {capacity_type} in NodePool {pool} "
            f"at ${nano_usd_to_dollars(price_nano_usd):.4f}/h: "
            f"{_total_time(group)}, {_total_cost(group)}{ongoing_note}"
        )

    peak_per_month = nano_usd_to_dollars(peak_nano_usd_per_hour) * HOURS_PER_MONTH
    lines.append(
        f"  Keeping the peak number of nodes of each instance type running would cost ${peak_per_month:.2f} a month."
    )
    lines.append("  Booting, consolidateAfter and draining add a few minutes for each node.")
    return lines


def _peak_node_count(periods: list[DryRunPeriod]) -> int:
    """Return the largest number of periods that overlap at any moment."""
    starts = [(period.began, 1) for period in periods]
    ends = [(period.began + timedelta(seconds=period.seconds), -1) for period in periods]
    running = 0
    peak = 0
    # At equal times an end sorts before a start, so periods that only touch do not overlap.
    for _, change in sorted(starts + ends):
        running += change
        peak = max(peak, running)
    return peak


def _removal_lines(periods: tuple[DryRunPeriod, ...]) -> list[str]:
    """Return lines that list the nodes that would have been removed, and what keeping them cost."""
    if not periods:
        return ["Joinery would not have removed any nodes."]
    lines = [
        f"Joinery would have removed {pluralize(len(periods), 'node')}, which cost {_total_cost(periods)} since then:"
    ]
    for period in periods:
        removal = period.what
        assert isinstance(removal, DryRunRemoval)
        lines.append(f"  {removal.node} ({removal.instance_type}) from {rfc3339(period.began)}: {removal.why}")
    return lines


def build_dry_run_json(totals: DryRunTotals) -> Json:
    """Return the report as JSON, with prices in dollars."""
    return {
        "apiVersion": API_VERSION,
        "kind": "ObservationReport",
        "from": rfc3339(totals.began),
        "to": rfc3339(totals.ended),
        "seenSeconds": totals.seen_seconds,
        "bought": [_period_json(period) for period in totals.launched],
        "removed": [_period_json(period) for period in totals.removed],
        "fixedCost": nano_usd_to_dollars(totals.fixed_nano_usd),
        "unpricedTypes": totals.unpriced,
        "mostUnschedulablePods": totals.most_refused,
    }


def _period_json(period: DryRunPeriod) -> dict[str, object]:
    # Every field of ``DryRunLaunch`` or ``DryRunRemoval`` becomes a key that users' programs read.
    node_fields: dict[str, object] = msgspec.to_builtins(period.what)
    del node_fields["priceNanoUsd"]
    return node_fields | {
        "price": nano_usd_to_dollars(period.what.price_nano_usd),
        "from": rfc3339(period.began),
        "seconds": period.seconds,
        "lasts": period.lasts,
        "cost": nano_usd_to_dollars(period.nano_usd),
    }


def _total_time(periods: Iterable[DryRunPeriod]) -> str:
    return _duration_text(sum(period.seconds for period in periods))


def _total_cost(periods: Iterable[DryRunPeriod]) -> str:
    return _money(nano_usd_to_dollars(sum(period.nano_usd for period in periods)))


def _money(usd: float) -> str:
    """Format dollars, with four decimals for an amount between 0 and 1."""
    return f"${usd:.2f}" if usd >= 1 or usd == 0 else f"${usd:.4f}"


def _duration_text(seconds: float) -> str:
    """Format a duration in words, such as ``45 seconds`` or ``2.5 hours``."""
    if seconds < 2 * MINUTE:
        return f"{seconds:.0f} seconds"
    if seconds < 2 * HOUR:
        return f"{seconds / MINUTE:.0f} minutes"
    if seconds < 3 * DAY:
        return f"{seconds / HOUR:.1f} hours"
    return f"{seconds / DAY:.1f} days"
