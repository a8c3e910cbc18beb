"""`joinery report`: uses the recorded past to show what other manifests would have done.

The daemon keeps a *demand record* of when each pod was created and deleted, and what it requested. A *replay* feeds
those pods through the daemon's decisions in simulated time, and yields their cost and how long they waited for nodes.

The command has two modes, both in ``agent.cli.replays``:

* With --with, --without or --replace-fixed, it compares replays with and without those edits (``edit_comparison``).
* Otherwise it shows what a dry run would have done, how long pods waited, and what would help (``wait_report``).
"""

from datetime import datetime
from pathlib import Path

import click

from agent.cli.installer.git_directory_files import folder_option
from agent.cli.options import Since, parse_object_references, settings_option
from agent.cli.planning.plan_options import ProposedEdits
from agent.cli.record_files import daemon_host, settings_with_records
from agent.cli.replays.edit_comparison import describe_edits, replay_before_and_after, save_for_status_page
from agent.cli.replays.wait_report import print_wait_report, read_records
from agent.report.formatting.json_output import encode_indented_json
from agent.report.records import replay_comparison
from agent.report.records.demand_record import demand_path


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
    help="The file in which the daemon or a dry run recorded the cluster's history.  [default: from the settings]",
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
    "--publish",
    is_flag=True,
    help="Also show the result on the daemon's status page, in place of the previously published report.",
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
    """Show how long pods waited for nodes and what spare capacity costs, or what a dry run would have launched.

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
        dry_run, demand = read_records(demand_file, dry_run_file, since, is_single_file=record is not None)
        print_wait_report(dry_run, demand, demand_file, since, files, is_json=output == "json")
        return

    comparison = replay_before_and_after(
        since, demand_file, ProposedEdits(edits, removed), files, replace_fixed=replace_fixed
    )
    if output == "json":
        click.echo(encode_indented_json(replay_comparison.comparison_json(*comparison)).decode())
    else:
        click.echo(replay_comparison.comparison_table(*comparison), nl=False)
    if publish:
        description = describe_edits(edits, removed, replace_fixed=replace_fixed)
        summary_file = save_for_status_page(demand_file, description, comparison)
        # On another computer, the record is only a local copy, so the summary must be sent to the daemon's host.
        if record is None and (host := daemon_host(settings, folder, None)) is not None:
            host.upload(summary_file)
        click.echo("note: the status page now shows this result", err=True)
