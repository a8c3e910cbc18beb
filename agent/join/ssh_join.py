"""The steps of `joinery join`, which joins an existing host to the cluster over SSH.

The command inspects the host, creates a bootstrap token for it, runs the join script, and waits for the node.

Joinery approves certificate requests only from EC2 instances of its own cluster, and this host may be anywhere. So the
token is in kubeadm's default group, whose requests kube-controller-manager approves without checks. To limit that risk,
the token is deleted when the command ends, and expires after 15 minutes in any case.
"""
# ruff: noqa: N818 - the names are clearer without an Error suffix

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from random import Random
from typing import Final

import msgspec

from agent import wire
from agent.join.cluster_info import JoinFacts, ca_hashes
from agent.join.errors import FactsUnavailable, JoinError
from agent.join.tokens import NAMESPACE, BootstrapToken, kubeadm_secret_manifest, secret_name
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.ssh.connection import SshConnection
from agent.ssh.errors import SshError

_TOKEN_LIFETIME: Final = timedelta(minutes=15)
_TOKEN_PATH: Final = "/run/joinery/pushed"  # noqa: S105 - a path, not a secret
"""The file on the host from which the join script reads the token."""
_SCRIPT_PATH: Final = "/run/joinery/join.sh"
_READY_TIMEOUT_SECONDS: Final = 180.0
_POLL_SECONDS: Final = 2.0
_INSPECT_SCRIPT: Final = """\
echo "joinery: host $(hostname)"
[ ! -e /etc/kubernetes/kubelet.conf ] || echo 'joinery: joined'
sed -n 's/^ *certificate-authority-data: /joinery: authority /p' /etc/kubernetes/kubelet.conf 2>/dev/null || true
[ ! -e /etc/kubernetes/manifests/kube-apiserver.yaml ] || echo 'joinery: control-plane'
"""
"""Prints the host's state as lines ``joinery: KEY [VALUE]``. The prefix sets them apart from a login shell's output."""


class AlreadyJoined(JoinError):
    """The host has already joined a cluster. The message has the details and how to proceed."""


class JoinScriptFailed(JoinError):
    """The join script failed on the host. The message names the phase."""


class HostJoinState(msgspec.Struct, frozen=True):
    """A host's name, and whether it already belongs to a cluster."""

    hostname: str
    """In lower case, as the kubelet names its node."""
    joined: bool
    """Whether it has a kubelet.conf, which means that it is or was a node of some cluster."""
    control_plane: bool
    """Whether it has the static pod manifest of an API server."""
    authority: str = ""
    """The CA of the cluster that it joined, as base64-encoded PEM. "" if that is not known."""

    def has_joined_cluster(self, facts: JoinFacts) -> bool:
        """Return whether the host has joined the cluster that ``facts`` describes. Compares the CAs' public keys."""
        try:
            host_ca_hashes = ca_hashes(self.authority)
        except FactsUnavailable:
            return False
        return any(ca_hash in facts.ca_cert_hashes for ca_hash in host_ca_hashes)


def inspect_host(machine: SshConnection) -> HostJoinState:
    """Read a host's name and join state over SSH, without changing anything. Raises ``SshError``."""
    result = machine.as_root("sh", "-c", _INSPECT_SCRIPT)
    values: dict[str, str] = {}
    for line in result.output.splitlines():
        if line.startswith("joinery: "):
            key, _, value = line.removeprefix("joinery: ").partition(" ")
            values[key] = value.strip()

    if not values.get("host"):
        raise SshError(f"{machine.address} cannot be inspected: {result.output.strip()[-200:]}")
    return HostJoinState(
        hostname=values["host"].lower(),
        joined="joined" in values,
        control_plane="control-plane" in values,
        authority=values.get("authority", ""),
    )


def is_node_ready(api: KubeApi, name: str) -> bool | None:
    """Return whether the named node is Ready, or None if there is no such node."""
    try:
        return wire.node(msgspec.Raw(api.get(api_paths.nodes(name)))).ready == "True"
    except NotFound:
        return None


@contextmanager
def single_use_token(api: KubeApi, random: Random, now: datetime) -> Iterator[BootstrapToken]:
    """Create a bootstrap token for one host, and delete it when the block ends, even on an error.

    Raises ``JoinError`` if it cannot be deleted.
    """
    token = BootstrapToken.generate(random)
    manifest = kubeadm_secret_manifest(token, now + _TOKEN_LIFETIME, "Created by joinery join for one node.")
    path = api_paths.secrets(NAMESPACE, secret_name(token.id))
    try:
        # Inside the ``try``, because the Secret may exist even if the response is lost.
        api.create(api_paths.secrets(NAMESPACE), manifest)
        yield token
    finally:
        try:
            api.delete(path)
        except NotFound:
            pass
        except KubeError as error:
            minutes = _TOKEN_LIFETIME.seconds // 60
            raise JoinError(
                f"the temporary bootstrap token {token.id} could not be deleted ({error}); it expires within "
                f"{minutes} minutes. To delete it now: kubeadm token delete {token.id}"
            ) from error


def run_join_script(
    machine: SshConnection, script: str, token: BootstrapToken, on_line: Callable[[str], object]
) -> None:
    """Copy the token and the join script to the host and run the script, passing each output line to ``on_line``.

    Both files are removed afterwards.

    Raises:
        JoinScriptFailed: the script failed.
        SshError: the SSH connection failed.
    """
    try:
        machine.push(_TOKEN_PATH, token.text + "\n")
        machine.push(_SCRIPT_PATH, script)
        result = machine.as_root("bash", _SCRIPT_PATH, on_line=on_line)
    finally:
        _delete_pushed_files(machine)
    if result.status != 0:
        reason = _failure_line(result.output).removeprefix("joinery: ")
        raise JoinScriptFailed(f"{machine.address}: {reason}; its log is /var/log/joinery/bootstrap.log")


def _failure_line(output: str) -> str:
    """Return the line in which the join script reports its failure, or else the end of its output."""
    for line in reversed(output.splitlines()):
        if "phase=failed" in line:  # printed by userdata_templates/parts/begin.sh.j2
            return line
    return output.strip()[-300:]


def _delete_pushed_files(machine: SshConnection) -> None:
    """Delete the token and the script from the host. SSH errors are ignored; the script also cleans up on exit."""
    try:
        machine.as_root("rm", "-f", _TOKEN_PATH, _SCRIPT_PATH)
    except SshError:
        return


def wait_for_node_ready(api: KubeApi, name: str, sleep: Callable[[float], None] = time.sleep) -> bool:
    """Wait up to ``_READY_TIMEOUT_SECONDS`` for the node to become Ready, and return whether it did.

    A node becomes Ready only if the cluster has a pod network.
    """
    waited_seconds = 0.0
    while not is_node_ready(api, name):
        if waited_seconds >= _READY_TIMEOUT_SECONDS:
            return False
        sleep(_POLL_SECONDS)
        waited_seconds += _POLL_SECONDS
    return True
