"""The steps of `joinery cost` with a manifest directory for Git, run with the real kubectl and API server."""

import json
import os
import subprocess

import pytest

from agent.cli.pools_file import plan_file_edits
from agent.kube.api import KubeApi
from agent.report.costs import step_script
from agent.report.costs.pool_changes import pool_changes
from tests.docs.pages import ROOT
from tests.real.cluster import build
from tests.report.costs.pools_file_helpers import pools_yaml, step_that_changes_pools

ONLY_POOLS = """
joinery() { :; }
kubectl() { case $1:$2 in apply:* | patch:nodepool | patch:ec2nodeclass) command kubectl "$@" ;; esac; }
"""
"""This cluster has neither the team's workloads nor a daemon."""


@pytest.fixture(scope="module")
def cluster(control_plane):
    control_plane.kubectl("apply", "-f", str(ROOT / "agent/crds"))
    control_plane.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=5m")
    return control_plane


def write_script(cluster, path, report, step):
    with KubeApi.from_kubeconfig(str(cluster.kubeconfig)) as api:
        file = plan_file_edits(path, pool_changes(report, step), api)
    return "\n".join([ONLY_POOLS, *step_script.script(report, step, file)])


def run(cluster, script):
    environment = {
        "KUBECONFIG": str(cluster.kubeconfig),
        "PATH": f"{build.bin_dir()}:{os.environ['PATH']}",
        "HOME": str(cluster.kubeconfig.parent),
    }
    return subprocess.run(["sh", "-c", script], env=environment, capture_output=True, text=True, check=False)


def apply_anew(cluster, path):
    cluster.kubectl("delete", "nodepools,ec2nodeclasses", "--all")
    cluster.kubectl("apply", "-f", str(path))


def requirement_values(cluster):
    output = run(cluster, "kubectl get nodepool workers -o jsonpath={.spec.template.spec.requirements}").stdout
    return [requirement["values"] for requirement in json.loads(output)]


@pytest.mark.parametrize("is_exported", [False, True])
@pytest.mark.parametrize("name", ["declare", "families", "share", "graviton", "spot", "close"])
def test_after_a_step_the_cluster_does_not_differ_from_the_file(cluster, tmp_path, name, is_exported):
    report, step = step_that_changes_pools(name)
    path = tmp_path / "pools.yaml"
    path.write_text(pools_yaml(report), encoding="utf-8-sig", newline="\r\n")
    apply_anew(cluster, path)
    if is_exported:
        path.write_text(run(cluster, "kubectl get nodepools,ec2nodeclasses -o yaml").stdout)
    before = path.read_text()
    script = write_script(cluster, path, report, step)

    for _ in range(2):
        done = run(cluster, script)
        assert (done.returncode, done.stderr) == (0, ""), done.stdout

    assert "Copy this edit" not in done.stdout
    assert path.read_text() != before
    assert path.read_text().count("#") == before.count("#")
    # An export has the old resourceVersion, which no apply accepts after any change.
    difference = run(cluster, f"grep -v resourceVersion: {path} | kubectl diff -f -")
    assert difference.returncode == 0, difference.stdout + difference.stderr


def test_changes_made_after_the_script_was_written_are_preserved(cluster, tmp_path):
    report, step = step_that_changes_pools("spot")
    path, colleagues_file = tmp_path / "pools.yaml", tmp_path / "colleague.yaml"
    path.write_text(pools_yaml(report))
    apply_anew(cluster, path)
    script = write_script(cluster, path, report, step)
    colleagues_file.write_text(pools_yaml(report).replace("- t3 ", "- m5 ").replace("hunter2", "rotated"))
    cluster.kubectl("apply", "-f", str(colleagues_file))

    assert run(cluster, script).returncode == 0

    assert requirement_values(cluster) == [["m5"], ["amd64"], ["on-demand", "spot"]]
    assert "rotated" in run(cluster, "kubectl get ec2nodeclass default -o jsonpath={.spec.userData}").stdout


def test_if_the_requirements_have_been_rearranged_the_script_changes_nothing(cluster, tmp_path):
    report, step = step_that_changes_pools("families")
    path = tmp_path / "pools.yaml"
    path.write_text(pools_yaml(report))
    apply_anew(cluster, path)
    script = write_script(cluster, path, report, step)
    removal = '[{"op": "remove", "path": "/spec/template/spec/requirements/0"}]'
    cluster.kubectl("patch", "nodepool", "workers", "--type", "json", "-p", removal)

    assert run(cluster, script).returncode == 1

    assert requirement_values(cluster) == [["amd64"], ["on-demand"]]
    assert path.read_text() == pools_yaml(report)
