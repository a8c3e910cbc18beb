"""Formats the totals of observe mode, as text and as JSON."""

from collections import defaultdict
from datetime import timedelta

import msgspec

from agent.model.reasons import count
from agent.model.times import rfc3339
from agent.report.formatting.json_output import API_VERSION, Json, dollars
from agent.report.formatting.money_and_units import DAY, HOUR, MINUTE
from agent.report.records.dry_run_totals import Account, Period, Unwanted, Wanted
from agent.report.status_document import HOURS_PER_MONTH


def text(account: Account) -> str:
    """Return the observe-mode report as text.

    It lists the nodes that would have been launched and removed. It also gives the cost of the nodes that Joinery did
    not launch.
    """
    whole = (account.ended - account.began).total_seconds()
    lines = [
        f"Observed from {rfc3339(account.began)} to {rfc3339(account.ended)}: {_duration_text(account.seen_seconds)}."
    ]
    if whole - account.seen_seconds > 1:
        lines.append(
            f"The record lacks {_duration_text(whole - account.seen_seconds)} of that time, which is not counted."
        )
    lines += ["", *_launch_lines(account.bought), *_removal_lines(account.removed)]
    fixed = dollars(account.fixed_nano_usd)
    hourly = fixed / (account.seen_seconds / HOUR)
    if fixed or not account.unpriced:
        lines.append(f"The fixed nodes cost {_money(fixed)} in that time, ${hourly:.4f} an hour at list price.")
    if account.unpriced:
        subject = "The prices of some of these are not known" if fixed else "No fixed node's price is known"
        lines.append(f"{subject}: {', '.join(account.unpriced)}.")
    if account.most_refused:
        pods = count(account.most_refused, "pod")
        lines.append(f"Up to {pods} could not get a node; to see why: `joinery explain pod/NAME`")
    return "\n".join(lines)


def _launch_lines(periods: tuple[Period, ...]) -> list[str]:
    """Return report lines about the nodes that would have been launched.

    There is one line, with its cost, for each combination of instance type, capacity type and pool.
    """
    if not periods:
        return ["It would not have bought anything."]
    total = dollars(sum(s.nano_usd for s in periods))
    together = _duration_text(sum(s.seconds for s in periods))
    lines = [
        f"It would have bought {count(len(periods), 'node')} for {together} in total, at a cost of {_money(total)}:"
    ]
    groups: defaultdict[tuple[str, str, str], list[Period]] = defaultdict(list)
    for period in periods:
        assert isinstance(period.what, Wanted)
        groups[period.what.instance_type, period.what.capacity_type, period.what.node_pool].append(period)
    for (kind, capacity_type, pool), group in sorted(groups.items()):
        price = dollars(group[0].what.price_nano_usd)
        spent = dollars(sum(s.nano_usd for s in group))
        still = sum(s.lasts for s in group)
        lines.append(
            f"  {len(group)} x {kind} {capacity_type} of pool {pool} at ${price:.4f}/h: "
            f"{_duration_text(sum(s.seconds for s in group))}, {_money(spent)}"
            + (f"; {still} still wanted" if still else "")
        )
    kept = (
        dollars(sum(_most_at_once(group) * group[0].what.price_nano_usd for group in groups.values())) * HOURS_PER_MONTH
    )
    lines.append(f"  Running the highest number of each all the time would cost ${kept:.2f} a month.")
    lines.append("  Booting, consolidateAfter and draining add a few minutes for each node.")
    return lines


def _most_at_once(periods: list[Period]) -> int:
    """Return the largest number of periods that overlap at any moment."""
    edges = sorted(
        [(s.began, 1) for s in periods] + [(s.began + timedelta(seconds=s.seconds), -1) for s in periods],
    )
    highest = now = 0
    for _, step in edges:
        now += step
        highest = max(highest, now)
    return highest


def _removal_lines(periods: tuple[Period, ...]) -> list[str]:
    """Return lines that list the nodes that would have been removed, and what keeping them cost."""
    if not periods:
        return ["It would not have removed any nodes."]
    total = dollars(sum(s.nano_usd for s in periods))
    lines = [f"It would have removed {count(len(periods), 'node')}, which cost {_money(total)} since:"]
    for period in periods:
        assert isinstance(period.what, Unwanted)
        lines.append(
            f"  {period.what.node} ({period.what.instance_type}) from {rfc3339(period.began)}: {period.what.why}"
        )
    return lines


def document(account: Account) -> Json:
    """Return the observe-mode report as JSON, with prices in dollars."""
    return {
        "apiVersion": API_VERSION,
        "kind": "ObservationReport",
        "from": rfc3339(account.began),
        "to": rfc3339(account.ended),
        "seenSeconds": account.seen_seconds,
        "bought": [_period_json(s) for s in account.bought],
        "removed": [_period_json(s) for s in account.removed],
        "fixedCost": dollars(account.fixed_nano_usd),
        "unpricedTypes": account.unpriced,
        "mostUnschedulablePods": account.most_refused,
    }


def _period_json(period: Period) -> dict[str, object]:
    about: dict[str, object] = msgspec.to_builtins(period.what)
    about["price"] = dollars(period.what.price_nano_usd)
    del about["priceNanoUsd"]
    times = {"from": rfc3339(period.began), "seconds": period.seconds, "lasts": period.lasts}
    return about | times | {"cost": dollars(period.nano_usd)}


def _money(usd: float) -> str:
    return f"${usd:.2f}" if usd >= 1 or not usd else f"${usd:.4f}"


def _duration_text(seconds: float) -> str:
    """Format a duration in words, such as ``45 seconds`` or ``2.5 hours``."""
    if seconds < 2 * MINUTE:
        return f"{seconds:.0f} seconds"
    if seconds < 2 * HOUR:
        return f"{seconds / MINUTE:.0f} minutes"
    return f"{seconds / HOUR:.1f} hours" if seconds < 3 * DAY else f"{seconds / DAY:.1f} days"
