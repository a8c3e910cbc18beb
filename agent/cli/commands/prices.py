"""`joinery prices`: lists the account's Reserved Instances and Savings Plans, and prints NodePools that use them."""

import functools
import re
from contextlib import closing

import click

from agent.aws import commitments
from agent.aws.commitments import SavingsPlan
from agent.aws.errors import AwsError
from agent.aws.live_catalog import live_types
from agent.aws.session import AwsSession
from agent.cli.admin_kubeconfig import kubeconfig_option
from agent.cli.commands.types_and_catalog import Offered, Source
from agent.cli.kubeconfig_options import echo
from agent.cli.options import settings_option
from agent.cli.planning.nodepool_input import ChosenPool, chosen_pool
from agent.cli.planning.plan_options import say
from agent.model.ec2 import NodeClass
from agent.model.kubernetes import Meta
from agent.report.costs import nodepools_for_commitments
from agent.report.costs.commitment_usage import Rates, with_usage
from agent.report.costs.nodepools_for_commitments import Commitment

EXAMPLES = """\b
Examples:
  joinery prices
  joinery prices --pool general --share 50% >paid.yaml
  joinery plan --with paid.yaml
"""


def _parse_share(_context: click.Context, _parameter: click.Parameter, text: str | None) -> float | None:
    if text is not None and not re.fullmatch(r"(100|[1-9][0-9]?)%", text):
        raise click.BadParameter(f'"{text}" is not a percentage from 1% to 100%')
    return int(text[:-1]) / 100 if text is not None else None


@click.command(name="prices", epilog=EXAMPLES)
@click.option(
    "--share",
    metavar="PERCENT",
    callback=_parse_share,
    help="Print manifests that use this part, such as 50%, of what running instances leave of each commitment.",
)
@click.option(
    "--pool", metavar="NODEPOOL", help="The NodePool to copy, from -f or the cluster.  [default: the only one]"
)
@click.option("-f", "--filename", "files", multiple=True, metavar="FILE", help="A file with the NodePool.")
@click.option("--region", metavar="REGION", help="AWS region.  [default: from the settings]")
@settings_option
@kubeconfig_option
def prices(
    *,
    share: float | None,
    pool: str | None,
    files: tuple[str, ...],
    region: str | None,
    settings: str,
    kubeconfig: str | None,
) -> None:
    """List Reserved Instances and Savings Plans, and print NodePools that use them up first.

    Nothing is changed. It needs an administrator's AWS credentials; the daemon's role is not enough.

    Exit codes: 0 listed or printed, 1 AWS refused or no commitment suits the NodePool, 64 wrong usage.
    """
    if share is None and (pool or files):
        raise click.UsageError("add --share, the part of the commitments that this cluster may use, such as 50%")
    if (place := Source(live=True, region=region, settings=settings).place) is None:
        raise click.UsageError("name a region with --region, or in a settings file")
    chosen = chosen_pool(pool, files, kubeconfig) if share is not None else None
    if chosen is not None and chosen.pool.replicas is not None:
        raise click.ClickException(f"NodePool {chosen.pool.name} is static; choose one that buys nodes for pods")
    try:
        with closing(AwsSession(place)) as session:
            reserved, plans = commitments.reserved_instances(session), commitments.savings_plans(session)
            rates = functools.partial(commitments.plan_rates, session)
            running = commitments.other_instances(session) if reserved or plans else []
            found = with_usage(reserved, plans, running, rates)
            if chosen is None or share is None:
                _print_commitments(found, place)
            else:
                _print_manifests(session, found, chosen, share, rates)
    except AwsError as error:
        raise click.ClickException(f"{error} (joinery prices needs an administrator's credentials)") from error


def _print_commitments(found: list[Commitment], region: str) -> None:
    none = f"This account has no active Reserved Instances in {region}, and no Savings Plans for EC2.\n"
    echo(nodepools_for_commitments.table(found) if found else none, nl=False)
    say(["commitments that other accounts of your organization bought are not visible here"])
    if found:
        say([f"in use is what this account's running instances in {region} take, other than Joinery's"])
    if any(one.used < 1 for one in found):
        say(["to print NodePools that use up the rest first: `joinery prices --pool NODEPOOL --share PERCENT`"])


def _print_manifests(
    session: AwsSession, found: list[Commitment], chosen: ChosenPool, share: float, rates: Rates
) -> None:
    """Print NodePools and NodeOverlays that make Joinery use up prepaid instances first.

    ``found`` are the account's Reserved Instances and Savings Plans. This cluster may use the fraction ``share`` (0 to
    1) of what other instances leave of each. The printed pools are copies of the ``chosen`` NodePool.

    Prints a note for each commitment that the pool cannot use. Raises ``ClickException`` if it can use none.
    """
    node_class = chosen.node_class or NodeClass(Meta(""), "")
    types = Offered.of(live_types(session), node_class, "").types if found else ()
    coverages = [
        nodepools_for_commitments.coverage(one, chosen.pool, types, rates(one) if isinstance(one, SavingsPlan) else {})
        for one in found
    ]
    say(f"{one.commitment.id} is left out: {one.unusable}" for one in coverages if one.unusable)
    documents = list(nodepools_for_commitments.manifests(chosen.document.obj, coverages, share))
    if not documents:
        raise click.ClickException(f"this account has no commitment that NodePool {chosen.pool.name} could use")
    if chosen.pool.weight >= nodepools_for_commitments.WEIGHT:
        say(
            [
                (
                    f"lower the weight of NodePool {chosen.pool.name} below {nodepools_for_commitments.WEIGHT}, "
                    "so that these come first"
                )
            ]
        )
    click.echo("---\n".join(documents), nl=False)
