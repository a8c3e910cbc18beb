"""`joinery history`: which nodes were launched and removed, when, why, for which pods and at what price."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import click

from agent.cli.options import Since, record_option, settings_option
from agent.cli.records import say_torn, unreadable
from agent.report import history_text
from agent.report.history import Entry, history_path
from agent.report.record import read_lines
from agent.settings import SettingsError, defaults, load


@click.command(name="history")
@click.option(
    "--since", type=Since(), metavar="TIME|DURATION", help="Leave out everything before then.  [default: 24h]"
)
@settings_option
@record_option
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def history(since: datetime | None, settings: str, record: Path | None, output: str) -> None:
    """List the nodes that were bought and removed, when and why, and what the cluster cost from then on.

    Reads the record that the daemon keeps on its machine, which goes back about a month.

    Exit codes: 0 shown, 1 there is no record of that time, 64 wrong usage.
    """
    first = since or datetime.now(UTC) - timedelta(days=1)
    entries = read_history(record, settings)
    # The last entry before the period gives the state at its start.
    before = [entry for entry in entries if entry.at < first][-1:]
    entries = [*before, *(entry for entry in entries if entry.at >= first)]
    if not entries:
        raise click.ClickException("the record has no entries for that time")
    if output == "json":
        click.echo(history_text.history_json(entries, first))
    else:
        click.echo(history_text.history_table(entries, first), nl=False)


def read_history(record: Path | None, settings: str) -> list[Entry]:
    """Return the entries of a history file: ``record`` if given, else the local daemon's file.

    Prints a note if lines are damaged. Raises ``ClickException`` if the file cannot be read.
    """
    path = record or _daemon_history_path(settings)
    try:
        entries, torn = read_lines(path, Entry)
    except OSError as error:
        raise unreadable(path, error) from error
    say_torn(path, torn)
    return entries


def _daemon_history_path(settings: str) -> Path:
    """Return the path of the daemon's history file, using the default settings if there is no settings file."""
    try:
        return history_path(load(settings) if Path(settings).exists() else defaults())
    except SettingsError as error:
        raise click.ClickException(f"the settings are not valid:\n{error}") from error
