"""`joinery workloads`: shows which workloads would have downtime or lose data when their nodes are replaced.

It also suggests edits that prevent this. This module has only the options; ``agent.cli.workloads_report`` does the
work.
"""

import click

from agent.cli.admin_kubeconfig import reader_kubeconfig_option
from agent.cli.options import settings_option

EXAMPLES = """\b
Examples:
  joinery workloads -n shop
  helm template monitoring ./chart | joinery workloads -f -
"""


@click.command(name="workloads", epilog=EXAMPLES)
@click.option(
    "-f",
    "--filename",
    "files",
    multiple=True,
    metavar="FILE",
    help="File or directory of manifests; - is standard input. May be repeated.  [default: the live cluster]",
)
@click.option(
    "-n",
    "--namespace",
    metavar="NAME",
    help="Show only this namespace. Also used for manifests without a namespace.  [default: all]",
)
@settings_option
@reader_kubeconfig_option
@click.option("-v", "--verbose", is_flag=True, help="Show every workload, with the edits that unblock its node.")
@click.option("-o", "--output", type=click.Choice(["text", "wide", "json"]), default="text", show_default=True)
def workloads(
    *, files: tuple[str, ...], namespace: str | None, settings: str, kubeconfig: str | None, verbose: bool, output: str
) -> None:
    """Show how consolidation and drift affect each workload, and recommend changes.

    Consolidation reschedules pods onto cheaper nodes. Drift reschedules them onto new nodes, for example after you
    change the AMI. Joinery never drains a fixed node (one that it did not launch) unless you ask. For a pod on a fixed
    node, the result applies only after the pod has moved to one of Joinery's nodes.

    The command lists the workloads that have data or would have downtime, and counts the others. -v shows all
    workloads, and -o wide shows them as a table. It only reads the cluster, and needs neither AWS access nor a Joinery
    installation.

    It also lists the workloads that use more memory than they request.

    Exit codes: 0 success, 1 the cluster or the files cannot be read, 64 usage error.
    """
    from agent.cli.workloads_report import print_workloads  # noqa: PLC0415 - its imports would slow down --help

    print_workloads(files, namespace, settings, kubeconfig, output, is_verbose=verbose)
