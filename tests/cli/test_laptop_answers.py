"""A laptop with only a kubeconfig and AWS credentials, compared with the daemon's host in the sandbox."""

import json
import re
import subprocess
from contextlib import ExitStack

import pytest
import yaml

from agent.kube import api_paths
from agent.kube.raw_objects import list_items
from agent.kube.status_configmap import CONFIG_MAP
from agent.model import names
from agent.sim.aws.iam import CONTROL_PLANE_IAM_ROLE
from agent.sim.daemon_process import JOINERY_COMMAND
from agent.sim.sandbox import Sandbox, create_objects, default_fixed_instances, list_nodeclaims
from tests.migration.commands_helpers import run_aws_calls
from tests.real.cluster.processes import wait_until
from tests.sim.aws.server import SharedEc2
from tests.sim.rig import BRISK
from tests.try_node.command import WHOLE, Trying

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PATIENCE = 240


class Computer:
    def __init__(self, sandbox, **variables):
        self.environment = sandbox.environment | {"KUBECONFIG": str(sandbox.kubeconfig)} | variables

    def run(self, command, code=0):
        done = subprocess.run(
            [*JOINERY_COMMAND, *command.split()], env=self.environment, capture_output=True, text=True, check=False
        )
        print(f"$ joinery {command}\n{done.stderr}{done.stdout[:3000]}")
        assert done.returncode == code
        assert "\x1b" not in done.stdout + done.stderr
        return done

    def status(self):
        """Return the lines about problems and money, and each node's type and price."""
        head, _, table = self.run("status").stdout.partition("NAME ")
        nodes = re.findall(r"^(\S+) +\S+ +(\S+) +on-demand +(\S+)", table, re.MULTILINE)
        return re.sub(r" +\S+ \d\d:\d\d:\d\d UTC", "", head), nodes

    def answers(self, workload):
        cost = json.loads(self.run("cost -o json").stdout)
        # Disks and addresses are left out, because the daemon's role may not read them.
        figures = {"workers": cost["workers"]["machinesPerHour"]} | {
            key: cost[key] for key in ("perHour", "savedPerHour")
        }
        # This laptop has no folder that names the hosts, and so no way to the record.
        explained = self.run(f"explain deployment/{workload}").stdout
        return (
            self.status(),
            re.split(r"\n(?:History recorded by the daemon|The daemon has recorded nothing)", explained)[0],
            figures,
        )


@pytest.fixture
def sandbox(embedded_ec2, tmp_path):
    """Joinery as it is just after its installation: without rights in AWS, and without a pool."""
    fixed = tuple(one for one in default_fixed_instances(oversized=True) if one.name in {"control-plane", "worker-ai"})
    made = Sandbox(tmp_path, fixed=fixed, bare=True, timings=BRISK)
    made.ec2 = SharedEc2(embedded_ec2)
    with made:
        wait_until("the fixed nodes", lambda: made.ready_fixed_count() == len(fixed), timeout=PATIENCE)
        daemon = made.start_daemon()
        wait_until("a daemon without rights", lambda: daemon.events("ec2.unreadable"), timeout=PATIENCE)
        yield made


def import_workers(sandbox, laptop):
    """Grant the rights and apply the pool, and return its name."""
    script, manifests = laptop.run("import node --iam shell").stdout, laptop.run("import node").stdout
    with ExitStack() as clients:
        run_aws_calls(script, lambda service: clients.enter_context(sandbox.aws_client(service)))
    create_objects(sandbox.api, list(yaml.safe_load_all(manifests)))
    return list_items(sandbox.api, api_paths.node_pools())[0]["metadata"]["name"]


def deploy(sandbox, name, pool):
    container = {"name": name, "image": "example/batch", "resources": {"requests": {"cpu": "1500m", "memory": "1Gi"}}}
    pod = {"containers": [container], "nodeSelector": {names.NODEPOOL: pool}}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"replicas": 1, "selector": {"matchLabels": {"app": name}}, "template": template}
    create_objects(
        sandbox.api, [{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}]
    )


def published(sandbox):
    maps = list_items(sandbox.api, api_paths.config_maps(names.NAMESPACE))
    return next((one for one in maps if one["metadata"]["name"] == CONFIG_MAP), {"data": {"status.json": ""}})


def agreed(ask, one, other):
    """Return the answer once both give the same. The cluster may change between two commands, but not for ever."""
    for _ in range(4):
        if (mine := ask(one)) == (theirs := ask(other)):
            break
    assert mine == theirs
    return mine


def test_import_try_check_logs_and_ami_bump_work_from_laptop(sandbox, tmp_path):
    laptop = Computer(sandbox)
    pool = import_workers(sandbox, laptop)
    older = {"status": {"nodeInfo": {"kernelVersion": "6.8.0-1021-aws"}}}
    sandbox.api.merge_patch(api_paths.status(api_paths.nodes("worker-ai")), older)

    trial = Trying(tmp_path, laptop.environment, pool, "--yes")

    assert trial.end(3 * PATIENCE) == 0
    assert trial.rows("ok") == WHOLE
    assert re.search(r"no installation check failed, and there are \d warnings\s+joinery check\n", trial.said)
    assert "nobody is notified" not in trial.said
    assert "nobody is notified" in laptop.run("check").stdout
    assert "m5.large on-demand in ap-northeast-2" in trial.said
    assert "at $0.1200/h" in trial.said
    assert "new nodes get kernel 6.14 instead of 6.8" in trial.said
    assert re.search(r"Next, [^\n]*:\n  joinery cost --step first >first.sh\n$", trial.said)
    instance = re.search(r"i-[0-9a-f]{17}", trial.said)[0]
    assert laptop.run(f"logs {instance}").stdout.startswith(f"{instance}: ")
    assert "already has the newest images" in laptop.run("ami bump").stdout
    levels = {one["check"]: one["level"] for one in json.loads(laptop.run("check -o json").stdout)["findings"]}
    assert [levels[name] for name in ("rights", "daemon", "token", "credential")] == ["ok", "ok", "ok", "unknown"]
    for command in ("history", "report --since 7d", "cost --since 24h", "check --send-test", "token list"):
        assert "joinery/hosts lists no hosts" in laptop.run(command, code=1).stderr

    # The rights of 0.10.0, which the administrator's own must not hide.
    path = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{names.NAMESPACE}/roles/joinery"
    rules = json.loads(sandbox.api.get(path))["rules"]
    sandbox.api.merge_patch(path, {"rules": [rule for rule in rules if rule.get("resourceNames") != [CONFIG_MAP]]})
    said = " ".join(laptop.run("check", code=1).stdout.split())
    assert "the daemon lacks the RBAC permission to get configmaps in joinery-system" in said
    deploy(sandbox, "batch", pool)
    wait_until(
        "a node",
        lambda: any("providerID" in c.get("status", {}) for c in list_nodeclaims(sandbox.api)),
        timeout=PATIENCE,
    )
    wait_until("the refusal", lambda: sandbox.daemon.events("status.not_published"), timeout=PATIENCE)
    assert (
        agreed(lambda one: one.status()[0].split(".")[0], laptop, laptop) == "The daemon's problems are not known here"
    )
    assert len(sandbox.daemon.events("status.not_published")) == 1


@pytest.mark.release
def test_laptop_output_matches_daemon_host_or_says_what_is_unknown(sandbox):
    laptop = Computer(sandbox)
    without_aws = Computer(sandbox, AWS_ACCESS_KEY_ID="", AWS_SECRET_ACCESS_KEY="")
    plane = Computer(sandbox, JOINERY_SETTINGS=str(sandbox.settings), AWS_ACCESS_KEY_ID=CONTROL_PLANE_IAM_ROLE)
    pool = import_workers(sandbox, laptop)
    deploy(sandbox, "web", pool)

    def is_published(*texts):
        text = published(sandbox)["data"]["status.json"]
        return all(one in text for one in texts)

    # All is well.
    ready = ('"saved":{', '"hasRegionsPrices":true', '"trouble":[]', '"faults":[]')
    wait_until("a sound daemon with a node", lambda: is_published(*ready), timeout=PATIENCE)
    wait_until("the pod", lambda: b'"phase":"Running"' in sandbox.api.get(api_paths.pods("default")), timeout=PATIENCE)
    (head, nodes), _, cost = agreed(lambda one: one.answers("web"), plane, laptop)
    assert head.startswith("All is well.  team, ap-northeast-2\n")
    assert "Saved so far: nothing. The instances have cost $88 a month more than the fixed nodes" in head
    assert ("m5.large", "$0.120") in [node[1:] for node in nodes]
    assert cost["savedPerHour"] == pytest.approx(-0.12)
    assert agreed(Computer.status, plane, without_aws)[1] == nodes

    # EC2 refuses.
    sandbox.ec2.fault("CreateFleet", code="UnauthorizedOperation", status=403, times=-1)
    deploy(sandbox, "batch", pool)
    wait_until("the refusal", lambda: is_published("EC2 rejects", '"default/batch-'), timeout=PATIENCE)
    (head, _), why, _ = agreed(lambda one: one.answers("batch"), plane, laptop)
    assert head.startswith("EC2 rejects node launches")
    assert "UnauthorizedOperation" in why
    assert "the daemon reports “EC2 rejects node launches" in laptop.run("cost").stderr

    # The daemon has died, and its last word is still in the cluster.
    sandbox.daemon.stop(9)
    wait_until(
        "the Lease's end",
        lambda: laptop.status()[0].startswith("No daemon has been the leader since"),
        timeout=PATIENCE,
    )
    (head, last_nodes), _, last_cost = agreed(lambda one: one.answers("batch"), plane, laptop)
    assert "Saved so far" not in head
    assert set(nodes) <= set(last_nodes)
    assert (last_cost["workers"], last_cost["savedPerHour"]) == (cost["workers"], None)
    for command in ("cost", "explain deployment/batch"):
        assert "past savings, because no daemon has been the leader since" in laptop.run(command).stderr
    assert "prices in ap-northeast-2 could not be read" in without_aws.run("cost").stderr
