"""Joins an existing machine to the cluster over SSH, with a single-use token.

The token is in kubeadm's default group, whose certificate requests kube-controller-manager approves, because Joinery's
own admission covers only EC2 instances. It is deleted when the command ends, and expires after 15 minutes at most.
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
from agent.join.tokens import NAMESPACE, BootstrapToken, kubeadm_secret, secret_name
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.ssh.connection import Machine
from agent.ssh.errors import SshError

LIFE: Final = timedelta(minutes=15)
PUSHED: Final = "/run/joinery/pushed"
SCRIPT: Final = "/run/joinery/join.sh"
READY_SECONDS: Final = 180.0
PAUSE_SECONDS: Final = 2.0
_INSPECT_SCRIPT: Final = """\
echo "joinery: host $(hostname)"
[ ! -e /etc/kubernetes/kubelet.conf ] || echo 'joinery: joined'
sed -n 's/^ *certificate-authority-data: /joinery: authority /p' /etc/kubernetes/kubelet.conf 2>/dev/null || true
[ ! -e /etc/kubernetes/manifests/kube-apiserver.yaml ] || echo 'joinery: control-plane'
"""
"""Prints the machine's state. Its lines have a prefix, because a login shell may print lines of its own."""


class HalfJoined(JoinError):
    """The machine has already joined a cluster. The message has the details and how to proceed."""


class NotJoined(JoinError):
    """The join script failed on the machine. The message names the phase."""


class MachineState(msgspec.Struct, frozen=True):
    """A machine's host name, and whether it already belongs to a cluster."""

    hostname: str
    joined: bool
    """Whether it has a kubelet.conf, which means that it is or was a node of some cluster."""
    control_plane: bool
    authority: str = ""
    """The CA of the cluster that it joined, PEM in base64."""

    def is_of(self, facts: JoinFacts) -> bool:
        """Return whether the machine has joined the cluster that ``facts`` describes. Compares the CAs' public keys."""
        try:
            return not set(ca_hashes(self.authority)).isdisjoint(facts.ca_cert_hashes)
        except FactsUnavailable:
            return False


def inspect_machine(machine: Machine) -> MachineState:
    """Read a machine's host name and join state over SSH, without changing anything. Raises ``SshError``."""
    done = machine.as_root("sh", "-c", _INSPECT_SCRIPT)
    marked = [x.removeprefix("joinery: ") for x in done.output.splitlines() if x.startswith("joinery: ")]
    values = {key: value.strip() for key, _, value in (x.partition(" ") for x in marked)}
    if not values.get("host"):
        raise SshError(f"{machine.address} cannot be inspected: {done.output.strip()[-200:]}")
    return MachineState(
        values["host"].lower(), "joined" in values, "control-plane" in values, values.get("authority", "")
    )


def is_ready(api: KubeApi, name: str) -> bool | None:
    """Return whether the named node is Ready, or None if there is no such node."""
    try:
        return wire.node(msgspec.Raw(api.get(api_paths.nodes(name)))).ready == "True"
    except NotFound:
        return None


@contextmanager
def single_use_token(api: KubeApi, random: Random, now: datetime) -> Iterator[BootstrapToken]:
    """Create a bootstrap token for one machine, and delete it when the block ends, even on an error.

    Raises ``JoinError`` if it cannot be deleted.
    """
    token = BootstrapToken.generate(random)
    manifest = kubeadm_secret(token, now + LIFE, "For one machine, by joinery join.")
    path = api_paths.secrets(NAMESPACE, secret_name(token.id))
    try:
        api.create(api_paths.secrets(NAMESPACE), manifest)
        yield token
    finally:
        try:
            api.delete(path)
        except NotFound:
            pass
        except KubeError as error:
            raise JoinError(
                f"the token {token.id} could not be deleted ({error}); it expires within {LIFE.seconds // 60} minutes. "
                f"To delete it now: kubeadm token delete {token.id}"
            ) from error


def run_join_script(machine: Machine, script: str, token: BootstrapToken, on_line: Callable[[str], object]) -> None:
    """Copy the token and the join script to the machine and run the script, passing each output line to ``on_line``.

    Both files are removed afterwards.

    Raises:
        NotJoined: the script failed.
        SshError: the SSH connection failed.
    """
    try:
        machine.push(PUSHED, token.text + "\n")
        machine.push(SCRIPT, script)
        done = machine.as_root("bash", SCRIPT, told=on_line)
    finally:
        _delete_pushed_files(machine)
    if done.status != 0:
        last = next((x for x in reversed(done.output.splitlines()) if "phase=failed" in x), done.output.strip()[-300:])
        raise NotJoined(
            f"{machine.address}: {last.removeprefix('joinery: ')}; its log is /var/log/joinery/bootstrap.log"
        )


def _delete_pushed_files(machine: Machine) -> None:
    """Delete the token and the script from the machine. SSH errors are ignored; the script also cleans up on exit."""
    try:
        machine.as_root("rm", "-f", PUSHED, SCRIPT)
    except SshError:
        return


def wait_ready(api: KubeApi, name: str, sleep: Callable[[float], None] = time.sleep) -> bool:
    """Wait up to ``READY_SECONDS`` for the node to become Ready, and return whether it did.

    A node becomes Ready only if the cluster has a pod network.
    """
    waited = 0.0
    while not is_ready(api, name):
        if waited >= READY_SECONDS:
            return False
        sleep(PAUSE_SECONDS)
        waited += PAUSE_SECONDS
    return True
