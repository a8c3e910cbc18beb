"""When a data source fails, each read-only command gives the same result or says which source is missing."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.sim.daemon_process import JOINERY_COMMAND
from agent.sim.sandbox import Sandbox, default_fixed_instances
from agent.snapshot.watched_kinds import KINDS, VOLUMES
from tests.guides.reader_helpers import reader
from tests.migration.migration import Migration, containers

COMMANDS = (
    "cost -v",
    "replace --dry-run worker-ai worker-storage",
    "status",
    "nodes",
    "pools",
    "pending",
    "plan",
    "plan --without nodepool/workers",
    "explain nodepool/workers",
    "explain node/worker-ai",
    "prices",
    "sweep",
    "upgrade-nodes --dry-run",
    "types --live --pool workers",
    "check",
    "import node --iam shell",
)
LACKS = {
    "EC2": r"EC2 cannot be|ec2:DescribeInstances",
    "Pricing": r"prices of us-east-1|prices are those of us-east-1|prices from us-east-1|pricing:GetProducts",
    "IAM": r"iam:(GetInstanceProfile|SimulatePrincipalPolicy)",
    "the daemon": r"no daemon|that come with Joinery|built-in",
    "a right in the cluster": r"persistentvolumes|may not |no permission to|RBAC permission to|not allowed to read",
}
"""What an answer must say that has changed."""
FAULTS = {
    "EC2": ("DescribeInstances",),
    "Pricing": ("GetProducts",),
    "IAM": ("GetInstanceProfile", "SimulatePrincipalPolicy"),
}
pytestmark = pytest.mark.timeout(1800)


class Team(Migration):
    """Two workers that could go, with the pool that an import gives them."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        names = {"control-plane", "worker-ai", "worker-storage"}
        large = (replace(one, instance_type="t3.large") for one in default_fixed_instances() if one.name in names)
        self.sandbox = Sandbox(folder, fixed=tuple(large))
        self.kubeconfig = str(self.sandbox.kubeconfig)

    def answer(self, command: str) -> tuple[tuple[object, ...], str]:
        """Return the exit code with all prices, types and verdicts that a command prints, and all its text."""
        words = command.split() + ["--kubeconfig", str(self.sandbox.daemon_kubeconfig)] * (command == "check")
        environment = self._environment() | {"KUBECONFIG": self.kubeconfig}
        done = subprocess.run([*JOINERY_COMMAND, *words], env=environment, capture_output=True, text=True, check=False)
        assert "Traceback" not in done.stderr, done.stderr
        figures = re.findall(
            r"\$[0-9.]+|\bt3\.\w+|Removable fixed nodes: .*|are removable: .*|"
            r"\d+ pods? to (?:move|reschedule)|\d+ failed",
            done.stdout,
        )
        return (done.returncode, *figures), done.stdout + done.stderr

    def restart_daemon(self) -> None:
        if self.sandbox.daemon is not None:
            self.sandbox.daemon.stop()
        self.sandbox.start_daemon()
        self.wait("a daemon that has decided", lambda: "instead  $" in self.own_answer())

    def own_answer(self) -> str:
        said = self.answer("cost -v")[1]
        return "" if "no daemon" in said or "the daemon at" in said else said

    @contextmanager
    def failing(self, source: str) -> Iterator[None]:
        ec2, daemon = self.sandbox.ec2, self.sandbox.daemon
        assert daemon is not None
        for action in FAULTS.get(source, ()):
            ec2.fault(action, code="AccessDenied", status=403, times=-1)
        if source == "EC2":
            self.wait("a daemon without EC2", lambda: "EC2 cannot be" in self.answer("status")[1])
        elif source == "Pricing":
            self.restart_daemon()
        elif source != "IAM":
            daemon.stop()
        if source == "a right in the cluster":
            self.kubeconfig = reader(self.sandbox, "half", tuple(kind.plural for kind in KINDS if kind is not VOLUMES))
        yield
        ec2.heal()


def test_no_figure_changes_without_naming_the_failed_source(tmp_path: Path) -> None:
    team = Team(tmp_path)
    with team.sandbox as sandbox:
        team.wait("three nodes", lambda: sandbox.ready_fixed_count() == 3)
        team._workload("Deployment", "web", "web", 1, containers("300m"))
        team.wait("the pod", lambda: team.ready("web") == 1)
        team.apply(team.joinery("import", "node"))
        team.restart_daemon()
        usual = {command: team.answer(command) for command in COMMANDS}
        assert usual["cost -v"][0][0] == usual[COMMANDS[1]][0][0] == 0

        silent = list[tuple[str, str, str]]()
        for source in ("IAM", *(one for one in LACKS if one != "IAM")):
            with team.failing(source):
                for command in COMMANDS:
                    figures, said = team.answer(command)
                    new = "\n".join(set(said.splitlines()) - set(usual[command][1].splitlines()))
                    if figures != usual[command][0] and not re.search(LACKS[source], new, re.IGNORECASE):
                        silent.append((source, command, said))
                    if source == "EC2" and command == "cost -v":
                        assert "Cannot tell whether these are removable" in said
                    if source == "EC2" and command.startswith("replace"):
                        assert (figures[0], "terminate-instances" in said) == (1, False)
            if source == "Pricing":
                team.wait("prices that are asked for again", lambda: team.answer("cost -v")[0] == usual["cost -v"][0])
        assert not silent, "\n".join(f"--- {source}: {command}\n{said}" for source, command, said in silent)
