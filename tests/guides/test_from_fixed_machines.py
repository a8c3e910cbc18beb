"""Runs the commands of docs/start/install.md on a sandbox without any of Joinery's permissions, tags or labels."""

import json
import re
import shlex
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent import wire
from agent.kube import api_paths
from agent.kube.raw_objects import list_items
from agent.model import names
from agent.model.times import HOURS_PER_MONTH
from agent.sim.apiserver.http_messages import ApiRequest
from agent.sim.aws.subprocess_client import REGION
from agent.sim.controllers.input_and_output import is_condition_true
from agent.sim.daemon_process import JOINERY_COMMAND
from agent.sim.sandbox import Sandbox, is_launched_by_joinery
from tests.cli.installer.hosts_helpers import Hosts
from tests.docs.pages import ROOT, Page
from tests.guides.bill_helpers import hourly_bill, monthly_invoice
from tests.guides.reader_helpers import READER, reader
from tests.migration.commands_helpers import run_aws_calls
from tests.migration.migration import Migration

PAGE = Page(ROOT / "docs/start/install.md")
README = Page(ROOT / "README.md")
_, INSTALL, FIRST_NODE, WRITE, RUN, [TERMINATE], BACK, _, _, IMPORT = (one.splitlines() for one in PAGE.blocks("sh"))
EMPTY = WRITE + RUN
OLD = ("worker-ai", "worker-storage")
SCREEN = 30
DEPLOYMENTS = "/apis/apps/v1/namespaces/team/deployments"
pytestmark = pytest.mark.timeout(900)


def is_rolled_out(deployment: dict[str, Any]) -> bool:
    status = deployment["status"]
    counts = {status.get(field) for field in ("replicas", "updatedReplicas", "availableReplicas")}
    is_current = status["observedGeneration"] == deployment["metadata"]["generation"]
    return is_current and counts == {deployment["spec"]["replicas"]}


class Team(Migration):
    """The story's cluster, and somebody who types."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.sandbox = Sandbox(folder, bare=True, installed=False)
        self.repository = folder / "repository"
        self.repository.mkdir()

    def enter(self, line: str) -> str:
        """Carry out a line of the page, and return what it prints. Nobody sits at a terminal to answer questions."""
        match shlex.split(line, comments=True):
            case [] | ["set" | "printf" | "cat", *_] | ["{", "echo", *_]:
                pass
            case ["[", _, "=", uid, "]", "||"]:
                assert uid == wire.uid(self.sandbox.api.get(api_paths.namespaces("kube-system")))
            case ["joinery", "install", *words]:
                return self.install(words)
            case ["joinery", *words, "|", "kubectl", "apply", "-f", "-"]:
                self.apply(self.joinery(*words))
            case ["joinery", *words, file] if file.startswith(">"):
                (self.repository / file[1:]).write_text(self.joinery(*words))
            case ["joinery", *words]:
                return self.joinery(*words, *["--yes"] * (words[0] == "try"))
            case ["sh", file] if file.endswith("iam.sh"):
                run_aws_calls((self.repository / file).read_text(), self.client)
            case ["sh", file]:
                script = (self.repository / file).read_text()
                commands = re.findall(r"^[^\n]* <<'END'$[\s\S]*?^END$|^.+", script, re.MULTILINE)
                return "".join(map(self.enter, commands))
            case ["kubectl", "apply", "-f", file]:
                self.apply((self.repository / file).read_text())
            case ["kubectl", "apply", "-f", "-", "<<END", *_]:
                self.apply("\n".join(line.splitlines()[1:-1]))
            case ["aws", *_]:
                run_aws_calls(line, self.client)
            case ["kubectl", *words]:
                self.kubectl(words)
            case _:
                pytest.fail(f"nobody knows how to type: {line}")
        return ""

    def install(self, words: list[str]) -> str:
        """Run the command with a stand-in for ssh, and then do what install.sh does."""
        sandbox = self.sandbox
        hosts = Hosts(sandbox.folder / "hosts", sandbox.api, cp1="control-plane")
        environment = {"KUBECONFIG": str(sandbox.kubeconfig), "PATH": hosts.path, "AWS_DEFAULT_REGION": REGION}
        command = [*JOINERY_COMMAND, "install", *words, "--yes"]
        said = subprocess.check_output(command, env=sandbox.environment | environment, cwd=self.repository, text=True)
        own = yaml.safe_load(sandbox.settings.read_text())
        # Simulated machines install nothing, so a bake would only add machines that come and go.
        sandbox.settings.write_text(yaml.safe_dump(own | hosts.settings("cp1") | {"bakeImages": False}))
        sandbox.install()
        daemon = sandbox.start_daemon()
        self.wait("a daemon without rights", lambda: bool(daemon.events("ec2.unreadable")))
        return said

    def kubectl(self, words: list[str]) -> None:
        api = self.sandbox.api
        match words:
            case ["label", "--overwrite", "node", *nodes, label, "--field-manager=joinery"]:
                for name in nodes:
                    api.merge_patch(api_paths.nodes(name), {"metadata": {"labels": dict([label.split("=")])}})
            case ["patch", "deployment", name, "-n", "team", "--type", "strategic" | "merge", "-p", patch, _]:
                api.merge_patch(f"{DEPLOYMENTS}/{name}", json.loads(patch))
            case ["rollout", "status", "deployment", name, "-n", "team"]:
                self.wait("the rollout", lambda: is_rolled_out(json.loads(api.get(f"{DEPLOYMENTS}/{name}"))))
            case ["wait", "--for=condition=Ready", _, "nodepool", *pools]:
                for path in map(api_paths.node_pools, pools):
                    self.wait("the pool", lambda path=path: is_condition_true(json.loads(api.get(path)), "Ready"))
            case ["delete", "nodepools.karpenter.sh", "--all"]:
                for pool in list_items(api, api_paths.node_pools()):
                    api.delete(api_paths.node_pools(pool["metadata"]["name"]))
                self.wait("the end of the pools", lambda: not list_items(api, api_paths.node_pools()))
            case _:
                pytest.fail(f"nobody knows how to type: kubectl {words}")

    def play(self, lines: list[str]) -> list[str]:
        return [self.enter(line) for line in lines]

    def cost(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.joinery("cost", "-o", "json"))
        return found

    def cost_at(self, bill: float) -> dict[str, Any]:
        """Return the answer of `joinery cost` once the daemon has caught up with this bill."""
        answers = list[dict[str, Any]]()

        def has_caught_up() -> bool:
            answers.append(self.cost())
            return bool(answers[-1]["perHour"] == pytest.approx(bill))

        self.wait("Joinery's own bill", has_caught_up)
        return answers[-1]

    def cost_on_a_laptop(self, *options: str) -> str:
        """Return what `joinery cost` prints with rights to read only, no settings and no region. Nothing is written."""
        sandbox, asked = self.sandbox, list[tuple[str, str]]()
        handle = sandbox.server.api.handle

        def recording(request: ApiRequest) -> Any:
            if request.user is not None and request.user.name == READER:
                asked.append((request.method, request.path))
            return handle(request)

        vars(sandbox.server.api)["handle"] = recording
        kubeconfig = reader(sandbox)
        sandbox.ec2.admin("/_calls", method="DELETE")
        command = [
            *JOINERY_COMMAND,
            "cost",
            "--kubeconfig",
            kubeconfig,
            "--settings",
            str(sandbox.folder / "none"),
            *options,
        ]
        done = subprocess.run(
            command, env=sandbox.environment | {"AWS_ACCESS_KEY_ID": READER}, capture_output=True, text=True, check=True
        )
        assert {method for method, _ in asked} == {"GET"}
        calls = {call["action"] for call in sandbox.ec2.admin("/_calls", method="GET")}
        assert not [action for action in calls if not action.startswith(("Describe", "Get"))]
        [note] = re.findall(r"^\S.*", done.stderr, re.MULTILINE)
        assert note.startswith("note: the pods' memory usage is not known"), "simulated kubelets serve nothing"
        return done.stdout

    def bill(self) -> float:
        """Return what EC2 charges an hour for the instances that run."""
        return hourly_bill(self.sandbox.ec2.listed())

    def monthly_invoice(self) -> float:
        """Return what a month of the running instances and their disks costs."""
        return monthly_invoice(self.sandbox.ec2.listed(), self.client("ec2"))

    def give_back(self, said: str) -> None:
        """Type the last line that `joinery replace` has printed, and wait until the daemon has deleted the Nodes."""
        last = said.splitlines()[-1].strip()
        assert last.startswith(TERMINATE.removesuffix("..."))
        self.enter(last)
        self.wait(
            "the end of their Nodes",
            lambda: not any(names.REPLACE_LABEL in node["metadata"]["labels"] for node in self.nodes().values()),
        )

    def ready_pods(self) -> Counter[str]:
        """Return how many pods of each of the team's workloads are ready."""
        ready = (
            pod["metadata"]
            for pod in list_items(self.sandbox.api, api_paths.pods("team"))
            if is_condition_true(pod, "Ready")
        )
        return Counter(meta["labels"]["app"] for meta in ready if "deletionTimestamp" not in meta)

    @contextmanager
    def fewest_ready(self) -> Iterator[Counter[str]]:
        """Yield a counter that follows the lowest ``ready_pods`` of each workload."""
        fewest, stop = self.ready_pods(), threading.Event()

        def follow() -> None:
            while not stop.wait(0.2):
                fewest.subtract(fewest - self.ready_pods())

        with ThreadPoolExecutor(1) as threads:
            following = threads.submit(follow)
            try:
                yield fewest
            finally:
                stop.set()
            following.result()

    def is_at_rest(self, claims: int) -> bool:
        """Return whether Joinery has this many nodes, and every pod runs."""
        launched = [one for one in self.sandbox.ec2.listed() if one.alive and is_launched_by_joinery(one.tags)]
        counts = {len(launched), len(list_items(self.sandbox.api, api_paths.node_claims()))}
        return counts == {claims} and self.sandbox.are_demo_pods_ready()


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    there = Team(tmp_path)
    with there.sandbox as sandbox:
        there.wait("eighteen nodes", lambda: sandbox.ready_fixed_count() == 18)
        sandbox.create_demo_workloads()
        there.wait("the services", sandbox.are_demo_pods_ready)
        yield there


def savings(cost: dict[str, Any]) -> dict[str, float]:
    """Return what each step of `joinery cost` saves."""
    return {step["name"]: step["wholeSavingPerHour"] for step in cost["steps"]}


def workers_bill(screen: str) -> int:
    """Return the monthly dollars of all workers on the screen of `joinery cost`."""
    [amount] = re.findall(r"workers in \S+ cost \$([\d,]+) a month", screen)
    return int(amount.replace(",", ""))


def test_guide_and_a_second_step_each_lower_the_cost_of_the_readme_example_as_promised(team: Team) -> None:
    tags = json.dumps(team.client("ec2").describe_tags()["Tags"])
    nodes = json.dumps([(node["metadata"]["labels"], node["spec"]) for node in team.nodes().values()])
    assert not [word for word in ("joinery", "karpenter", "instance-type", "providerID") if word in tags + nodes]
    before, first_invoice = team.bill(), team.monthly_invoice()
    *which, install = INSTALL
    [at_first] = team.play(which)
    assert at_first in README.blocks("text")
    assert len(at_first.splitlines()) <= SCREEN
    first_answer = json.loads(team.cost_on_a_laptop("-o", "json"))
    promised, saving = savings(first_answer), first_answer["fixedNodes"]["savingPerHour"]
    monthly = promised["first"] * HOURS_PER_MONTH
    assert f"Save ${monthly:,.0f} a month" in at_first

    said = team.enter(install)
    assert said.startswith(PAGE.blocks("text")[0])
    assert said.endswith(f"{FIRST_NODE[0]}\n")
    assert savings(team.cost()) == promised, "also while the daemon has no right"
    assert "NodePool workers works" in "".join(team.play(FIRST_NODE))
    team.wait("the trial's end", lambda: team.is_at_rest(0))
    assert savings(team.cost_at(before)) == promised
    assert "Has downtime under" not in team.enter("joinery workloads")

    api, folder = team.sandbox.api, {"name": "data", "hostPath": {"path": "/srv/db"}}
    container = {"name": "db", "image": "db", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    about = {"name": "db", "annotations": {names.SAFE_TO_EVICT: "true"}}
    spec = {"nodeName": OLD[0], "containers": [container], "volumes": [folder]}
    api.create(api_paths.pods("team"), {"apiVersion": "v1", "kind": "Pod", "metadata": about, "spec": spec})
    assert team.cost()["fixedNodes"]["keptBy"][OLD[0]].startswith("pod team/db writes to /srv/db on its disk; ")
    api.delete(api_paths.pods("team", "db"), grace_seconds=0)

    step, script = EMPTY
    ahead, _ = team.play([f"joinery replace --dry-run {' '.join(OLD)}", step])
    assert re.search(r"instead .* 1 m5\.large", ahead), "without the edits, the replicas come together"
    assert "at list prices, for instances only" in ahead
    assert "Workload edits may require more nodes" in ahead
    assert ahead.count("terraform apply") == 1
    assert (team.is_at_rest(0), team.bill()) == (True, before)

    # To the middle and back.
    serving = team.ready_pods()
    with team.fewest_ready() as fewest:
        team.enter(script)
    assert max((serving - fewest).values()) == 1, "replicas leave in turn"
    team.wait("the moved pods", lambda: team.is_at_rest(2))
    team.play(BACK)
    team.wait("the cluster as it was", lambda: team.is_at_rest(0))
    assert team.bill() == before

    # And to the end, with the commands of an installation by hand. The script's edits are still in place.
    *_, said = team.play([*IMPORT[:-1], script])
    assert team.bill() > before, "the emptied workers still cost money"
    team.give_back(said)
    team.wait("the moved pods", lambda: team.is_at_rest(2))
    assert not team.nodes().keys() & OLD
    assert before - team.bill() == pytest.approx(saving)
    assert saving > before / 4
    assert team.cost_at(team.bill())["fixedNodes"]["canGo"] == []
    screen, second_invoice = team.enter("joinery cost"), team.monthly_invoice()
    assert workers_bill(screen) == pytest.approx(workers_bill(at_first) - monthly, abs=1)
    assert first_invoice - second_invoice == pytest.approx(monthly, rel=0.1)
    assert f"They now cost ${saving * HOURS_PER_MONTH:,.0f} a month less" in " ".join(screen.split())
    assert "/h" not in screen, "one total, and no bounds"

    # A second step, whose pods may take the room that the first one has left on Joinery's nodes.
    [sharing] = re.findall(r"^  \$(\d+) +share ", team.enter("joinery cost -v"), re.MULTILINE)
    _, said = team.play(["joinery cost --step share >share.sh", "sh share.sh"])
    team.give_back(said)
    team.wait("the moved pods", team.sandbox.are_demo_pods_ready)
    assert second_invoice - team.monthly_invoice() == pytest.approx(int(sharing), rel=0.1)
