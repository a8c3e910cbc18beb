"""`joinery plan` and `joinery explain` without files: the objects of a cluster, read as an administrator."""

import json
from pathlib import Path

from click.testing import CliRunner

from agent.cli import root
from tests.cli.commands.live_helpers import fill, run, server
from tests.docs.pages import ROOT
from tests.kube.install_server import InstallServer
from tests.report.example_plans import T0, claim, node, pod, pool, running, world

__all__ = ["server"]

OBJECTS = (
    pool(),
    claim("a", "aws:///eu-west-1a/i-1"),
    node("i-1", "aws:///eu-west-1a/i-1"),
    running("busy", "i-1"),
    pod("p"),
)


def test_plan_of_live_cluster_equals_plan_of_same_objects_in_files(server: InstallServer, tmp_path: Path) -> None:
    fill(server, *OBJECTS)
    live = run(server, tmp_path, "plan", "-o", "json")
    assert live.exit_code == 0, live.stderr
    files = CliRunner().invoke(root, ["plan", *world(tmp_path, *OBJECTS), "-o", "json", "--now", T0])
    assert json.loads(live.stdout) == json.loads(files.stdout)
    assert json.loads(live.stdout)["actions"][0]["pods"] == ["default/p"]
    assert server.writes() == []


def test_capacity_buffer_in_cluster_reserves_only_its_percentage_of_workload_replicas(
    server: InstallServer, tmp_path: Path
) -> None:
    work = {"replicas": 4, "template": {"spec": pod("p")["spec"]}}
    buffer = {"scalableRef": {"kind": "Deployment", "name": "web"}, "percentage": 50}
    fill(
        server,
        pool(),
        {"kind": "Deployment", "metadata": {"name": "web", "namespace": "default", "uid": "d1"}, "spec": work},
        {"kind": "CapacityBuffer", "metadata": {"name": "spare", "namespace": "default"}, "spec": buffer},
    )
    done = run(server, tmp_path, "plan", "-o", "json")
    assert done.exit_code == 0, done.stderr
    assert sorted(json.loads(done.stdout)["placements"]) == [f"default/capacity-buffer-spare-{n}" for n in range(2)]


def test_an_edit_that_leaves_a_pool_without_its_class_is_named(server: InstallServer, tmp_path: Path) -> None:
    fill(server, pod("p"))
    pool_file = tmp_path / "pool.json"
    pool_file.write_text(json.dumps(pool("new")))
    missing = "NodePool new cannot launch nodes, because its EC2NodeClass default is neither"

    assert missing in run(server, tmp_path, "plan", "--with", str(pool_file)).stderr
    with_class = run(server, tmp_path, "plan", "--with", str(ROOT / "examples/general.yaml"))
    assert (with_class.exit_code, "is missing" in with_class.stderr) == (0, False)


def test_a_pod_of_a_cluster_is_explained(server: InstallServer, tmp_path: Path) -> None:
    fill(server, *OBJECTS)
    done = run(server, tmp_path, "explain", "pod/p")
    assert done.stdout.startswith("pod default/p: gets a new node: spot m5.large eu-west-1b")


def test_invalid_pool_in_cluster_is_noted_and_does_not_block_other_pools(server: InstallServer, tmp_path: Path) -> None:
    broken = pool("broken")
    broken["spec"]["weight"] = 1000
    fill(server, pool(), broken, pod("p"))
    done = run(server, tmp_path, "plan", "-o", "json")
    assert done.exit_code == 0
    assert "note: cluster: NodePool/broken: spec.weight: must be 1..100" in done.stderr
    assert [a["nodePool"] for a in json.loads(done.stdout)["actions"]] == ["default"]


def test_api_server_denial_gives_short_error_without_traceback(server: InstallServer, tmp_path: Path) -> None:
    server.fail("GET", "/pods", 403, "Forbidden")
    done = run(server, tmp_path, "plan")
    assert (done.exit_code, done.stdout) == (1, "")
    assert "to read manifests from files, use -f" in done.stderr
    assert "Traceback" not in done.stderr


def test_without_a_cluster_and_without_files_the_command_says_what_it_needs(tmp_path: Path) -> None:
    done = CliRunner().invoke(root, ["plan", "--kubeconfig", str(tmp_path / "none")])
    assert (done.exit_code, done.stdout) == (1, "")
    assert "to read manifests from files, use -f" in done.stderr


def test_note_about_stored_pool_is_printed_only_by_plan(server: InstallServer, tmp_path: Path) -> None:
    noted = pool()
    dedicated = {"key": "karpenter.k8s.aws/instance-tenancy", "operator": "In", "values": ["default", "dedicated"]}
    noted["spec"]["template"]["spec"]["requirements"].append(dedicated)
    fill(server, noted, pod("p"))

    assert run(server, tmp_path, "plan").stderr.count("dedicated instances are on-demand only") == 1
    for words in (("explain", "pod/p"), ("status",), ("nodes",)):
        assert "dedicated instances" not in run(server, tmp_path, *words).stderr
