"""`joinery join`: joins an existing host to the cluster, over SSH.

The host becomes a *fixed node*: one that Joinery did not launch, and never terminates. The command renders a join
script like the one in the userData of Joinery's own instances, runs it as root with a single-use bootstrap token, and
waits until the node is Ready. It is safe to repeat: a host that has joined before is changed only with --reset.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

import click
import msgspec

from agent.cli.admin_kubeconfig import find_admin_kubeconfig, kubeconfig_option
from agent.cli.options import settings_option
from agent.cli.ssh_options import ADDRESS_METAVAR, SshAddressType, SshOptions, ssh_options
from agent.join.cluster_info import JoinFacts, read_facts_for_settings
from agent.join.errors import JoinError
from agent.join.ssh_join import (
    AlreadyJoined,
    inspect_host,
    is_node_ready,
    run_join_script,
    single_use_token,
    wait_for_node_ready,
)
from agent.join.userdata import SshJoinTarget, render_options, render_ssh_join_script
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.manifests.kinds.shared_conversions import format_validation_errors
from agent.manifests.ssh_join_options import FixedNode
from agent.manifests.validation.validator import validate_manifest
from agent.model.messages.quoting import shell_quote
from agent.settings import Settings, SettingsError, load
from agent.ssh.connection import SshAddress, SshConnection
from agent.ssh.errors import SshError


class JoinOptions(msgspec.Struct, frozen=True):
    """What the user asked for on the command line."""

    node: FixedNode
    """The node's name, labels and taints."""
    reset: bool
    """Whether to undo an earlier join first, with `kubeadm reset`."""

    def script_values(self, default_name: str) -> SshJoinTarget:
        """Return the values for the join script's template. ``default_name`` is used if the user chose no node name."""
        taints = tuple(f"{taint.key}={taint.value}:{taint.effect}" for taint in self.node.taints)
        return SshJoinTarget(self.node.name or default_name, dict(self.node.labels), taints, self.reset)


@click.command(name="join")
@click.argument("host", type=SshAddressType(), metavar=ADDRESS_METAVAR)
@click.option("--user", help="User to log in as.  [default: as for ssh]")
@ssh_options
@click.option("--node-name", help="Name of the node.  [default: the instance's host name]")
@click.option("--label", "labels", multiple=True, metavar="KEY=VALUE", help="Label of the node. May be repeated.")
@click.option(
    "--taint", "taints", multiple=True, metavar="KEY=VALUE:EFFECT", help="Taint of the node. May be repeated."
)
@click.option("--reset", is_flag=True, help="First undo an earlier join of this instance (kubeadm reset).")
@click.option(
    "--dry-run", is_flag=True, help="Only print the script that would join the instance to the cluster; change nothing."
)
@settings_option
@kubeconfig_option
def join(
    *,
    host: SshAddress,
    user: str | None,
    ssh: SshOptions,
    node_name: str | None,
    labels: tuple[str, ...],
    taints: tuple[str, ...],
    reset: bool,
    dry_run: bool,
    settings: str,
    kubeconfig: str | None,
) -> None:
    """Join an existing instance to the cluster. Joinery never drains or terminates it.

    Exit codes: 0 the instance is a Ready node, 1 it is not, 64 usage error.
    """
    options = JoinOptions(_parse_node(node_name, labels, taints), reset)
    address = msgspec.structs.replace(host, user=user or host.user)
    with _as_click_errors():
        loaded_settings = load(settings)
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            facts = read_facts_for_settings(api, loaded_settings)
            if dry_run:
                # A dry run does not log in, so the address stands in for the host name.
                script = _render_script(options.script_values(address.host), facts, loaded_settings)
                click.echo(script, nl=False)
                return
            with ssh.connect(address) as connection:
                _join_host(connection, api, options, facts, loaded_settings)


def _join_host(
    connection: SshConnection, api: KubeApi, options: JoinOptions, facts: JoinFacts, settings: Settings
) -> None:
    """Run the join script on the host with a single-use token, and wait until its node is Ready.

    A host that has joined before is left alone, unless ``options.reset`` is set.

    Raises:
        JoinError: The host is a control-plane node, another Ready node has the same name, or the node does not become
            Ready.
    """
    connection.become_root()
    host_state = inspect_host(connection)
    target = options.script_values(host_state.hostname)
    if host_state.control_plane:
        raise AlreadyJoined(f"{connection.address} is a control plane node, so it is not changed")

    node_ready = is_node_ready(api, target.name)  # None if there is no such node
    if host_state.joined and not options.reset:
        # If the host has joined another cluster, a node of the same name in this cluster is a different host.
        is_in_this_cluster = host_state.has_joined_cluster(facts)
        _report_earlier_join(connection, target.name, node_ready if is_in_this_cluster else None)
        return
    # With --reset, a Ready node of this name is assumed to be the host itself, if the host has joined before.
    if node_ready and not host_state.joined:
        raise JoinError(
            f"the cluster already has another Ready node named {target.name}; choose a different name for "
            f"{connection.address} with --node-name"
        )

    script = _render_script(target, facts, settings)
    with single_use_token(api, random.SystemRandom(), datetime.now(UTC)) as token:
        run_join_script(connection, script, token, _print_progress)
    if not wait_for_node_ready(api, target.name):
        raise JoinError(
            f"node {target.name} has joined but is not Ready yet; "
            f"see: `kubectl describe node {shell_quote(target.name)}`"
        )
    click.echo(f"{connection.address} has joined as node {target.name}, which is Ready")


def _report_earlier_join(connection: SshConnection, node_name: str, node_ready: bool | None) -> None:
    """Report on a host that has joined before: print a line if its node is Ready, else raise ``AlreadyJoined``.

    ``node_ready`` is None if this cluster has no node for the host.
    """
    if node_ready:
        click.echo(f"{connection.address} is already node {node_name}, which is Ready; nothing was changed")
        return
    problem = "this cluster has no such node" if node_ready is None else "its node is not Ready"
    raise AlreadyJoined(
        f"{connection.address} has joined before (/etc/kubernetes/kubelet.conf exists), but {problem} ({node_name}); "
        "to see why, run on that host: `journalctl -u kubelet`. To undo that join and join again, use --reset; this "
        "runs kubeadm reset, which stops the host's pods"
    )


def _render_script(target: SshJoinTarget, facts: JoinFacts, settings: Settings) -> str:
    return render_ssh_join_script(target, facts, render_options(settings))


def _print_progress(line: str) -> None:
    """Print a line of the join script's output if it is one of Joinery's progress messages."""
    if line.startswith("joinery: "):
        click.echo(line.removeprefix("joinery: "))


def _parse_node(name: str | None, labels: tuple[str, ...], taints: tuple[str, ...]) -> FixedNode:
    """Build the node from --node-name, --label and --taint. Raises ``UsageError`` if they are invalid."""
    fields = {
        "name": name,
        "labels": dict(_parse_label(label) for label in labels),
        "taints": [_parse_taint(taint) for taint in taints],
    }
    validation = validate_manifest(FixedNode, fields)
    if validation.errors or validation.value is None:
        raise click.UsageError("; ".join(format_validation_errors(validation.errors)))
    return validation.value


def _parse_label(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals:
        raise click.UsageError(f"--label {text}: must be KEY=VALUE")
    return key, value


def _parse_taint(text: str) -> dict[str, str]:
    """Parse ``KEY=VALUE:EFFECT``. The value may be left out, as in the kubelet's flag."""
    key_and_value, colon, effect = text.rpartition(":")
    if not colon:
        raise click.UsageError(f"--taint {text}: must be KEY=VALUE:EFFECT")
    key, _, value = key_and_value.partition("=")
    return {"key": key, "value": value, "effect": effect}


@contextmanager
def _as_click_errors() -> Iterator[None]:
    try:
        yield
    except (JoinError, KubeError, SshError, SettingsError) as error:
        raise click.ClickException(str(error)) from error
