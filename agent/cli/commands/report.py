"""`joinery report`: uses the recorded past to show what other manifests would have done.

The daemon keeps a *demand record* of when each pod was created and deleted, and what it requested. A *replay* feeds
those pods through the daemon's decisions in simulated time, and yields their cost and how long they waited for nodes.

The command has two modes:

* With --with, --without or --replace-fixed, it replays the pods with and without those edits, and compares the results.
* Otherwise it shows how long pods waited, and proposes *headroom*: spare capacity that is kept free, so that new pods
  need not wait for a boot. If a daemon has run with --dry-run, it first shows what that daemon would have done, from
  a second file, the *dry-run record*.

Replays are slow, so without --since they cover only as much of the record as can be replayed in about half a minute.
*Fixed nodes* are those that Joinery did not launch.
"""

import os
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

import click
import msgspec

from agent.aws.bundled_instance_types import bundled_price_table
from agent.cli.installer.git_directory_files import folder_option
from agent.cli.kubeconfig_options import echo
from agent.cli.options import Since, parse_object_references, settings_option
from agent.cli.planning import plan_options
from agent.cli.planning.plan_options import PlanInput, ProposedEdits
from agent.cli.planning.snapshot_input import ClusterUnreadable, read_edited_snapshots
from agent.cli.progress import progress
from agent.cli.record_files import daemon_host, note_damaged_lines, settings_with_records, unreadable_record_error
from agent.core.forecast.history_replay.headroom_proposals import (
    WARM_UP,
    HeadroomProposal,
    pools_with_frequent_waits,
    propose_headroom,
    replay_with_warm_up,
)
from agent.core.forecast.history_replay.quick_period import DEFAULT_WORK_BUDGET, choose_quick_period_start
from agent.core.forecast.history_replay.replay import PodLifetime, ReplayResult, replay
from agent.kube.credential_files import FileError
from agent.model import names
from agent.model.kubernetes import Node
from agent.model.names import InstanceTypeName
from agent.model.plan import Snapshot
from agent.report.costs import cost_text
from agent.report.formatting.json_output import API_VERSION, encode_indented_json
from agent.report.records import dry_run_text, headroom_text, history_record, period_costs, replay_comparison
from agent.report.records.demand_record import RecordedDemand, demand_path, read_demand
from agent.report.records.dry_run_recorder import read_dry_run_lines
from agent.report.records.dry_run_totals import DryRunTotals, sum_dry_run
from agent.report.records.jsonl_file import read_lines
from agent.report.records.replay_comparison import BeforeAndAfter

_BUNDLED_PRICES_NOTE: Final = (
    "these are Joinery's bundled prices, in which spot instances cost as much as on-demand; for the daemon's prices, "
    "run this command on the daemon's host without -f"
)
_DEFAULT_PERIOD: Final = timedelta(days=7)
"""How far back the waits and the headroom proposal look without --since."""


class _Comparison(NamedTuple):
    """Two replays of the same pods. Keep the order of the fields: they are unpacked into ``replay_comparison``."""

    before: ReplayResult
    """Without the edits."""
    after: ReplayResult
    """With the edits."""
    fixed_prices: BeforeAndAfter
    """The total price of the fixed nodes before and after, in nano-dollars per hour."""
    unpriced_counts: BeforeAndAfter
    """The number of fixed nodes without a known price, before and after."""


@click.command(name="report")
@click.option(
    "--since",
    type=Since(),
    metavar="TIME|DURATION",
    help="Start of the reported period, as a duration such as 24h or a time such as 2026-03-01T08:00:00Z.",
)
@settings_option
@click.option(
    "--record",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="A record file that the daemon or `joinery run --dry-run` wrote.  [default: from the settings]",
)
@folder_option
@click.option(
    "--with",
    "edits",
    multiple=True,
    metavar="FILE",
    help="Show what the reported period would have cost with these manifests applied. May be repeated; - is standard "
    "input.",
)
@click.option(
    "--without",
    "removed",
    multiple=True,
    metavar="KIND/NAME",
    callback=parse_object_references,
    help="Show what the reported period would have cost without this object, such as nodepool/spot. May be repeated.",
)
@click.option(
    "--replace-fixed",
    is_flag=True,
    help="Show what the reported period (see --since) would have cost if Joinery's nodes had replaced the fixed "
    "workers (worker nodes that Joinery did not launch).",
)
@click.option(
    "-f",
    "--filename",
    "files",
    multiple=True,
    metavar="FILE",
    help="NodePools and EC2NodeClasses to use as the baseline.  [default: the live cluster]",
)
@click.option(
    "--publish", is_flag=True, help="Also show the result on the daemon's status page, replacing the previous one."
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def report(
    since: datetime | None,
    settings: str,
    record: Path | None,
    folder: Path,
    edits: tuple[str, ...],
    removed: tuple[tuple[str, str], ...],
    replace_fixed: bool,
    files: tuple[str, ...],
    publish: bool,
    output: str,
) -> None:
    """Show how long pods waited for nodes and what headroom would cost, or what a dry run would have launched.

    If pods often wait, the command replays the last week with several sizes of headroom (spare capacity), and
    recommends one. It changes nothing. After `joinery run --dry-run`, it first shows what the dry run would have
    launched and removed.

    With --with, --without or --replace-fixed, it shows what the same pods would have cost with other manifests. Every
    daemon records the data that this needs.

    Without --since, the command replays only as many recent days as it can in about 30 seconds, and shows which days
    those are.

    Exit codes: 0 success, 1 there is no record of that period, 64 usage error.
    """
    has_edits = bool(edits or removed or replace_fixed)
    if publish and not has_edits:
        raise click.UsageError("--publish requires --with, --without or --replace-fixed")
    if record is None:
        # On another computer, this downloads the records over SSH, and the paths lead to temporary copies.
        loaded_settings = settings_with_records(settings, folder, None)
        demand_file = demand_path(loaded_settings)
        dry_run_file = Path(loaded_settings.observe_record)
    else:
        demand_file = record
        dry_run_file = record

    if not has_edits:
        dry_run, demand = _read_records(demand_file, dry_run_file, since, is_single_file=record is not None)
        _print_wait_report(dry_run, demand, demand_file, since, files, is_json=output == "json")
        return

    comparison = _replay_before_and_after(
        since, demand_file, ProposedEdits(edits, removed), files, replace_fixed=replace_fixed
    )
    if output == "json":
        click.echo(encode_indented_json(replay_comparison.comparison_json(*comparison)).decode())
    else:
        click.echo(replay_comparison.comparison_table(*comparison), nl=False)
    if publish:
        description = _describe_edits(edits, removed, replace_fixed=replace_fixed)
        summary_file = _save_for_status_page(demand_file, description, comparison)
        # On another computer, the record is only a local copy, so the summary must be sent to the daemon's host.
        if record is None and (host := daemon_host(settings, folder, None)) is not None:
            host.upload(summary_file)
        click.echo("note: the status page now shows this result", err=True)


def _read_records(
    demand_file: Path, dry_run_file: Path, since: datetime | None, *, is_single_file: bool
) -> tuple[DryRunTotals | None, RecordedDemand | None]:
    """Return the totals of the dry-run record and the content of the demand record; None for one that has no data.

    ``is_single_file`` means that both paths are the file from --record. It is read as a dry-run record only if it is no
    demand record. Raises ``ClickException`` if neither record has data for the period.
    """
    demand = None
    demand_error = None
    try:
        demand = read_demand(demand_file)
    except OSError as error:
        demand_error = unreadable_record_error(demand_file, error, "the daemon or joinery run --dry-run")

    # A daemon that has never run with --dry-run has only the demand record.
    dry_run_file_exists = os.path.exists(dry_run_file)  # noqa: PTH110 - it never raises
    is_really_demand_record = is_single_file and demand is not None
    dry_run = _read_dry_run(dry_run_file, since) if dry_run_file_exists and not is_really_demand_record else None

    if demand is not None and since is not None and demand.ended <= since:
        demand = None
    if dry_run is None and demand is None:
        if demand_error is not None:
            raise demand_error
        raise click.ClickException(f"{demand_file} has no entries for that period")
    return dry_run, demand


def _read_dry_run(path: Path, since: datetime | None) -> DryRunTotals | None:
    """Return what a daemon with --dry-run would have done since then, or None if none ran."""
    try:
        lines, damaged_line_count = read_dry_run_lines(path)
    except OSError as error:
        raise unreadable_record_error(path, error, "`joinery run --dry-run`") from error
    note_damaged_lines(path, damaged_line_count)
    return sum_dry_run(lines, since, datetime.now(UTC))


def _print_wait_report(
    dry_run: DryRunTotals | None,
    demand: RecordedDemand | None,
    demand_file: Path,
    since: datetime | None,
    files: tuple[str, ...],
    *,
    is_json: bool,
) -> None:
    """Print the dry run's totals, the recorded waits and the headroom proposals, as far as there is data for each."""
    history = None
    if demand is not None:
        history = _read_history_totals(demand_file, since or demand.ended - _DEFAULT_PERIOD, demand.ended)
    recorded_sections = []
    if dry_run is not None:
        recorded_sections.append(dry_run_text.format_dry_run_text(dry_run))
    if history is not None:
        recorded_sections += cost_text.past_waits(history)
    # Print this much now, because the proposals take a while.
    if recorded_sections and not is_json:
        echo("\n\n".join(recorded_sections))

    headroom = None
    if demand is not None:
        note_damaged_lines(demand_file, demand.unreadable_lines)
        try:
            headroom = _headroom_proposals(demand, since, files)
        except ClusterUnreadable as error:
            if not recorded_sections:
                raise
            plan_options.show_notes([f"no headroom is proposed, because the NodePools cannot be read: {error.message}"])

    if is_json:
        base = (
            dry_run_text.build_dry_run_json(dry_run) if dry_run else {"apiVersion": API_VERSION, "kind": "WaitReport"}
        )
        document = {
            **base,
            "waits": history.waits if history else None,
            "headroom": headroom_text.build_headroom_json(*headroom) if headroom else None,
        }
        click.echo(encode_indented_json(document))
    elif headroom is not None:
        separator = "\n" if recorded_sections else ""
        click.echo(separator + "\n".join(headroom_text.format_headroom_lines(*headroom)))


def _read_history_totals(demand_file: Path, since: datetime, ended: datetime) -> period_costs.PeriodCosts | None:
    """Return the totals of the daemon's history file, which has the real waits; None if it has none for the period."""
    history_file = demand_file.with_name(history_record.HISTORY_FILE_NAME)
    try:
        entries, _ = read_lines(history_file, history_record.HistoryLine)
    except OSError:
        return None
    return period_costs.sum_period_costs(entries, since, max(ended, datetime.now(UTC)))


def _headroom_proposals(
    demand: RecordedDemand, since: datetime | None, files: tuple[str, ...]
) -> tuple[ReplayResult, list[HeadroomProposal]] | None:
    """Return a replay with the current manifests, and the headroom that would shorten its waits.

    Returns None, and prints a note, if there are too many pods to replay without an explicit --since.
    """
    start = max(demand.began, since or demand.ended - _DEFAULT_PERIOD)
    if since is None:
        affordable_start = choose_quick_period_start(demand.lifetimes, start, demand.ended)
        # A replay starts without Joinery's nodes, so the waits in its first minutes (WARM_UP) do not count. Give up if
        # the period would have to be cut to less than that.
        if affordable_start > max(start, demand.ended - WARM_UP):
            plan_options.show_notes(
                ["replaying this many pods is slow; to get a headroom proposal: `joinery report --since 24h`"]
            )
            return None
        start = affordable_start

    snapshot, _ = _snapshots_before_and_after(demand, ProposedEdits((), ()), files)
    fixed_per_hour = _hourly_price(bundled_price_table(snapshot.cluster.region).on_demand, demand.fixed)
    with progress() as show_progress:

        def replay_from(moment: datetime) -> ReplayResult:
            show_progress("replaying pod history")
            return replay_with_warm_up(
                snapshot, _pods_alive_after(demand, moment), moment, demand.ended, demand.start_times
            )

        baseline = replay_from(start)
        # Each pool whose pods often wait needs replays of its own, so these pools share the time budget.
        if since is None and (pool_count := len(pools_with_frequent_waits(snapshot, baseline))) > 1:
            later_start = choose_quick_period_start(
                demand.lifetimes, start, demand.ended, DEFAULT_WORK_BUDGET // pool_count
            )
            if later_start > start:
                baseline = replay_from(later_start)

        lifetimes = _pods_alive_after(demand, baseline.began)
        return baseline, list(propose_headroom(snapshot, lifetimes, baseline, fixed_per_hour, show_progress))


def _pods_alive_after(demand: RecordedDemand, moment: datetime) -> list[PodLifetime]:
    """Return the lifetimes of the recorded pods that had not ended by that moment."""
    return [lifetime for lifetime in demand.lifetimes if lifetime.ended_at is None or lifetime.ended_at > moment]


def _snapshots_before_and_after(
    demand: RecordedDemand, edits: ProposedEdits, files: tuple[str, ...]
) -> tuple[Snapshot, Snapshot]:
    """Return the cluster without the edits and with them, each with the recorded fixed nodes and DaemonSets.

    The manifests before the edits come from ``files`` (-f), or from the live cluster if that is empty.
    """
    plan_input = PlanInput(files=files, catalog=None, now=None, settings=(), kubeconfig=None, snapshot=None)
    snapshots = read_edited_snapshots(plan_input, edits)
    uses_bundled_prices = snapshots.bundled_types is not None
    if uses_bundled_prices:
        plan_options.show_notes([_BUNDLED_PRICES_NOTE])
    before = msgspec.structs.replace(snapshots.before, nodes=demand.fixed, daemonsets=demand.daemonsets)
    after = msgspec.structs.replace(snapshots.after, nodes=demand.fixed, daemonsets=demand.daemonsets)
    return before, after


def _replay_before_and_after(
    since: datetime | None, demand_file: Path, edits: ProposedEdits, files: tuple[str, ...], *, replace_fixed: bool
) -> _Comparison:
    """Simulate the recorded pods twice: with the current manifests, and with the edits applied.

    With ``replace_fixed``, the second replay starts without the fixed nodes, except for the control plane.
    """
    try:
        demand = read_demand(demand_file, since)
    except OSError as error:
        raise unreadable_record_error(demand_file, error) from error
    if demand is None:
        raise click.ClickException(f"{demand_file} has no entries for that period")
    note_damaged_lines(demand_file, demand.unreadable_lines)
    current_snapshot, edited_snapshot = _snapshots_before_and_after(demand, edits, files)

    start = demand.began
    if since is None:
        # Shorten the period to what can be replayed quickly. Unlike a headroom proposal, a comparison is never skipped:
        # it covers at least the last WARM_UP of the record, however slow that is.
        affordable_start = choose_quick_period_start(demand.lifetimes, start, demand.ended)
        start = max(start, min(affordable_start, demand.ended - WARM_UP))
    if start > demand.began:
        note = f"the record begins on {demand.began:%Y-%m-%d}; an earlier --since replays more of it, and takes longer"
        plan_options.show_notes([note])

    list_prices = bundled_price_table(current_snapshot.cluster.region).on_demand
    remaining_fixed = demand.fixed
    if replace_fixed:
        remaining_fixed = tuple(node for node in demand.fixed if names.CONTROL_PLANE in node.meta.labels)
    edited_snapshot = msgspec.structs.replace(edited_snapshot, nodes=remaining_fixed)

    lifetimes = _pods_alive_after(demand, start)
    with progress() as show_progress:

        def run_replay(snapshot: Snapshot, label: str) -> ReplayResult:
            def show_percent(percent: int) -> None:
                show_progress(f"replaying pod history {label}: {percent} %")

            return replay(snapshot, lifetimes, start, demand.ended, show_percent, start_times=demand.start_times)

        before = run_replay(current_snapshot, "without the edits")
        after = run_replay(edited_snapshot, "with the edits")

    return _Comparison(
        before,
        after,
        fixed_prices=BeforeAndAfter(
            _hourly_price(list_prices, demand.fixed), _hourly_price(list_prices, remaining_fixed)
        ),
        unpriced_counts=BeforeAndAfter(
            _count_unpriced(list_prices, demand.fixed), _count_unpriced(list_prices, remaining_fixed)
        ),
    )


def _list_price(list_prices: Mapping[InstanceTypeName, int], node: Node) -> int:
    """Return the node's on-demand price in nano-dollars per hour, or 0 if its instance type is unknown."""
    instance_type = InstanceTypeName(node.meta.labels.get(names.INSTANCE_TYPE, ""))
    return list_prices.get(instance_type, 0)


def _hourly_price(list_prices: Mapping[InstanceTypeName, int], nodes: Iterable[Node]) -> int:
    return sum(_list_price(list_prices, node) for node in nodes)


def _count_unpriced(list_prices: Mapping[InstanceTypeName, int], nodes: Iterable[Node]) -> int:
    return sum(_list_price(list_prices, node) == 0 for node in nodes)


def _describe_edits(edits: tuple[str, ...], removed: tuple[tuple[str, str], ...], *, replace_fixed: bool) -> str:
    """Describe the edits in a phrase such as ``with spot.yaml, without nodepool/old``."""
    additions = ["other manifests" if file == "-" else Path(file).name for file in edits]
    removals = [f"{kind}/{name}" for kind, name in removed]
    if replace_fixed:
        removals.append("the fixed nodes")

    parts = []
    if additions:
        parts.append(f"with {' and '.join(additions)}")
    if removals:
        parts.append(f"without {' and '.join(removals)}")
    return ", ".join(parts)


def _save_for_status_page(demand_file: Path, description: str, comparison: _Comparison) -> Path:
    """Save a summary of the comparison beside the demand record, and return the new file's path."""
    try:
        return replay_comparison.write_replay_summary(
            replay_comparison.summarize_replays(description, *comparison), demand_file
        )
    except FileError as error:
        raise click.ClickException(f"the result cannot be published to the status page: {error}") from error
