"""The five incident runbooks of docs/operate/operations.md: cause each failure, follow the steps, recover."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from agent.kube import api_paths
from agent.kube.raw_objects import list_items
from agent.report.records.history_record import history_path
from agent.settings import load
from agent.sim.example_manifests import load_example
from agent.sim.sandbox import Sandbox, create_objects, list_nodeclaims
from tests.real.cluster.processes import wait_until
from tests.sim.aws.server import Server
from tests.sim.rig import brisk_sandbox

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs/operate/operations.md"
WORKERS = "/apis/apps/v1/namespaces/default/deployments/scan-worker"
BUDGETS = "/apis/policy/v1/namespaces/default/poddisruptionbudgets"


class Night:
    """A cluster with a daemon, and somebody who reads the page."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox, self.api = sandbox, sandbox.api

    def asks(self, what_happened: str, **names: str) -> str:
        """The answer to the command that the page has for it."""
        [command] = re.findall(rf"^\| {what_happened} \| `joinery ([^`]+)` \|", PAGE.read_text("utf-8"), re.MULTILINE)
        return self.runs(*(names.get(word, word) for word in command.split()))

    def runs(self, *command: str) -> str:
        here = {"KUBECONFIG": str(self.sandbox.kubeconfig), "JOINERY_SETTINGS": str(self.sandbox.settings)}
        done = CliRunner().invoke(root, command, env=self.sandbox.environment | here)
        assert done.exit_code == 0, done.output
        return done.stdout

    def scales(self, replicas: int) -> None:
        self.api.merge_patch(WORKERS, {"spec": {"replicas": replicas}})

    def running(self) -> int:
        return sum(p["status"]["phase"] == "Running" for p in list_items(self.api, api_paths.pods("default")))

    def instances(self) -> set[str]:
        """Of the NodeClaims."""
        return {c.get("status", {}).get("providerID", "").rpartition("/")[2] for c in list_nodeclaims(self.api)}

    def nodes_in_use(self) -> set[str]:
        return {pod["spec"].get("nodeName") for pod in list_items(self.api, api_paths.pods("default"))}

    def is_well(self, workers: int) -> None:
        wait_until(f"{workers} workers run", lambda: self.running() == workers)
        # Pods that came in different batches may leave a node empty, which the next night must not count on.
        wait_until("every node has a worker", lambda: self.instances() == self.nodes_in_use())
        wait_until("all is well", lambda: self.runs("status").startswith("All is well"))


@pytest.fixture
def night(server: Server, tmp_path: Path) -> Iterator[Night]:
    with brisk_sandbox(tmp_path, server) as sandbox:
        settings = yaml.safe_load(sandbox.settings.read_text())
        sandbox.settings.write_text(yaml.safe_dump(settings | {"leaseDurationSeconds": 5, "batchIdleSeconds": 0.2}))
        [pool, *others] = load_example("worker-scalable.yaml")
        pool["spec"]["disruption"] = {"consolidationPolicy": "WhenEmpty", "consolidateAfter": "1s"}
        create_objects(sandbox.api, [pool, *others, *load_example("five-scan-workers.yaml")])
        sandbox.start_daemon()
        yield Night(sandbox)


@pytest.mark.timeout(1200)
@pytest.mark.release
def test_each_runbook_diagnoses_its_incident_and_restores_health(night: Night) -> None:
    for play in (the_bill_jumped, the_control_plane_machine_died, nodes_do_not_join, a_node_is_not_drained, a_backup):
        play(night)


def the_bill_jumped(night: Night) -> None:
    night.is_well(5)
    # The daemon begins its record some seconds after its start; nobody is woken so soon.
    wait_until("the record begins", history_path(load(str(night.sandbox.settings))).exists)
    told = _until(lambda: night.asks("Cost increased suddenly"), " launched ")
    assert re.search(r"for \d pods?: default/scan-worker-", told), told
    night.scales(0)
    wait_until("the nodes are gone", lambda: not list_nodeclaims(night.api))
    assert "it cost $0.00" in _until(lambda: night.asks("Cost increased suddenly"), " removed ")


def the_control_plane_machine_died(night: Night) -> None:
    assert night.sandbox.daemon is not None
    night.sandbox.daemon.process.kill()
    night.sandbox.daemon.process.wait()
    night.scales(1)
    told = _until(lambda: night.asks("Daemon or its host is down"), "No daemon has been the leader since ")
    assert "start the daemon on a control-plane node: systemctl start joinery" in " ".join(told.lower().split())
    assert "a leader would launch a node for it" in night.runs("pending")
    night.sandbox.start_daemon()
    night.is_well(1)


def nodes_do_not_join(night: Night) -> None:
    night.sandbox.ec2.fault("GetParameter", code="AccessDeniedException", status=400, times=-1)
    night.scales(3)

    def log_of_a_joining_machine() -> str:
        # The two new pods get one machine or two, and a machine that gives up is replaced.
        for claim in list_nodeclaims(night.api):
            if _is_true(claim, "Launched") and not _is_true(claim, "Registered"):
                return night.asks("Nodes do not join", NODECLAIM=claim["metadata"]["name"])
        return ""

    told = _until(log_of_a_joining_machine, "AccessDenied")
    assert "cannot read the bootstrap token" in told
    night.sandbox.ec2.heal()
    night.is_well(3)


def a_node_is_not_drained(night: Night) -> None:
    spec = {"maxUnavailable": 0, "selector": {"matchLabels": {"app": "scan-worker"}}}
    night.api.create(BUDGETS, {"apiVersion": "policy/v1", "metadata": {"name": "scan"}, "spec": spec})
    [going, *_] = list_nodeclaims(night.api)
    night.api.delete(api_paths.node_claims(going["metadata"]["name"]))
    told = _until(lambda: night.asks("Drain does not finish"), "cannot be drained")
    assert "kubectl edit pdb -n default scan" in told
    night.api.merge_patch(f"{BUDGETS}/scan", {"spec": {"maxUnavailable": 1}})
    wait_until(
        "it is gone", lambda: going["metadata"]["uid"] not in {c["metadata"]["uid"] for c in list_nodeclaims(night.api)}
    )
    night.is_well(3)


def a_backup(night: Night) -> None:
    assert night.sandbox.daemon is not None
    before = night.instances()
    night.sandbox.daemon.stop()
    for lost in list_nodeclaims(night.api):
        path = api_paths.node_claims(lost["metadata"]["name"])
        night.api.merge_patch(path, {"metadata": {"finalizers": None}})
        night.api.delete(path)
    # A daemon that runs after the restore reports the instances.
    night.sandbox.start_daemon()
    wait_until("it is told", lambda: "must be adopted or terminated" in night.runs("status"))
    # The page's steps: stop the daemon, list the instances, adopt them, and only then start it.
    night.sandbox.daemon.stop()
    told = _until(lambda: night.asks("etcd was restored from a backup"), "without a NodeClaim")
    assert before <= set(told.split())
    night.runs("adopt")
    night.sandbox.start_daemon()
    wait_until("the NodeClaims are there again", lambda: night.instances() == before)
    night.is_well(3)


def _is_true(claim: dict, condition: str) -> bool:
    conditions = claim.get("status", {}).get("conditions") or ()
    return any((c["type"], c["status"]) == (condition, "True") for c in conditions)


def _until(ask: Callable[[], str], part: str) -> str:
    """What is answered once it has this part."""
    told = [""]

    def says() -> bool:
        told[0] = ask()
        return part in told[0]

    wait_until(part, says)
    return told[0]
