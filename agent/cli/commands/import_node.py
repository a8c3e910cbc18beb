"""`joinery import node`: derives manifests from the workers that a cluster already has.

This saves a new user from writing NodePools and EC2NodeClasses by hand. With --iam, it prints the IAM policies for
them instead. This module has only the options; ``agent.cli.fixed_workers.import_manifests`` does the work.
"""

from typing import Final

import click

from agent.cli.admin_kubeconfig import kubeconfig_option
from agent.cli.options import settings_option

EXAMPLES: Final = """\b
Examples:
  joinery import node --iam shell >iam.sh
  joinery import node | kubectl apply -f -
  joinery import node worker-1 worker-2 >workers.yaml
"""


@click.command(name="node", epilog=EXAMPLES)
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option(
    "--iam",
    type=click.Choice(["shell", "terraform"]),
    help="Print IAM policies instead of manifests, as a shell script or as Terraform. The policies cover both the "
    "imported and the existing EC2NodeClasses.",
)
@click.option("--cluster", metavar="NAME", help="Value of the setting clusterName.  [default: from the settings]")
@click.option("--region", metavar="REGION", help="AWS region.  [default: from the settings]")
@settings_option
@kubeconfig_option
def node(
    *,
    names: tuple[str, ...],
    iam: str | None,
    cluster: str | None,
    region: str | None,
    settings: str,
    kubeconfig: str | None,
) -> None:
    """Print NodePools and EC2NodeClasses that launch nodes like your existing workers.

    Similar workers share a NodePool. Workers that store data are skipped, unless you name them. Applying the output
    does not change existing NodePools or EC2NodeClasses. Remaining steps are printed to standard error, including the
    edits for a NodePool whose workers have changed. The command needs an administrator's kubeconfig and your own AWS
    credentials.

    Exit codes: 0 success, 1 there is no such worker, nothing is new, or something cannot be read, 64 usage error.
    """
    from agent.cli.fixed_workers import import_manifests  # noqa: PLC0415 - its imports would slow down `joinery import --help`

    node_names = tuple(name.removeprefix("node/") for name in names)
    loaded_settings = import_manifests.load_import_settings(settings, cluster, region, kubeconfig)
    import_manifests.print_import(node_names, iam, loaded_settings, kubeconfig)
