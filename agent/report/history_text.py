"""Formats the history of launched and removed nodes, as text and as JSON."""

from collections.abc import Sequence
from datetime import datetime

import msgspec

from agent.model.reasons import count, duration
from agent.report import fleet as f
from agent.report.amounts import usd
from agent.report.columns import aligned
from agent.report.history import Entry
from agent.report.json_text import API_VERSION, pretty


def history_table(entries: Sequence[Entry], since: datetime) -> str:
    """Return a table of the launches and removals since ``since``, oldest first, and a summary line.

    Each row also has the cluster's hourly cost after the change.
    """
    rows = [("UTC", "", "NODECLAIM", "POOL", "TYPE", "PRICE", "CLUSTER", "WHY")]
    listed = [(change, entry) for entry in entries for change in entry.changes if change.at >= since]
    for change, entry in sorted(listed, key=lambda pair: pair[0].at):
        rows.append(
            (
                f"{change.at:%m-%d %H:%M:%S}",
                change.action,
                change.node,
                change.node_pool,
                f"{change.capacity_type} {change.instance_type}",
                f"{usd(change.price_per_hour)}/h",
                f"{usd(entry.per_hour)}/h",
                _reason_text(change),
            )
        )
    return (
        "\n".join([*(aligned(rows) if listed else []), _summary_line(entries, [change for change, _ in listed])]) + "\n"
    )


def _reason_text(change: f.Change) -> str:
    """Return the reason for a change. For a removal, add the node's total cost and lifetime."""
    if change.bought_at is None:
        return change.reason
    lasted = duration((change.at - change.bought_at).total_seconds())
    return f"{change.reason}; it cost {usd(change.cost)} in {lasted}"


def _summary_line(entries: Sequence[Entry], changes: Sequence[f.Change]) -> str:
    bought = [change for change in changes if change.action == "bought"]
    whole = f"{count(len(bought), 'node')} bought, {len(changes) - len(bought)} removed"
    return f"{whole}. The cluster cost {usd(entries[0].per_hour)}/h at first and {usd(entries[-1].per_hour)}/h at last."


def history_json(entries: Sequence[Entry], since: datetime) -> bytes:
    """Return the launches and removals since ``since`` as JSON, oldest first."""
    changes = [
        {**msgspec.to_builtins(change), "cost": round(change.cost, 9), "clusterPerHour": round(entry.per_hour, 9)}
        for entry in entries
        for change in entry.changes
        if change.at >= since
    ]
    body = {
        "apiVersion": API_VERSION,
        "kind": "History",
        "since": since,
        "perHourBefore": round(entries[0].per_hour, 9),
        "perHourAfter": round(entries[-1].per_hour, 9),
        "changes": sorted(changes, key=lambda change: str(change["at"])),
    }
    return pretty(body)
