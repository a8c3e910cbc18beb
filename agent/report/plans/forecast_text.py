"""Formats what edited manifests would change in a running cluster, for `joinery plan`, as text and as JSON.

One plan shows only the next step, but an edit may replace nodes over days, as disruption budgets allow. So the command
simulates the coming days twice: ``before`` is the forecast without the edits, and ``after`` is the one with them. This
module shows their ``ForecastDifference``, in the same rows as ``plan_text``.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from agent.core.forecast.future_cycles import HORIZON, Forecast, ForecastDifference, ForecastEvent
from agent.model import names
from agent.model.actions import DisruptNode, Launch
from agent.model.reasons import pluralize
from agent.model.times import rfc3339
from agent.report.formatting.json_output import Json, nano_usd_to_dollars
from agent.report.plans.plan_text import (
    Row,
    blocked_row,
    disruption_row,
    format_hourly_price,
    launch_row,
    table,
    unschedulable_rows,
)

DAYS: Final = HORIZON.days
"""How many days a forecast covers."""


def render(
    before: Forecast,
    after: Forecast,
    difference: ForecastDifference,
    *,
    colour: bool = False,
    unknown: Sequence[str] = (),
) -> str:
    """Return the effect of edited manifests as text.

    The launches and disruptions that the edits add or prevent come first, grouped by time. Blocked disruptions,
    unschedulable pods and a summary follow. ``unknown`` names the kinds of EC2 resources, such as subnets, that the
    edits select but that were not looked up.
    """
    added_rows = [_event_row(event) for event in difference.added]
    prevented_rows = [_event_row(event) for event in difference.dropped]
    final_rows = [blocked_row(blocked, pool="") for blocked in difference.blocked]
    final_rows += unschedulable_rows(difference.scheduling_failures)

    # All rows are formatted as one table and then split again, so that the columns line up across the sections.
    # The split relies on ``table`` returning exactly one line for each row.
    table_lines = table([*added_rows, *prevented_rows, *final_rows], colour=colour)
    prevented_start = len(added_rows)
    final_start = prevented_start + len(prevented_rows)

    lines = _with_time_headings(difference.added, table_lines[:prevented_start])
    if prevented_rows:
        lines.append("Prevented by the edits:")
        lines += _with_time_headings(difference.dropped, table_lines[prevented_start:final_start])
    if final_rows:
        lines += ["At the end of the forecast:", *table_lines[final_start:]]

    # If something was not looked up, an empty difference does not prove that the edits change nothing.
    if not unknown or not difference.is_empty:
        lines.append(_summary(before, after, difference))
    if unknown:
        what = "what else" if lines else "what"
        lines.append(
            f"Cannot tell {what} the edits change: the {' and '.join(unknown)} that the edited manifests select were "
            "not looked up in EC2. Every node that no longer matches the edited manifests will be replaced."
        )
    return "\n".join(lines) + "\n"


def document(before: Forecast, after: Forecast, difference: ForecastDifference) -> Json:
    """Return the effect of edited manifests as fields for a plan's JSON."""
    return {
        "added": [_event_json(event) for event in difference.added],
        "dropped": [_event_json(event) for event in difference.dropped],
        "podsMoved": {"without": len(before.evicted_pods), "with": len(after.evicted_pods)},
        "blocked": [
            {"node": blocked.node, "reason": blocked.reason, "message": blocked.message}
            for blocked in difference.blocked
        ],
        "unschedulable": sorted(failure.pod for failure in difference.scheduling_failures),
        "pricePerHour": {
            "without": nano_usd_to_dollars(before.price_nano_usd),
            "with": nano_usd_to_dollars(after.price_nano_usd),
        },
        "rests": after.has_settled,
    }


def _event_row(event: ForecastEvent) -> Row:
    """Return the table row for a launch or disruption that the forecast predicts."""
    action = event.action
    if isinstance(action, Launch):
        return launch_row(action, event.placeholders)
    instance_type = event.claim.meta.labels.get(names.INSTANCE_TYPE, "") if event.claim is not None else ""
    # A plan's row shows the net saving of a disruption. A forecast shows the price of the removed node instead.
    return disruption_row(action, instance_type)._replace(price=format_hourly_price(-event.price_nano_usd))


def _with_time_headings(events: Iterable[ForecastEvent], lines: list[str]) -> list[str]:
    """Return ``lines``, which has one line per event, with a heading wherever the time changes."""
    result = []
    previous_time = None
    for event, line in zip(events, lines, strict=True):
        if event.at != previous_time:
            result.append(f"{event.at:%a %Y-%m-%d %H:%M} UTC:")
            previous_time = event.at
        result.append(line)
    return result


def _event_json(event: ForecastEvent) -> Json:
    action = event.action
    common: Json = {"at": rfc3339(event.at), "reason": action.reason.code, "message": action.reason.message}
    if isinstance(action, DisruptNode):
        node = action.node.name if action.node is not None else None
        return common | {"action": "disrupt", "node": node, "nodeClaim": action.claim.name, "nodePool": action.pool}
    return common | {
        "action": "launch",
        "nodePool": action.draft.pool,
        "instanceType": action.instance_type,
        "zone": action.zone,
        "capacityType": action.capacity_type,
        "price": nano_usd_to_dollars(action.price_nano_usd),
        "pods": action.pods,
    }


def _summary(before: Forecast, after: Forecast, difference: ForecastDifference) -> str:
    """Return the closing line, which sums up the effect of the edits: launches, disruptions, moved pods and cost."""
    price_without = before.price_nano_usd
    price_with = after.price_nano_usd
    moves_no_other_pods = after.evicted_pods <= before.evicted_pods  # a subset test on sets of pods
    if difference.is_empty and moves_no_other_pods:
        return f"The edits change nothing within {DAYS} days: {format_hourly_price(price_with)} with and without them."

    launch_count = sum(isinstance(event.action, Launch) for event in difference.added)
    disruption_count = len(difference.added) - launch_count
    blocked_nodes = {blocked.node for blocked in difference.blocked}
    problems = ""
    if blocked_nodes:
        problems += f"Nodes whose removal is blocked: {len(blocked_nodes)}. "
    if difference.scheduling_failures:
        problems += f"Unschedulable pods: {len(difference.scheduling_failures)}. "

    # ``has_settled`` is false if the simulation was cut off while the cluster was still changing.
    when = "in the end" if after.has_settled else "when the forecast stopped (still changing)"
    price_change = format_hourly_price(price_with - price_without, sign=True)
    return (
        f"The edits launch {pluralize(launch_count, 'node')} and disrupt {disruption_count}. Evicted pods: "
        f"{len(after.evicted_pods)} with the edits, {len(before.evicted_pods)} without. {problems}Cost: "
        f"{format_hourly_price(price_with)} {when}, {format_hourly_price(price_without)} without the edits "
        f"({price_change})."
    )
