"""`cost`, `replace`, `import` and `check` beside workers that are fuller or busier than their requests say.

The use is model-labelled. metrics-server and the kubelets are stand-ins.
"""

import json
import threading
from datetime import timedelta

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from agent.cli import root
from agent.cli.commands.install import crd_manifests
from agent.cli.fixed_workers.full_node_taint_status import wait_for_full_node_taints, with_taint_status
from agent.cli.fixed_workers.instances_and_usage import has_metrics
from agent.cli.planning.without_daemon import read_cluster
from agent.core.forecast.fixed_workers.declared_needs.all_needs import with_declared_needs
from agent.core.forecast.fixed_workers.edited_cluster import EditedCluster
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.fixed_workers.memory_check import find_pods_that_could_overfill
from agent.core.forecast.fixed_workers.replacement_forecast import forecast_replacement
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.installation.object_kinds import CRD
from agent.migration.containers_to_resize import read_first_containers, read_workloads
from agent.model import names
from agent.model.resources import Resources
from agent.preflight import CheckContext
from agent.preflight.metrics_api import check_metrics_api
from agent.settings import defaults
from agent.sim.apiserver import ApiServer
from agent.sim.apiserver.http_messages import ApiResponse
from tests import build
from tests.core.forecast.fixed_workers.removable_workers_helpers import fixed

pytestmark = pytest.mark.slow

METRICS = "/apis/metrics.k8s.io/v1beta1"
LABELS = {names.INSTANCE_TYPE: "t3.large", names.REGION: "us-east-1", names.ZONE: "us-east-1a"}
SIZE = {"cpu": "2", "memory": "7600Mi", "pods": "110"}
TAINT = {"key": names.MEMORY_FULL_TAINT, "effect": "PreferNoSchedule"}


def stamp(minutes_ago=0):
    return f"{utc_now() - timedelta(minutes=minutes_ago):%Y-%m-%dT%H:%M:%S.%fZ}"


class Team:
    """Fixed t3.large workers whose pods are measured, but for those on ``unscraped`` nodes."""

    def __init__(self, server, api, folder):
        self.api, self.folder, self.status = api, folder, 200
        self.pods, self.unscraped, self.milli, self.cron_jobs = {}, set(), 1, []
        self._handle = server.api.handle
        vars(server.api)["handle"] = self._answer

    def worker(self, name, minutes_ago=60, **used_mib):
        self.api.create(api_paths.nodes(), {"metadata": {"name": name, "labels": LABELS}})
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": stamp(minutes_ago)}
        status = {"capacity": SIZE, "allocatable": SIZE, "conditions": [ready]}
        self.api.merge_patch(api_paths.status(api_paths.nodes(name)), {"status": status})
        for app, used in used_mib.items():
            self.deploy(app, name, used)

    def deploy(self, app, node, used_mib, admitted=None, **more):
        """Run a Deployment without requests. Its pod's container has the ``admitted`` resources."""
        main = {"name": "main", "image": "app"}
        if app == "gateway":  # keeps its worker
            main["ports"] = [{"containerPort": 443, "hostPort": 443}]
        template = {"metadata": {"labels": {"app": app}}, "spec": {"containers": [main], **more}}
        spec, owners = {"replicas": 1, "selector": {"matchLabels": {"app": app}}, "template": template}, []
        for kind in ("Deployment", "ReplicaSet"):
            about = {"metadata": {"name": app, "ownerReferences": owners}, "spec": spec}
            made = json.loads(self.api.create(api_paths.path_of("apps/v1", f"{kind.lower()}s", "default"), about))
            owner = {"apiVersion": "apps/v1", "kind": kind, "name": app, "uid": made["metadata"]["uid"]}
            owners = [owner | {"controller": True}]
        spec = {"nodeName": node, "containers": [main | {"resources": admitted or {}}], **more}
        self.api.create(api_paths.pods("default"), {"metadata": {"name": app, "ownerReferences": owners}, "spec": spec})
        running = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        self.api.merge_patch(api_paths.status(api_paths.pods("default", app)), {"status": running})
        self.pods[app] = node, used_mib

    def _answer(self, request):
        if request.path.endswith("/proxy/metrics/resource"):
            lines = (
                f'pod_memory_working_set_bytes{{namespace="default",pod="{pod}"}} {used << 20} 1\n'
                for pod, (node, used) in self.pods.items()
                if node == request.path.split("/")[4]
            )
            return ApiResponse(200, "".join(lines).encode(), "text/plain")
        if request.path.endswith("/cronjobs"):
            return ApiResponse(200, json.dumps({"metadata": {}, "items": self.cron_jobs}).encode(), "application/json")
        if not request.path.startswith(METRICS):
            return self._handle(request)
        items = [
            {
                "metadata": {"name": pod, "namespace": "default"},
                "containers": [{"usage": {"cpu": f"{self.milli}m", "memory": f"{used}Mi"}}],
            }
            for pod, (node, used) in self.pods.items()
            if node not in self.unscraped and request.path.endswith("/pods")
        ]
        status = 200 if request.path == METRICS and self.status == 403 else self.status
        return ApiResponse(status, json.dumps({"metadata": {}, "items": items}).encode(), "application/json")

    def install(self, *, leads):
        """Give the cluster a NodePool that may buy nothing, and perhaps a leader."""
        [crd] = (one for one in crd_manifests() if one["spec"]["names"]["kind"] == "NodePool")
        self.api.create(CRD.path(), crd)
        reference = {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": "none"}
        spec = {"template": {"spec": {"nodeClassRef": reference, "requirements": []}}}
        self.api.create(
            api_paths.node_pools(),
            {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": {"name": "workers"}, "spec": spec},
        )
        if leads:
            self.api.create(api_paths.namespaces(), {"metadata": {"name": names.NAMESPACE}})
            lease = {"holderIdentity": "daemon", "leaseDurationSeconds": 3600, "renewTime": stamp()}
            self.api.create(
                api_paths.path_of("coordination.k8s.io/v1", "leases", names.NAMESPACE),
                {"metadata": {"name": "joinery"}, "spec": lease},
            )

    def taint(self, node):
        self.api.merge_patch(api_paths.nodes(node), {"spec": {"taints": [TAINT]}})

    def joinery(self, *words):
        """Return a command's exit code, and all that it prints as one line."""
        where = ("--kubeconfig", str(self.folder / "admin.conf"), "--settings", str(self.folder / "none"))
        done = CliRunner().invoke(root, [*words, *where], catch_exceptions=False)
        print(done.output)
        return done.exit_code, " ".join(done.output.replace("\n#", "\n").split())

    def snapshot(self):
        return read_cluster(str(self.folder / "none"), str(self.folder / "admin.conf")).snapshot

    def check(self):
        site = CheckContext(defaults(), self.api, "", None, utc_now)
        vars(site).update(classes=(), pools=())
        return [(one.level, f"{one.message}; {one.fix}") for one in check_metrics_api(site)]


@pytest.fixture
def team(tmp_path):
    with (
        ApiServer(tmp_path) as server,
        KubeApi.from_kubeconfig(str(server.write_kubeconfig(tmp_path / "admin.conf"))) as api,
    ):
        yield Team(server, api, tmp_path)


@pytest.fixture
def beside_full(team):
    """The pod of barn fits on cellar, but kube-scheduler may as well choose attic."""
    team.worker("attic", gateway=50, prometheus=3000, keycloak=2800)
    team.worker("barn", loki=3000)
    team.worker("cellar")
    team.api.merge_patch(api_paths.nodes("cellar"), {"metadata": {"labels": {names.INSTANCE_TYPE: None}}})
    return team


@pytest.mark.parametrize(
    ("leads", "why"),
    [
        (False, "no daemon has been the leader yet"),
        (True, "the daemon has not tainted node attic"),
    ],
)
def test_replace_is_rejected_if_another_worker_is_full_and_will_not_be_tainted(beside_full, leads, why):
    beside_full.install(leads=leads)
    code, said = beside_full.joinery("replace", "--dry-run", "barn")
    assert code == 1
    assert "node barn cannot be replaced" in said
    assert f"no taint keeps evicted pods off workers whose memory is already full: {why}" in said


def test_with_count_used_memory_off_memory_usage_counts_as_unknown_to_the_daemon(beside_full):
    beside_full.install(leads=True)
    read = beside_full.snapshot()
    snapshot = replace(read, used_memory={}, settings=replace(read.settings, count_used_memory=False))
    measured = with_taint_status(beside_full.api, snapshot, MeasuredUsage.of(read.used_memory, {}), "none")
    assert measured.why_untainted == "countUsedMemory is off"
    assert find_pods_that_could_overfill(snapshot, {"barn"}, forecast_replacement(snapshot, {"barn"}), measured)


def test_cost_and_replace_agree_once_the_full_worker_is_tainted(beside_full):
    beside_full.install(leads=True)
    code, script = beside_full.joinery("cost", "--step", "first")
    assert (code, "joinery replace" in script) == (1, False)
    assert (
        "Only memory requests can keep pods off workers that are low on memory, because the daemon has not"
        in beside_full.joinery("cost")[1]
    )

    beside_full.taint("attic")
    tainted = "ode attic is full, based on the memory usage of pods, and tainted joinery.sh/memory-full"
    code, said = beside_full.joinery("replace", "--dry-run", "barn")
    assert (code, tainted in said) == (0, True)
    assert "set the requests that this command recommends: joinery workloads" in said.lower()
    beside_full.taint("barn")
    _, script = beside_full.joinery("cost", "--step", "first")
    assert tainted in script
    assert script.endswith("set -e joinery replace barn")


def test_replace_neither_awaits_nor_promises_a_lasting_taint_for_one_of_two_workers(team):
    team.worker("attic", gateway=50, prometheus=3000, keycloak=2800)
    team.worker("barn", loki=100)
    team.install(leads=True)
    snapshot = team.snapshot()
    assert wait_for_full_node_taints(team.api, snapshot, "none", ["barn"]) is snapshot
    assert not with_taint_status(team.api, snapshot, MeasuredUsage(), "none").why_untainted

    team.worker("cellar")
    team.taint("attic")
    _, said = team.joinery("replace", "--dry-run", "barn")
    assert "while no node launched by Joinery is running, node attic is then left untainted" in said


def test_before_installation_cost_assumes_that_a_full_worker_will_be_tainted(beside_full):
    _, said = beside_full.joinery("cost")
    assert "without changing a workload" in said
    assert "Node attic is full, based on the memory usage of pods, and will be tainted" in said


def test_replace_waits_for_a_taint_that_is_about_to_come(beside_full):
    beside_full.install(leads=True)
    before = beside_full.snapshot()
    daemon = threading.Timer(0.2, beside_full.taint, ["attic"])
    daemon.start()
    after = wait_for_full_node_taints(beside_full.api, before, "none", ["barn"])
    daemon.join()
    assert [node.name for node in after.nodes if node.has_memory_full_taint] == ["attic"]


def test_worker_missing_from_metrics_server_is_reported_by_check_cost_and_replace(beside_full):
    team = beside_full
    assert [level for level, _ in team.check()] == ["ok"]
    assert has_metrics(team.api)
    team.unscraped = {"attic", "new"}
    team.worker("new", minutes_ago=1, web=10)

    assert not has_metrics(team.api)
    [(level, said)] = team.check()
    assert level == "warn"
    assert said.startswith("metrics-server has no metrics for node attic, so")
    assert "port 10250" in said
    _, said = team.joinery("cost", "-v")
    assert "metrics-server has no metrics for nodes attic, new" in said
    assert "This assumes" not in said
    team.install(leads=True)
    code, said = team.joinery("replace", "--dry-run", "barn")
    assert (code, "the daemon cannot measure node attic" in said) == (1, True)


def test_check_reports_a_daemon_without_permission_to_read_metrics(beside_full):
    beside_full.status = 403
    [(level, said)] = beside_full.check()
    assert (level, "not allowed to read the metrics API" in said, "joinery install" in said) == ("warn", True, True)


def test_high_cpu_usage_limits_worker_removal_and_replace_warns_of_it_and_of_cron_jobs(team):
    for name in "abcd":
        team.worker(name, **{f"app{name}": 100})
    job = {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "report"}]}}}
    team.cron_jobs = [{"metadata": {"name": "report", "namespace": "default"}, "spec": {"jobTemplate": {"spec": job}}}]
    team.milli = 900

    _, said = team.joinery("cost", "-v")
    assert "pods that use 3.6 vCPUs now would share 4" in said
    assert "You would then have 3 workers" in said
    assert "the pods of CronJob default/report request no memory" in said
    _, said = team.joinery("replace", "--dry-run", "a", "b", "c")
    assert "pods that use 3.6 vCPUs now would share 2" in said
    assert "the pods of CronJob default/report request no memory" in said

    default = {"type": "Container", "defaultRequest": {"memory": "1Gi"}}
    team.api.create(
        api_paths.path_of("v1", "limitranges", "default"), {"metadata": {"name": "all"}, "spec": {"limits": [default]}}
    )
    assert "CronJob" not in team.joinery("replace", "--dry-run", "a")[1]


def test_script_raises_existing_container_requests_and_skips_pod_level_requests(team):
    team.worker("a")
    team.deploy("limited", "a", 1300, {"requests": {"memory": "1200Mi"}, "limits": {"memory": "4Gi"}})
    team.deploy("whole", "a", 1300, resources={"requests": {"memory": "1200Mi"}})
    snapshot = team.snapshot()
    facts = FixedWorkerFacts({}, measured=MeasuredUsage(why_untainted="no daemon leads"))
    edit = with_declared_needs(
        EditedCluster(snapshot, facts), {"a"}, read_first_containers(team.api, snapshot, read_workloads(team.api))
    )
    assert [(one[3], one[-1]) for one in edit.commands] == [("limited", "--requests=memory=1632Mi")]


@pytest.mark.parametrize(("system_mib", "is_raised"), [(32, False), (512, True)])
def test_script_does_not_raise_the_memory_reserve_for_a_few_mib(system_mib, is_raised):
    web = build.pod("web", node="a")
    snapshot = build.snapshot(nodes=(fixed("a"),), pods=(web,))
    snapshot = replace(
        snapshot,
        instance_types={
            name: tuple(replace(one, overhead=Resources(memory_bytes=612 << 20)) for one in types)
            for name, types in snapshot.instance_types.items()
        },
    )
    measured = MeasuredUsage.of({web.key: 1 << 20}, {"a": (1 + 512 + system_mib) << 20})
    edit = with_declared_needs(EditedCluster(snapshot, FixedWorkerFacts({}, measured=measured)), {"a"}, {})
    assert bool(edit.class_patches) == is_raised
