"""`joinery history`: which nodes were launched and removed, when, why, for which pods and at what price."""

from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click
import msgspec
from msgspec.structs import replace

from agent.cli.admin_kubeconfig import reader_kubeconfig_option
from agent.cli.installer.folder_hosts import folder_option
from agent.cli.kubeconfig_options import echo
from agent.cli.options import Since, record_option, settings_option
from agent.cli.record_files import say_torn, settings_with_records, unreadable
from agent.model.pod_changes import RETURNED
from agent.model.reasons import count, duration
from agent.report import status_document as f
from agent.report.formatting.columns import aligned
from agent.report.formatting.json_output import API_VERSION, pretty
from agent.report.formatting.money_and_units import about, first_and_count, usd
from agent.report.records.cost_history import Entry, history_path
from agent.report.records.history_gaps import gaps_between
from agent.report.records.jsonl_file import in_time_order, read_lines, without_future_lines
from agent.report.status.status_text import hourly

_GAP_TITLES = {"Restart": "the daemon on this host did not run", "NotWritten": "nothing was recorded on this host"}


@click.command(name="history")
@click.option(
    "--since", type=Since(), metavar="TIME|DURATION", help="Leave out everything before then.  [default: 24h]"
)
@settings_option
@record_option
@folder_option
@reader_kubeconfig_option
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def history(
    *, since: datetime | None, settings: str, record: Path | None, folder: Path, kubeconfig: str | None, output: str
) -> None:
    """List the nodes that were bought and removed, when and why, and what the cluster cost from then on.

    Then follow the problems, and the gaps in the record. It reads the record that the daemon keeps on its
    machine, which goes back about a month. On another computer, it fetches that over SSH.

    Exit codes: 0 shown, 1 there is no record of that time, 64 wrong usage.
    """
    now = datetime.now(UTC)
    first = since or now - timedelta(days=1)
    entries = read_history(record, settings, folder, kubeconfig)
    entries = _with_moved_pods(in_time_order(without_future_lines(entries, now)))
    # The last entry before the period gives the state at its start.
    before = [entry for entry in entries if entry.at < first][-1:]
    entries = [*before, *(entry for entry in entries if entry.at >= first)]
    if not entries:
        raise click.ClickException("the record has no entries for that time")
    if output == "json":
        click.echo(history_json(entries, first))
    else:
        click.echo(history_table(entries, first), nl=False)
        if any(entry.pods for entry in entries):
            echo("To see what was done to a pod, and why: `joinery explain pod/NAMESPACE/NAME`")


def read_history(record: Path | None, settings: str, folder: Path, kubeconfig: str | None) -> list[Entry]:
    """Return the entries of a history file: ``record`` if given, else the daemon's file.

    Prints a note if lines are damaged. Raises ``ClickException`` if the file cannot be read.
    """
    path = record or history_path(settings_with_records(settings, folder, kubeconfig, only_history=True))
    try:
        entries, torn = read_lines(path, Entry)
    except OSError as error:
        raise unreadable(path, error) from error
    say_torn(path, torn)
    return entries


def _with_moved_pods(entries: Sequence[Entry]) -> list[Entry]:
    """Return the entries, with each removal naming the pods that had to leave its node."""
    moved = defaultdict[str, dict[str, None]](dict)
    for change in (change for entry in entries for change in entry.pods if change.action != RETURNED):
        moved[change.node_claim] |= dict.fromkeys(
            pod.key for pod in change.pods if not pod.workload.startswith("DaemonSet ")
        )

    def completed(change: f.Change) -> f.Change:
        return replace(change, pods=tuple(moved[change.node])) if change.bought_at is not None else change

    return [
        replace(entry, changes=tuple(map(completed, entry.changes))) if entry.changes else entry for entry in entries
    ]


class Incident(msgspec.Struct, frozen=True):
    """A time in which something needed attention, or which the record lacks."""

    began: datetime
    ended: datetime | None
    """None if it lasted until the record's last line."""
    title: str


def incidents(entries: Sequence[Entry], since: datetime) -> list[Incident]:
    """Return the troubles and the record's gaps that had not ended before ``since``, oldest first."""
    found = [Incident(gap.began, gap.ended, _GAP_TITLES[gap.reason]) for gap in gaps_between(entries)]
    began = dict[str, datetime]()
    for entry in entries:
        found += [Incident(at, entry.at, title) for title, at in began.items() if title not in entry.troubles]
        began = {title: began.get(title, entry.at) for title in entry.troubles}
    found += [Incident(at, None, title) for title, at in began.items()]
    return sorted((one for one in found if one.ended is None or one.ended >= since), key=lambda one: one.began)


def history_table(entries: Sequence[Entry], since: datetime) -> str:
    """Return a table of the launches and removals since ``since``, one of the incidents, and a summary line.

    Each row also has the cluster's hourly cost after the change.
    """
    rows = [("UTC", "", "NODECLAIM", "INSTANCE", "POOL", "TYPE", "PRICE", "CLUSTER", "WHY")]
    listed = [(change, entry) for entry in entries for change in entry.changes if change.at >= since]
    for change, entry in sorted(listed, key=lambda pair: pair[0].at):
        rows.append(
            (
                f"{change.at:%m-%d %H:%M:%S}",
                change.action,
                "-" if change.is_builder else change.node,
                change.instance or "-",
                change.node_pool,
                f"{change.capacity_type} {change.instance_type}",
                f"{about(change.is_estimate)}{usd(change.price_per_hour)}/h" if change.price_per_hour else "?",
                about(entry.is_estimate) + hourly(entry.per_hour, entry.unpriced_nodes) if entry.is_known else "?",
                _reason_text(change),
            )
        )
    lines = aligned(rows) if listed else []
    if troubles := [_incident_row(one) for one in incidents(entries, since)]:
        lines += [*[""] * bool(lines), *aligned([("UTC", "FOR", "PROBLEM"), *troubles]), ""]
    return "\n".join([*lines, _summary_line(entries, [change for change, _ in listed if not change.is_builder])]) + "\n"


def _incident_row(incident: Incident) -> tuple[str, str, str]:
    lasted = duration((incident.ended - incident.began).total_seconds()) if incident.ended else "not over"
    # A daemon may have run for a while after its last line.
    if incident.title == _GAP_TITLES["Restart"]:
        lasted = f"up to {lasted}"
    return f"{incident.began:%m-%d %H:%M:%S}", lasted, incident.title


def _reason_text(change: f.Change) -> str:
    """Return the reason for a change. For a removal, add the node's total cost and lifetime."""
    if change.bought_at is None:
        return change.reason
    lasted = duration((change.at - change.bought_at).total_seconds())
    cost = f"cost {about(change.is_estimate)}{usd(change.cost)} in" if change.price_per_hour else "ran for"
    moved = f"; {count(len(change.pods), 'pod')} had to leave: {first_and_count(change.pods)}" if change.pods else ""
    return f"{change.reason}; it {cost} {lasted}{moved}"


def _summary_line(entries: Sequence[Entry], changes: Sequence[f.Change]) -> str:
    bought = [change for change in changes if change.action == "bought"]
    whole = f"{count(len(bought), 'node')} bought, {len(changes) - len(bought)} removed"
    return f"{whole}. The cluster cost {_cost_text(entries[0])} at first and {_cost_text(entries[-1])} at last."


def _cost_text(entry: Entry) -> str:
    """Return an entry's hourly cost, and say so if it lacks prices. Lines of earlier releases do not count those."""
    if not entry.is_known:
        return "an unknown amount"
    source = f" (at prices of {entry.prices_of})" if entry.is_estimate else ""
    return f"{'more than ' * bool(entry.unpriced_nodes)}{usd(entry.per_hour)}/h{source}"


def history_json(entries: Sequence[Entry], since: datetime) -> bytes:
    """Return the launches and removals since ``since`` as JSON, oldest first."""
    changes = [
        {
            **msgspec.to_builtins(change),
            "cost": round(change.cost, 9),
            "clusterPerHour": round(entry.per_hour, 9),
            "unpricedNodes": entry.unpriced_nodes,
            "estimatedNodes": entry.estimated_nodes,
        }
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
        "unpricedNodesBefore": entries[0].unpriced_nodes,
        "unpricedNodesAfter": entries[-1].unpriced_nodes,
        "estimatedNodesBefore": entries[0].estimated_nodes,
        "estimatedNodesAfter": entries[-1].estimated_nodes,
        "changes": sorted(changes, key=lambda change: str(change["at"])),
        "troubles": incidents(entries, since),
    }
    return pretty(body)
