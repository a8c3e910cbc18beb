"""`joinery history`: lists which nodes were launched and removed, when, why, for which pods and at what price.

The daemon appends to a history file of JSON lines, "the record". Each entry (``HistoryLine``) has the cluster's hourly
cost from then on, the launches and removals (``NodeChange``) since the previous entry, and the titles of the current
problems (``troubles``). This module turns the entries of a period into two tables, or into JSON: one of the changes,
and one of the *incidents*, which are the periods with a problem or without a record.
"""

from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import click
import msgspec
from msgspec.structs import replace

from agent.cli.admin_kubeconfig import reader_kubeconfig_option
from agent.cli.installer.git_directory_files import folder_option
from agent.cli.kubeconfig_options import echo
from agent.cli.options import Since, record_option, settings_option
from agent.cli.record_files import note_damaged_lines, settings_with_records, unreadable_record_error
from agent.model.pod_changes import RETURNED
from agent.model.reasons import format_duration, pluralize
from agent.report.formatting.columns import align_columns
from agent.report.formatting.json_output import API_VERSION, encode_indented_json
from agent.report.formatting.money_and_units import format_estimate_prefix, format_first_and_count, usd
from agent.report.records.history_gaps import gaps_between
from agent.report.records.history_record import HistoryLine, history_path
from agent.report.records.jsonl_file import in_time_order, read_lines, without_future_lines
from agent.report.status.status_text import format_hourly_cost
from agent.report.status_document import NodeChange

_RESTART_TITLE = "the daemon on this host did not run"
_GAP_TITLES = {"Restart": _RESTART_TITLE, "NotWritten": "nothing was recorded on this host"}
"""The title of the incident for a gap in the record, by the gap's reason."""
_USD_DECIMALS = 9
"""Dollar amounts in JSON are rounded to nano-dollars, the unit of Joinery's prices."""


@click.command(name="history")
@click.option(
    "--since", type=Since(), metavar="TIME|DURATION", help="Omit everything before this time.  [default: 24h]"
)
@settings_option
@record_option
@folder_option
@reader_kubeconfig_option
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def history(
    *, since: datetime | None, settings: str, record: Path | None, folder: Path, kubeconfig: str | None, output: str
) -> None:
    """List node launches and removals, with the time, the reason and the resulting cluster cost.

    A second table lists problems and gaps in the history. The daemon keeps about a month of history on its host. On
    another computer, the command fetches the history over SSH.

    Exit codes: 0 success, 1 there is no record of that period, 64 usage error.
    """
    now = datetime.now(UTC)
    period_start = since or now - timedelta(days=1)
    all_entries = read_history(record, settings, folder, kubeconfig)
    all_entries = _with_evicted_pods(in_time_order(without_future_lines(all_entries, now)))

    # The last entry before the period gives the state at its start. So the functions below get ``since`` too, to leave
    # out that entry's changes.
    earlier_entries = [entry for entry in all_entries if entry.at < period_start]
    entries = earlier_entries[-1:] + [entry for entry in all_entries if entry.at >= period_start]
    if not entries:
        raise click.ClickException("the record has no entries for that period")

    if output == "json":
        click.echo(history_json(entries, period_start))
    else:
        click.echo(history_table(entries, period_start), nl=False)
        if any(entry.pods for entry in entries):
            echo("To see what Joinery did to a pod, and why: `joinery explain pod/NAMESPACE/NAME`")


def read_history(record: Path | None, settings_path: str, folder: Path, kubeconfig: str | None) -> list[HistoryLine]:
    """Return the entries of a history file: ``record`` if given, else the daemon's file.

    On another computer, the daemon's file is fetched over SSH from the hosts that are listed in ``folder``.
    Prints a note if lines are damaged. Raises ``ClickException`` if the file cannot be read.
    """
    path = record or history_path(settings_with_records(settings_path, folder, kubeconfig, only_history=True))
    try:
        entries, damaged_line_count = read_lines(path, HistoryLine)
    except OSError as error:
        raise unreadable_record_error(path, error) from error
    note_damaged_lines(path, damaged_line_count)
    return entries


def _with_evicted_pods(entries: Sequence[HistoryLine]) -> list[HistoryLine]:
    """Return the entries, with the ``pods`` of each removal set to the pods that had to leave the node."""
    pods_by_claim = _evicted_pods_by_claim(entries)

    def with_pods(change: NodeChange) -> NodeChange:
        if not _is_removal(change):
            return change
        unique_pods = dict.fromkeys(pods_by_claim.get(change.node, ()))  # ``node`` is the NodeClaim's name
        return replace(change, pods=tuple(unique_pods))

    return [
        replace(entry, changes=tuple(map(with_pods, entry.changes))) if entry.changes else entry for entry in entries
    ]


def _evicted_pods_by_claim(entries: Sequence[HistoryLine]) -> dict[str, list[str]]:
    """Return the keys of the pods that had to leave each NodeClaim's node, except DaemonSet pods. Keys may repeat."""
    pods_by_claim: dict[str, list[str]] = defaultdict(list)
    for entry in entries:
        for pod_change in entry.pods:
            # RETURNED records that a move was called off, and that the pod was given back to its ReplicaSet.
            if pod_change.action != RETURNED:
                keys = [pod.key for pod in pod_change.pods if not pod.workload.startswith("DaemonSet ")]
                pods_by_claim[pod_change.node_claim] += keys
    return pods_by_claim


def _is_removal(change: NodeChange) -> bool:
    return change.launched_at is not None  # only a removal records when its node was launched


class Incident(msgspec.Struct, frozen=True):
    """A period in which a problem needed attention, or for which the record has a gap. Its fields are JSON keys."""

    began: datetime
    ended: datetime | None
    """None if it lasted until the record's last line."""
    title: str


def _find_incidents(entries: Sequence[HistoryLine], since: datetime) -> list[Incident]:
    """Return the problems and the record's gaps that had not ended before ``since``, oldest first."""
    incidents = [Incident(gap.began, gap.ended, _GAP_TITLES[gap.reason]) for gap in gaps_between(entries)]

    # A problem lasts from the first entry that lists it to the next entry that does not.
    began_by_title: dict[str, datetime] = {}
    for entry in entries:
        for title, began in began_by_title.items():
            if title not in entry.troubles:
                incidents.append(Incident(began, entry.at, title))
        began_by_title = {title: began_by_title.get(title, entry.at) for title in entry.troubles}
    incidents += [Incident(began, None, title) for title, began in began_by_title.items()]

    recent_incidents = [incident for incident in incidents if incident.ended is None or incident.ended >= since]
    return sorted(recent_incidents, key=lambda incident: incident.began)


class _RecordedChange(NamedTuple):
    change: NodeChange
    entry: HistoryLine
    """The line that lists the change. It has the cluster's hourly cost after the change."""


def _changes_since(entries: Sequence[HistoryLine], since: datetime) -> list[_RecordedChange]:
    changes = []
    for entry in entries:
        changes += [_RecordedChange(change, entry) for change in entry.changes if change.at >= since]
    return changes


def history_table(entries: Sequence[HistoryLine], since: datetime) -> str:
    """Return a table of the launches and removals since ``since``, a table of the incidents, and a summary line."""
    lines: list[str] = []
    changes = sorted(_changes_since(entries, since), key=lambda recorded: recorded.change.at)
    if changes:
        header = ("UTC", "", "NODECLAIM", "INSTANCE", "POOL", "TYPE", "PRICE", "CLUSTER", "WHY")
        change_rows = [_change_row(change, entry) for change, entry in changes]
        lines += align_columns([header, *change_rows])

    if incident_rows := [_incident_row(incident) for incident in _find_incidents(entries, since)]:
        if lines:
            lines.append("")
        lines += align_columns([("UTC", "FOR", "PROBLEM"), *incident_rows])
        lines.append("")

    # A builder is an instance that bakes an AMI. It is listed, but it is not a node.
    node_changes = [change for change, _ in changes if not change.is_builder]
    lines.append(_summary_line(entries, node_changes))
    return "\n".join(lines) + "\n"


def _change_row(change: NodeChange, entry: HistoryLine) -> tuple[str, ...]:
    node_price = (
        f"{format_estimate_prefix(change.is_estimate)}{usd(change.price_per_hour)}/h" if change.price_per_hour else "?"
    )
    cluster_cost = (
        format_estimate_prefix(entry.is_estimate) + format_hourly_cost(entry.per_hour, entry.unpriced_nodes)
        if entry.is_known
        else "?"
    )
    return (
        f"{change.at:%m-%d %H:%M:%S}",
        "removed" if _is_removal(change) else "launched",
        "-" if change.is_builder else change.node,  # a builder has no NodeClaim
        change.instance or "-",
        change.node_pool,
        f"{change.capacity_type} {change.instance_type}",
        node_price,
        cluster_cost,
        _reason_text(change),
    )


def _incident_row(incident: Incident) -> tuple[str, str, str]:
    length = format_duration((incident.ended - incident.began).total_seconds()) if incident.ended else "ongoing"
    # The gap begins at the daemon's last line, but the daemon may have run for a while after writing it.
    if incident.title == _RESTART_TITLE:
        length = f"up to {length}"
    return f"{incident.began:%m-%d %H:%M:%S}", length, incident.title


def _reason_text(change: NodeChange) -> str:
    """Return the reason for a change. For a removal, add the node's total cost, its lifetime and its evicted pods."""
    if change.launched_at is None:  # a launch
        return change.reason
    lifetime = format_duration((change.at - change.launched_at).total_seconds())
    cost = (
        f"cost {format_estimate_prefix(change.is_estimate)}{usd(change.cost)} in"
        if change.price_per_hour
        else "ran for"
    )
    text = f"{change.reason}; it {cost} {lifetime}"
    if change.pods:
        text += f"; {pluralize(len(change.pods), 'pod')} displaced: {format_first_and_count(change.pods)}"
    return text


def _summary_line(entries: Sequence[HistoryLine], changes: Sequence[NodeChange]) -> str:
    launch_count = sum(change.action == "bought" for change in changes)  # the record's word for a launch
    totals = f"{pluralize(launch_count, 'node')} launched, {len(changes) - launch_count} removed"
    return f"{totals}. The cluster cost {_cost_text(entries[0])} at the start and {_cost_text(entries[-1])} at the end."


def _cost_text(entry: HistoryLine) -> str:
    """Return an entry's hourly cost, and say so if some nodes have no price or that of another region."""
    if not entry.is_known:
        return "an unknown amount"
    text = f"{usd(entry.per_hour)}/h"
    if entry.unpriced_nodes:  # always 0 in lines that early releases wrote
        text = f"more than {text}"
    if entry.is_estimate:
        text += f" (at prices of {entry.prices_of})"
    return text


def history_json(entries: Sequence[HistoryLine], since: datetime) -> bytes:
    """Return the launches, removals and incidents since ``since`` as JSON, oldest first."""
    changes = [
        {
            **msgspec.to_builtins(change),
            "cost": round(change.cost, _USD_DECIMALS),
            "clusterPerHour": round(entry.per_hour, _USD_DECIMALS),
            "unpricedNodes": entry.unpriced_nodes,
            "estimatedNodes": entry.estimated_nodes,
        }
        for change, entry in _changes_since(entries, since)
    ]
    first_entry = entries[0]
    last_entry = entries[-1]
    body = {
        "apiVersion": API_VERSION,
        "kind": "History",
        "since": since,
        "perHourBefore": round(first_entry.per_hour, _USD_DECIMALS),
        "perHourAfter": round(last_entry.per_hour, _USD_DECIMALS),
        "unpricedNodesBefore": first_entry.unpriced_nodes,
        "unpricedNodesAfter": last_entry.unpriced_nodes,
        "estimatedNodesBefore": first_entry.estimated_nodes,
        "estimatedNodesAfter": last_entry.estimated_nodes,
        "changes": sorted(changes, key=lambda change: str(change["at"])),
        "troubles": _find_incidents(entries, since),
    }
    return encode_indented_json(body)
