"""Prints shell scripts for the user to review and run, tied to the cluster that they were made for.

A script may be run much later, when kubectl's current context is a different one. So each script begins with a preamble
that applies the user's --kubeconfig and --context, and exits if kubectl reaches another cluster. Unlike the commands
that messages suggest, the commands in a script are printed unchanged.
"""

import shlex
from collections.abc import Iterable, Iterator

import click

from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.kubeconfig_options import current_cluster_choice, format_suggested_commands
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.raw_objects import uid_of_cluster
from agent.model.commands import kubectl


def print_script(lines: Iterable[str], cluster_uid: str, kubeconfig: str | None) -> None:
    """Print the preamble and the script's lines.

    ``cluster_uid`` is "" if the caller lacks the daemon's settings. The UID is then read with the kubeconfig.
    """
    preamble = _preamble(cluster_uid or read_cluster_uid(kubeconfig))
    click.echo("\n".join([*preamble, "", *lines]))


def read_cluster_uid(kubeconfig: str | None) -> str:
    """Return the UID of the namespace kube-system, which identifies the cluster. Raises ``ClickException``."""
    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            return uid_of_cluster(api)
    except KubeError as error:
        raise click.ClickException(f"the cluster's identity cannot be read: {error}") from error


def _preamble(cluster_uid: str) -> Iterator[str]:
    """Yield shell functions that add the user's options to `kubectl` and `joinery`, then the check of the cluster."""
    cluster_choice = current_cluster_choice()
    kubectl_options = cluster_choice.arguments()
    if kubectl_options:
        yield f'kubectl() {{ command kubectl {shlex.join(kubectl_options)} "$@"; }}'
    joinery_options = cluster_choice.arguments(accepted=list(cluster_choice.options))
    if joinery_options:
        yield f'joinery() {{ command joinery "$@" {shlex.join(joinery_options)}; }}'

    # The check also covers what no option shows, such as $KUBECONFIG or a later change of the current context.
    get_uid = kubectl("get", "namespace", "kube-system", "-o", "jsonpath={.metadata.uid}")
    error_message = "This script is for a different cluster than the one that kubectl uses. Nothing was changed."
    yield f'[ "$({get_uid.line})" = {shlex.quote(cluster_uid)} ] ||\n  {{ echo "{error_message}" >&2; exit 1; }}'


def printf_command(message: str) -> str:
    """Return a shell command that prints the message, laid out as Joinery itself would print it."""
    lines = format_suggested_commands(message).splitlines()
    return shlex.join(("printf", r"%s\n", *lines))
