"""`joinery cost`: shows what the cluster costs, and how it could cost less.

By default it prints the current cost and a list of steps that would save money; --step prints the script for one of
them. ``agent.cli.fixed_workers.cost_advice`` computes both. With --since it instead adds up past costs from the
daemon's history file, which the options call "the record".
"""

from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import click

from agent.cli.admin_kubeconfig import reader_kubeconfig_option
from agent.cli.installer.git_directory_files import find_pools_file, folder_option
from agent.cli.options import Since, record_option, settings_option
from agent.report.costs import cost_text
from agent.report.costs.advice import STEPS, WORKLOADS


@click.command(name="cost")
@click.option(
    "--since",
    type=Since(),
    metavar="TIME|DURATION",
    help="Show the cluster's cost over a past period, and the largest changes in cost. Takes a start time, or a "
    "duration such as 24h or 30d.",
)
@settings_option
@record_option
@folder_option
@click.option(
    "--address", metavar="HOST:PORT", help="Address of the daemon's status page.  [default: from the settings]"
)
@reader_kubeconfig_option
@click.option("--region", default="", metavar="REGION", help="AWS region.  [default: from the settings, or detected]")
@click.option(
    "--step",
    type=click.Choice(STEPS),
    help="Print the shell script for one of the savings steps that this command recommends, for you to review and run.",
)
@click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="Show the cost by NodePool, and why each fixed node (one that Joinery did not launch) is kept.",
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
def cost(
    *,
    since: datetime | None,
    settings: str,
    record: Path | None,
    folder: Path,
    address: str | None,
    kubeconfig: str | None,
    region: str,
    step: str | None,
    verbose: bool,
    output: str,
) -> None:
    """Show the cluster's cost and how to lower it safely, or with --since, why the cost rose.

    Queries the daemon, or reads the cluster if no daemon responds. The command changes nothing, and works before
    Joinery is installed. If the cluster has no NodePools, the command assumes the NodePools that `joinery import node`
    would generate. --since totals the costs that the daemon has recorded.

    Savings take this account's Reserved Instances and Savings Plans into account. -v also shows how long pods have
    waited for nodes.

    Exit codes: 0 success, 1 neither the daemon nor the cluster responds, the --step saves nothing, or there is no
    record of that period, 64 usage error.
    """
    if step is not None and (since is not None or output == "json"):
        raise click.UsageError("--step prints a script, and cannot be used with --since or -o json")
    if since is not None:
        _print_past_cost(record, settings, folder, kubeconfig, since, output)
        return

    from agent.cli.fixed_workers import cost_advice, cost_current_state  # noqa: PLC0415 - their imports would slow down `joinery cost --help`

    sources = cost_current_state.CostSourceOptions(
        address, settings, kubeconfig, region, partial(find_pools_file, folder)
    )
    if step == WORKLOADS:
        cost_advice.print_workload_edits(sources)
    else:
        cost_advice.print_cost(sources, output, step, is_verbose=verbose)


def _print_past_cost(
    record: Path | None, settings_path: str, folder: Path, kubeconfig: str | None, since: datetime, output: str
) -> None:
    """Print what the cluster has cost since the given time, according to the daemon's history file.

    Raises ``ClickException`` if the file has no entries for that period.
    """
    from agent.cli.commands.history import read_history  # noqa: PLC0415 - slow imports, needed only for --since
    from agent.report.records.period_costs import sum_period_costs  # noqa: PLC0415

    entries = read_history(record, settings_path, folder, kubeconfig)
    costs = sum_period_costs(entries, since, datetime.now(UTC))
    if costs is None:
        raise click.ClickException("the record has no entries for that period")
    if output == "json":
        click.echo(cost_text.past_document(costs))
    else:
        click.echo(cost_text.format_past_cost(costs), nl=False)
