"""`joinery logs`: shows why an instance did not become a node.

An instance that has not joined is out of kubectl's reach. But Joinery's join script reports each phase on the serial
console, so this command reads EC2's console output, and prints how far the script got and its last lines. With --ssh
it reads the log files on the host instead.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError
from agent.cli.admin_kubeconfig import find_admin_kubeconfig, kubeconfig_option
from agent.cli.aws_session import aws_session
from agent.cli.daemon_settings import load_settings
from agent.cli.kubeconfig_options import echo
from agent.cli.options import settings_option
from agent.cli.printing import terminal_width
from agent.cli.ssh_options import ADDRESS_METAVAR, SshAddressType, SshOptions, ssh_options
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.raw_objects import list_items, uid_of_cluster
from agent.model.messages.instructions import wrap_message
from agent.model.messages.quoting import printable, shell_quote
from agent.report.join_progress import parse_console_output, redact_bootstrap_tokens
from agent.settings import SettingsError
from agent.ssh.connection import SshAddress, SshConnection
from agent.ssh.errors import SshError

_INSTANCE_ID_PREFIX = "i-"
_JOIN_LOG = "/var/log/joinery"
_COMMAND_BY_LOG = {
    _JOIN_LOG: "cat /var/log/joinery/*.log",
    "/var/log/cloud-init-output.log": "tail -n 100 /var/log/cloud-init-output.log",
    "journalctl -u kubelet": "journalctl -u kubelet --no-pager -n 60 -o short-iso",
}
"""The logs that are read over SSH, each with the command that prints it."""


@click.command(name="logs")
@click.argument("target", metavar="NODE|INSTANCE|NODECLAIM")
@click.option(
    "--ssh",
    "address",
    type=SshAddressType(),
    metavar=ADDRESS_METAVAR,
    help="Read the logs from the instance over SSH.",
)
@ssh_options
@settings_option
@kubeconfig_option
def logs(
    *,
    target: str,
    address: SshAddress | None,
    ssh: SshOptions,
    settings: str,
    kubeconfig: str | None,
) -> None:
    """Show an instance's progress in joining the cluster, and its last log lines.

    Reads the EC2 console output. With --ssh, reads the logs of the join script, cloud-init and the kubelet from the
    instance. Tokens are redacted.

    Exit codes: 0 success, 1 the log cannot be read, 64 usage error.
    """
    with _as_click_errors():
        if address is not None:
            with ssh.connect(address) as connection:
                _print_host_logs(connection)
            return
        loaded_settings = load_settings(settings, kubeconfig)
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            instance_id = target if target.startswith(_INSTANCE_ID_PREFIX) else _instance_id_of(api, target)
            cluster_uid = uid_of_cluster(api)
        ec2 = Ec2(aws_session(loaded_settings), loaded_settings.cluster_name, cluster_uid)
        progress = parse_console_output(ec2.console_output(instance_id))

    width = terminal_width()
    echo("\n".join(wrap_message(f"{instance_id}: {progress.sentence}", width, later_prefix="  ")))
    if progress.lines:
        click.echo("\n".join(["", *progress.excerpt(width)]))


def _print_host_logs(connection: SshConnection) -> None:
    """Read the logs on a host over SSH, and print its join progress and each log, with tokens removed."""
    connection.become_root()
    result_by_log = {name: connection.as_root("sh", "-c", command) for name, command in _COMMAND_BY_LOG.items()}
    progress = parse_console_output(result_by_log[_JOIN_LOG].output)
    click.echo(f"{connection.address}: {progress.sentence}")
    for name, result in result_by_log.items():
        click.echo(f"\n== {name}")
        click.echo(redact_bootstrap_tokens(result.output).rstrip() or "(nothing)")


def _instance_id_of(api: KubeApi, name: str) -> str:
    """Return the instance ID of the NodeClaim or node with this name. Raises ``ClickException`` if there is none."""
    # A NodeClaim has its providerID in its status, and a Node in its spec.
    for path, section in ((api_paths.node_claims(), "status"), (api_paths.nodes(), "spec")):
        for item in list_items(api, path):
            if item["metadata"]["name"] != name:
                continue
            provider_id = (item.get(section) or {}).get("providerID", "")  # aws:///ZONE/INSTANCE_ID
            if not provider_id and path == api_paths.nodes():  # usual for a node that was joined by hand
                raise click.ClickException(
                    f"node {name} has no providerID, so Joinery cannot tell which EC2 instance it is; specify its "
                    "instance ID: `joinery logs i-…`"
                )
            if not provider_id:
                raise click.ClickException(
                    f"NodeClaim {name} has no instance yet, so there are no logs; to see why: "
                    f"`kubectl describe nodeclaim {shell_quote(name)}`"
                )
            return printable(provider_id.rpartition("/")[2])
    raise click.ClickException(
        f"there is no NodeClaim or Node {name}; check the name, or specify the EC2 instance ID instead: "
        "`joinery logs i-…`"
    )


@contextmanager
def _as_click_errors() -> Iterator[None]:
    try:
        yield
    except (AwsError, KubeError, SshError, SettingsError) as error:
        raise click.ClickException(str(error)) from error
