"""`joinery report`: what a daemon in observe mode would have launched and removed, and what that would have cost."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click
import msgspec

from agent.aws.shipped import price_table
from agent.cli import whatif
from agent.cli.options import Since, objects, settings_option
from agent.cli.reading import with_edits
from agent.cli.records import say_torn, unreadable
from agent.cli.whatif import Edits, Question
from agent.core.forecast.replay import Replay, replay
from agent.kube.private_file import FileError
from agent.model import names
from agent.model.kubernetes import Node
from agent.model.names import InstanceTypeName
from agent.report import observed_text
from agent.report import replayed as shown
from agent.report.demand import demand_path, read_demand
from agent.report.json_text import pretty
from agent.report.observed import account
from agent.report.observing import read
from agent.settings import Settings, SettingsError, load

SHIPPED_PRICES: Final = (
    "these are the prices that come with Joinery, with spot at the on-demand price, its maximum; without -f, where the "
    "daemon runs, they are the daemon's"
)


@click.command(name="report")
@click.option("--since", type=Since(), metavar="TIME|DURATION", help="Leave out everything before then, such as 24h.")
@settings_option
@click.option(
    "--record",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="The record to read.  [default: from the settings]",
)
@click.option(
    "--with",
    "edits",
    multiple=True,
    metavar="FILE",
    help="Show what that time would have cost with these manifests. May be repeated; - is standard input.",
)
@click.option(
    "--without",
    "removed",
    multiple=True,
    metavar="KIND/NAME",
    callback=objects,
    help="Show what it would have cost without this object, such as nodepool/spot. May be repeated.",
)
@click.option(
    "--replace-fixed",
    is_flag=True,
    help="Show what it would have cost without the fixed nodes, except control planes.",
)
@click.option(
    "-f",
    "--filename",
    "files",
    multiple=True,
    metavar="FILE",
    help="NodePools and EC2NodeClasses to begin with.  [default: the live cluster]",
)
@click.option(
    "--publish", is_flag=True, help="Show the answer on the daemon's status page too, in place of the last one there."
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def report(
    since: datetime | None,
    settings: str,
    record: Path | None,
    edits: tuple[str, ...],
    removed: tuple[tuple[str, str], ...],
    replace_fixed: bool,
    files: tuple[str, ...],
    publish: bool,
    output: str,
) -> None:
    """Show what `joinery run --dry-run` would have bought and removed, beside the cost of the fixed nodes.

    With --with, --without or --replace-fixed: what the pods of that time would have cost with other manifests. Every
    daemon keeps the record that this needs.

    Exit codes: 0 shown, 1 there is no record of that time, 64 wrong usage.
    """
    if edits or removed or replace_fixed:
        path = record or demand_path(_load_settings(settings))
        both = _replay_before_and_after(since, path, Edits(edits, removed), files, replace_fixed=replace_fixed)
        if output == "json":
            click.echo(pretty(shown.comparison_json(*both)).decode())
        else:
            click.echo(shown.comparison_table(*both), nl=False)
        if publish:
            _publish_to_status_page(path, _describe_edits(edits, removed, replace_fixed=replace_fixed), both)
        return
    if files or publish:
        raise click.UsageError(f"{'-f' if files else '--publish'} is for --with, --without and --replace-fixed")
    path = record or Path(_load_settings(settings).observe_record)
    try:
        lines, torn = read(path)
    except OSError as error:
        raise unreadable(path, error, "`joinery run --dry-run`") from error
    say_torn(path, torn)
    found = account(lines, since, datetime.now(UTC))
    if found is None:
        raise click.ClickException(f"{path} has no entries for that time")
    click.echo(observed_text.document(found) if output == "json" else observed_text.text(found))


def _replay_before_and_after(
    since: datetime | None, path: Path, edits: Edits, files: tuple[str, ...], *, replace_fixed: bool
) -> tuple[Replay, Replay, tuple[int, int]]:
    """Simulate the recorded pods twice: with the current manifests, and with the edits applied.

    Returns (replay before, replay after, fixed costs). The fixed costs are the hourly prices, before and after, of the
    nodes that Joinery did not launch. They are in nano-dollars.

    With ``replace_fixed``, the second replay starts without those nodes, except for the control plane.
    """
    try:
        demand = read_demand(path, since)
    except OSError as error:
        raise unreadable(path, error) from error
    if demand is None:
        raise click.ClickException(f"{path} has no entries for that time")
    say_torn(path, demand.torn)
    question = Question(files, None, None, (), None, None)
    edited = with_edits(question, edits)
    if edited.provided is not None:
        whatif.say([SHIPPED_PRICES])
    listed = price_table(edited.before.cluster.region).on_demand
    there = tuple(node for node in demand.fixed if not replace_fixed or names.CONTROL_PLANE in node.meta.labels)
    before, after = (
        replay(world, demand.stays, demand.began, demand.ended)
        for world in (
            msgspec.structs.replace(edited.before, nodes=demand.fixed, daemonsets=demand.daemonsets),
            msgspec.structs.replace(edited.after, nodes=there, daemonsets=demand.daemonsets),
        )
    )
    return before, after, (_hourly_price(listed, demand.fixed), _hourly_price(listed, there))


def _hourly_price(listed: Mapping[InstanceTypeName, int], nodes: Iterable[Node]) -> int:
    """Return the sum of the nodes' hourly list prices. A node of an unknown instance type counts as 0."""
    return sum(listed.get(InstanceTypeName(node.meta.labels.get(names.INSTANCE_TYPE, "")), 0) for node in nodes)


def _describe_edits(edits: tuple[str, ...], removed: tuple[tuple[str, str], ...], *, replace_fixed: bool) -> str:
    """Describe the edits in a phrase such as ``with spot.yaml, without nodepool/old``."""
    given = ["other manifests" if file == "-" else Path(file).name for file in edits]
    left_out = [f"{kind}/{name}" for kind, name in removed] + ["the fixed nodes"] * replace_fixed
    parts = [f"{word} {' and '.join(listed)}" for word, listed in (("with", given), ("without", left_out)) if listed]
    return ", ".join(parts)


def _publish_to_status_page(path: Path, edits: str, both: tuple[Replay, Replay, tuple[int, int]]) -> None:
    """Save the comparison of the two replays for the daemon's status page."""
    try:
        shown.publish(shown.summarize_replays(edits, *both), path)
    except FileError as error:
        raise click.ClickException(f"the status page does not show it: {error}") from error
    click.echo("note: the status page shows this now", err=True)


def _load_settings(settings: str) -> Settings:
    try:
        return load(settings)
    except SettingsError as error:
        raise click.ClickException(f"the settings are not valid:\n{error}; or name the file with --record") from error
