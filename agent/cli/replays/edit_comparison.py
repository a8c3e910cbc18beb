"""Compares what the recorded pods would have cost with and without the user's edits to the manifests.

Each side is a *replay*: a simulation of the pods in the daemon's *demand record*. Replays are slow, so without --since
they cover only as much of the record as can be replayed in about half a minute. *Fixed nodes* are those that Joinery
did not launch.
"""

from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from agent.aws.price_table import bundled_price_table
from agent.cli.planning import plan_options
from agent.cli.planning.plan_options import ProposedEdits
from agent.cli.progress import progress
from agent.cli.record_files import note_damaged_lines, unreadable_record_error
from agent.cli.replays.replay_input import count_unpriced, hourly_price, pods_alive_after, snapshots_before_and_after
from agent.core.forecast.history_replay.headroom_proposals import (
    WARM_UP,
)
from agent.core.forecast.history_replay.quick_period import choose_quick_period_start
from agent.core.forecast.history_replay.replay import replay
from agent.core.forecast.history_replay.replay_records import ReplayResult
from agent.kube.credential_files import FileError
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.report.records import replay_comparison
from agent.report.records.demand_record import read_demand
from agent.report.records.replay_comparison import BeforeAndAfter


class Comparison(NamedTuple):
    """Two replays of the same pods. Keep the order of the fields: they are unpacked into ``replay_comparison``."""

    before: ReplayResult
    """Without the edits."""
    after: ReplayResult
    """With the edits."""
    fixed_prices: BeforeAndAfter
    """The total price of the fixed nodes before and after, in nano-dollars per hour."""
    unpriced_counts: BeforeAndAfter
    """The number of fixed nodes without a known price, before and after."""


def replay_before_and_after(
    since: datetime | None, demand_file: Path, edits: ProposedEdits, files: tuple[str, ...], *, replace_fixed: bool
) -> Comparison:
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
    current_snapshot, edited_snapshot = snapshots_before_and_after(demand, edits, files)

    start = demand.began
    if since is None:
        # Shorten the period to what can be replayed quickly. Unlike a headroom proposal, a comparison is never skipped:
        # it covers at least the last WARM_UP of the record, however slow that is.
        affordable_start = choose_quick_period_start(demand.lifetimes, start, demand.ended)
        start = max(start, min(affordable_start, demand.ended - WARM_UP))
    if start > demand.began:
        note = (
            f"only the recent part of the history is replayed; the record begins on {demand.began:%Y-%m-%d}, so an "
            "earlier --since replays more, but takes longer"
        )
        plan_options.show_notes([note])

    list_prices = bundled_price_table(current_snapshot.cluster.region).on_demand
    remaining_fixed = demand.fixed
    if replace_fixed:
        remaining_fixed = tuple(node for node in demand.fixed if names.CONTROL_PLANE in node.meta.labels)
    edited_snapshot = msgspec.structs.replace(edited_snapshot, nodes=remaining_fixed)

    lifetimes = pods_alive_after(demand, start)
    with progress() as show_progress:

        def run_replay(snapshot: Snapshot, label: str) -> ReplayResult:
            def show_percent(percent: int) -> None:
                show_progress(f"replaying pod history {label}: {percent} %")

            return replay(snapshot, lifetimes, start, demand.ended, show_percent, start_times=demand.start_times)

        before = run_replay(current_snapshot, "without the edits")
        after = run_replay(edited_snapshot, "with the edits")

    return Comparison(
        before,
        after,
        fixed_prices=BeforeAndAfter(
            hourly_price(list_prices, demand.fixed), hourly_price(list_prices, remaining_fixed)
        ),
        unpriced_counts=BeforeAndAfter(
            count_unpriced(list_prices, demand.fixed), count_unpriced(list_prices, remaining_fixed)
        ),
    )


def describe_edits(edits: tuple[str, ...], removed: tuple[tuple[str, str], ...], *, replace_fixed: bool) -> str:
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


def save_for_status_page(demand_file: Path, description: str, comparison: Comparison) -> Path:
    """Save a summary of the comparison beside the demand record, and return the new file's path."""
    try:
        return replay_comparison.write_replay_summary(
            replay_comparison.summarize_replays(description, *comparison), demand_file
        )
    except FileError as error:
        raise click.ClickException(f"the result cannot be published to the status page: {error}") from error
