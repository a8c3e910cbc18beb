"""Shows how long pods waited for nodes, and proposes *headroom*: spare capacity, so that new pods need not wait.

The report has up to three parts, each from another file of the daemon:

* what a daemon with --dry-run would have done, from the *dry-run record*;
* how long pods really waited, from the history;
* the headroom proposals, from *replays* of the *demand record*: simulations of the recorded pods.

Replays are slow, so without --since they cover only as much of the record as can be replayed in about half a minute.
"""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import click

from agent.aws.price_table import bundled_price_table
from agent.cli.kubeconfig_options import echo
from agent.cli.planning import plan_options
from agent.cli.planning.plan_options import ProposedEdits
from agent.cli.planning.raw_input import ClusterUnreadable
from agent.cli.progress import progress
from agent.cli.record_files import note_damaged_lines, unreadable_record_error
from agent.cli.replays.replay_input import hourly_price, pods_alive_after, snapshots_before_and_after
from agent.core.forecast.history_replay.headroom_proposals import (
    WARM_UP,
    HeadroomProposal,
    pools_with_frequent_waits,
    propose_headroom,
    replay_with_warm_up,
)
from agent.core.forecast.history_replay.quick_period import DEFAULT_WORK_BUDGET, choose_quick_period_start
from agent.core.forecast.history_replay.replay_records import ReplayResult
from agent.report.costs import cost_text
from agent.report.formatting.json_output import API_VERSION, encode_indented_json
from agent.report.records import dry_run_text, headroom_text, history_record, period_costs
from agent.report.records.demand_record import RecordedDemand, read_demand
from agent.report.records.dry_run_recorder import read_dry_run_lines
from agent.report.records.dry_run_totals import DryRunTotals, sum_dry_run
from agent.report.records.jsonl_file import read_lines

_DEFAULT_PERIOD: Final = timedelta(days=7)
"""How far back the waits and the headroom proposal look without --since."""


def read_records(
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


def print_wait_report(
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
                [
                    (
                        "no headroom (spare capacity) is proposed, because replaying this many pods is slow; to get a "
                        "proposal anyway: `joinery report --since 24h`"
                    )
                ]
            )
            return None
        start = affordable_start

    snapshot, _ = snapshots_before_and_after(demand, ProposedEdits((), ()), files)
    fixed_per_hour = hourly_price(bundled_price_table(snapshot.cluster.region).on_demand, demand.fixed)
    with progress() as show_progress:

        def replay_from(moment: datetime) -> ReplayResult:
            show_progress("replaying pod history")
            return replay_with_warm_up(
                snapshot, pods_alive_after(demand, moment), moment, demand.ended, demand.start_times
            )

        baseline = replay_from(start)
        # Each pool whose pods often wait needs replays of its own, so these pools share the time budget.
        if since is None and (pool_count := len(pools_with_frequent_waits(snapshot, baseline))) > 1:
            later_start = choose_quick_period_start(
                demand.lifetimes, start, demand.ended, DEFAULT_WORK_BUDGET // pool_count
            )
            if later_start > start:
                baseline = replay_from(later_start)

        lifetimes = pods_alive_after(demand, baseline.began)
        return baseline, list(propose_headroom(snapshot, lifetimes, baseline, fixed_per_hour, show_progress))
