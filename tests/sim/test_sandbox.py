"""`joinery sandbox` as a user starts it: its instructions work, and it cleans up when it exits."""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from agent.cli.commands.sandbox import temporary_directory
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_items
from agent.sim.aws.subprocess_client import AdminClient
from tests.docs.pages import ROOT
from tests.real.cluster.processes import wait_until

pytestmark = pytest.mark.slow

SECONDS = 300
"""After which something hangs; a machine that is busy with other work is no fault."""
USERS_SHELL = {"AWS_PROFILE": "work", "AWS_USE_FIPS_ENDPOINT": "true", "JOINERY_SETTINGS": "/missing"}
"""Each of these would break the sandbox, or the commands in its shell."""


class Started:
    """A running `joinery sandbox`, with its instructions."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        # A proxy that does not answer: nothing of the sandbox may ask it.
        proxies = dict.fromkeys(("HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "https_proxy"), "http://127.0.0.1:1")
        environment = os.environ | USERS_SHELL | {"TMPDIR": str(folder)} | proxies
        command = [sys.executable, "-m", "agent", "sandbox", *arguments]
        self.process = subprocess.Popen(
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment,
        )
        self.said = ""
        self.hears("^(Ctrl-C)")

    @property
    def environment(self) -> dict[str, str]:
        """What the file sets that the instructions name."""
        [file] = re.findall(r"^  \. (\S+)$", self.said, re.MULTILINE)
        shell = subprocess.run(
            ["sh", "-c", f". {file}; env"], env=os.environ | USERS_SHELL, capture_output=True, text=True, check=True
        )
        return dict(line.partition("=")[::2] for line in shell.stdout.splitlines())

    def hears(self, pattern: str) -> str:
        """Read on until a line matches; what its group holds."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.said += line
            if found := re.search(pattern, line):
                return found[1]
        raise AssertionError(f"{self.said}\n{self.process.communicate()[1]}")

    def children(self) -> list[int]:
        listed = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text()
        return [int(pid) for pid in listed.split()]

    def daemons(self) -> list[int]:
        """Its children that are `joinery run`; for a moment a new process has no command line."""
        lines = {pid: Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0") for pid in self.children()}
        return [pid for pid, line in lines.items() if b"run" in line]

    def kill(self) -> None:
        """Whatever a failed test has left."""
        for pid in (*self.children(), self.process.pid) if self.process.poll() is None else ():
            os.kill(pid, signal.SIGKILL)
        self.process.communicate()

    def end(self, number: signal.Signals) -> int:
        self.process.send_signal(number)
        out, error = self.process.communicate(timeout=SECONDS)
        assert "Traceback" not in out + error, error
        return self.process.returncode


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Started]]:
    started: list[Started] = []

    def starting(*arguments: str) -> Started:
        started.append(Started(tmp_path, *arguments))
        return started[-1]

    yield starting
    for one in started:
        one.kill()


def test_sandbox_serves_until_ctrl_c_survives_a_killed_daemon_and_cleans_up(
    start: Callable[..., Started], tmp_path: Path
) -> None:
    started = start("--no-fixed-nodes")
    environment = started.environment
    with KubeApi.from_kubeconfig(environment["KUBECONFIG"]) as api:
        crds = {o["metadata"]["name"] for o in list_items(api, api_paths.crds())}
        wait_until("the daemon leads", lambda: bool(list_items(api, api_paths.leases("joinery-system"))))
        secrets = {"labelSelector": "app.kubernetes.io/managed-by=joinery"}
        wait_until("a token", lambda: bool(list_items(api, api_paths.secrets("kube-system"), secrets)))
    ours = {f"{kind}.karpenter.sh" for kind in ("nodepools", "nodeclaims", "nodeoverlays")}
    shared = {"capacitybuffers.autoscaling.x-k8s.io", "provisioningrequests.autoscaling.x-k8s.io"}
    assert crds == ours | shared | {"ec2nodeclasses.karpenter.k8s.aws"}
    assert AdminClient(environment["AWS_ENDPOINT_URL"]).instances() == []
    assert environment["AWS_DEFAULT_REGION"] == "ap-northeast-2"
    (tmp_path / "aws").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "aws").chmod(0o755)
    path = environment["PATH"].replace(":", f":{tmp_path}:", 1)
    asked = subprocess.check_output(["aws", "ec2", "describe-vpcs"], env=environment | {"PATH": path}, text=True)
    assert asked == f"--endpoint-url {environment['AWS_ENDPOINT_URL']} ec2 describe-vpcs\n"
    (tmp_path / "aws").unlink()
    applied = re.findall(r"apply -f (\S+)", started.said)
    assert len(applied) == 2
    assert all(list(yaml.safe_load_all(Path(file).read_text())) for file in applied)
    checked = subprocess.run(["joinery", "check"], env=environment, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    installed = re.findall(
        r"(?:'|\\n)(\w+): ", re.findall(r"printf 'clusterName.*", (ROOT / "install.sh").read_text())[0]
    )
    assert yaml.safe_load(Path(environment["JOINERY_SETTINGS"]).read_text()).keys() >= set(installed)
    children = started.children()
    assert len(children) == 2, "EC2 and the daemon"

    [daemon] = started.daemons()
    os.kill(daemon, signal.SIGKILL)
    again = started.hears(r"^  joinery (run .*)$")
    assert "joinery run was killed by SIGKILL\n" in started.said
    own = subprocess.run(
        ["joinery", *again.split(), "--once"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=SECONDS,
        check=False,
    )
    assert own.returncode == 0, own.stdout + own.stderr

    assert started.end(signal.SIGINT) == 0
    assert list(tmp_path.iterdir()) == []
    assert not [pid for pid in children if Path(f"/proc/{pid}").exists()]


def test_sandbox_without_daemon_prints_start_command_and_exits_with_error_if_ec2_dies(
    start: Callable[..., Started], tmp_path: Path
) -> None:
    started = start("--no-daemon", "--no-fixed-nodes")
    assert re.search(r"^No daemon is running. To start one:\n\n  joinery run --settings ", started.said, re.MULTILINE)
    [ec2] = started.children()
    os.kill(ec2, signal.SIGKILL)
    _, error = started.process.communicate(timeout=SECONDS)
    assert started.process.returncode == 1
    assert error.startswith("Error: the simulated EC2 has stopped")
    assert "Traceback" not in error
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_temporary_directory_is_removed_on_each_termination_signal(number: signal.Signals) -> None:
    held = signal.getsignal(number)
    try:
        with pytest.raises(KeyboardInterrupt), temporary_directory() as folder:
            signal.raise_signal(number)
        assert not folder.exists()
    finally:
        signal.signal(number, held)


@pytest.mark.parametrize("command", ["sandbox", "demo"])
def test_missing_sandbox_dependencies_give_an_install_command(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "moto", None)
    done = CliRunner().invoke(root, [command])
    assert done.exit_code == 1
    [advice] = re.findall(r"^  (.+)$", done.output, re.MULTILINE)
    _, _, packages = advice.partition("install ")
    assert "moto" in " ".join(shlex.split(packages))
    assert "joinery-agent" not in done.output, "it is not published"


def test_nothing_of_the_sandbox_is_loaded_by_other_commands() -> None:
    code = "import sys, agent.cli; print([m for m in sys.modules if m.startswith(('agent.sim', 'moto'))])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"
