"""`joinery prices`: lists the account's *commitments* (Reserved Instances and Savings Plans), and helps to use them.

Joinery chooses instances by price, so it may launch a spot instance while a prepaid commitment sits unused. With
--share, this command prints copies of a NodePool that have the highest weight and are restricted to what each
commitment covers, along with NodeOverlays. It applies nothing itself.
"""

import functools
import re
from contextlib import closing

import click

from agent.aws import commitments
from agent.aws.commitments import SavingsPlan
from agent.aws.errors import AwsError
from agent.aws.live_catalog import read_live_types
from agent.aws.session import AwsSession
from agent.cli.admin_kubeconfig import kubeconfig_option
from agent.cli.commands.types_and_catalog import CatalogOptions, OfferedTypes
from agent.cli.kubeconfig_options import echo
from agent.cli.options import settings_option
from agent.cli.planning.nodepool_input import ChosenPool, read_chosen_pool
from agent.cli.planning.plan_options import show_notes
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
    """Parse a percentage into a fraction: "50%" becomes 0.5. Returns None if --share was not given."""
    if text is None:
        return None
    if not re.fullmatch(r"(100|[1-9][0-9]?)%", text):
        raise click.BadParameter(f'"{text}" is not a percentage from 1% to 100%')
    return int(text.removesuffix("%")) / 100


@click.command(name="prices", epilog=EXAMPLES)
@click.option(
    "--share",
    metavar="PERCENT",
    callback=_parse_share,
    help="Print NodePool manifests that use your unused Reserved Instances and Savings Plans. PERCENT, such as 50%, "
    "is how much of each one's unused part this cluster gets.",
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
    """List Reserved Instances and Savings Plans, and generate NodePools that use them first.

    Nothing is changed. The command needs an administrator's AWS credentials, because the daemon's role lacks the
    permissions.

    Exit codes: 0 success, 1 an AWS request failed or the NodePool cannot use any commitment, 64 usage error.
    """
    if share is None and (pool or files):
        raise click.UsageError(
            "--pool and -f need --share: add --share with the percentage of your unused Reserved Instances and "
            "Savings Plans that this cluster should use, such as 50%"
        )
    region = CatalogOptions(live=True, region=region, settings=settings).resolve_region()
    if region is None:
        raise click.UsageError("specify a region with --region, or in a settings file")
    template = read_chosen_pool(pool, files, kubeconfig) if share is not None else None
    if template is not None and template.pool.replicas is not None:
        raise click.ClickException(f"NodePool {template.pool.name} is static; choose one that launches nodes for pods")

    try:
        with closing(AwsSession(region)) as session:
            reserved_instances = commitments.reserved_instances(session)
            savings_plans = commitments.savings_plans(session)
            rates_of_plan = functools.partial(commitments.read_savings_plan_rates, session)
            other_instances = (
                commitments.list_unmanaged_instances(session) if reserved_instances or savings_plans else []
            )
            account_commitments = with_usage(reserved_instances, savings_plans, other_instances, rates_of_plan)
            if template is None or share is None:  # both are None, or neither is
                _print_commitments(account_commitments, region)
            else:
                _print_manifests(session, account_commitments, template, share, rates_of_plan)
    except AwsError as error:
        raise click.ClickException(f"{error} (joinery prices needs an administrator's credentials)") from error


def _print_commitments(account_commitments: list[Commitment], region: str) -> None:
    if account_commitments:
        echo(nodepools_for_commitments.table(account_commitments), nl=False)
    else:
        echo(f"This account has no active Reserved Instances in {region}, and no Savings Plans for EC2.\n", nl=False)

    show_notes(
        [("Reserved Instances and Savings Plans of other accounts in your AWS organization are not visible here")]
    )
    if account_commitments:
        show_notes([f"IN USE counts this account's running instances in {region}, except Joinery's"])
    if any(commitment.used < 1 for commitment in account_commitments):  # `used` is a fraction
        show_notes(
            [
                (
                    "to print NodePools that launch instances covered by the unused commitments first: "
                    "`joinery prices --pool NODEPOOL --share PERCENT`"
                )
            ]
        )


def _print_manifests(
    session: AwsSession, account_commitments: list[Commitment], template: ChosenPool, share: float, rates_of_plan: Rates
) -> None:
    """Print NodePools and NodeOverlays that make Joinery use up the commitments first.

    The NodePools are copies of ``template``. They may use the fraction ``share`` (0 to 1) of what the account's other
    instances leave unused of each commitment.

    Prints a note for each commitment that the pool cannot use. Raises ``ClickException`` if it can use none.
    """
    pool = template.pool
    node_class = template.node_class or NodeClass(Meta(""), "")  # a class with default settings
    # The empty argument is the currency, which is not needed here.
    instance_types = OfferedTypes.of(read_live_types(session), node_class, "").types if account_commitments else ()
    coverages = []
    for commitment in account_commitments:
        rates = rates_of_plan(commitment) if isinstance(commitment, SavingsPlan) else {}
        coverages.append(nodepools_for_commitments.coverage(commitment, pool, instance_types, rates))
    show_notes(
        f"{coverage.commitment.id} is skipped: {coverage.unusable}" for coverage in coverages if coverage.unusable
    )

    documents = list(nodepools_for_commitments.manifests(template.document.obj, coverages, share))
    if not documents:
        raise click.ClickException(
            f"this AWS account has no Savings Plan or Reserved Instance that NodePool {pool.name} could use"
        )
    # The copies have the highest weight that is allowed, so they cannot outrank a pool that has it too.
    max_weight = nodepools_for_commitments.MAX_POOL_WEIGHT
    if pool.weight >= max_weight:
        show_notes(
            [
                (
                    f"lower spec.weight of NodePool {pool.name} below {max_weight}, so that the generated NodePools "
                    "take priority"
                )
            ]
        )
    click.echo("---\n".join(documents), nl=False)
