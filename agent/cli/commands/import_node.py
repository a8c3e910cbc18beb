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
    help="Print instead the IAM policies for these classes and those in the cluster, as commands or as Terraform.",
)
@click.option("--cluster", metavar="NAME", help="The setting clusterName.  [default: from the settings]")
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
    """Print the NodePools and EC2NodeClasses that make more nodes like your workers.

    Workers that are alike share a NodePool. Those that hold data get none, unless they are named. Applying the result
    changes no pool or class that exists. What is left to do goes to standard error, also the edit of a pool whose
    workers have changed. It needs an administrator's kubeconfig and your own AWS credentials.

    Exit codes: 0 printed, 1 there is no such worker, nothing is new, or something cannot be read, 64 wrong usage.
    """
    from agent.cli.fixed_workers import import_manifests  # noqa: PLC0415 - its imports would slow down `joinery import --help`

    node_names = tuple(name.removeprefix("node/") for name in names)
    loaded_settings = import_manifests.load_import_settings(settings, cluster, region, kubeconfig)
    import_manifests.print_import(node_names, iam, loaded_settings, kubeconfig)
