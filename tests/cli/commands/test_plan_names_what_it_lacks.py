"""A plan from files uses all of its input, or reports what it skipped or assumed."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.model import names
from tests.report.example_plans import examples, pool, run, written

GENERAL = examples("general.yaml")
SIZED = {"requests": {"cpu": "1500m", "memory": "1Gi"}}


def workload(kind: str = "Deployment", replicas: int = 1, resources: Any = SIZED, **spec: Any) -> dict[str, Any]:
    pod = {"containers": [{"name": "main", "image": "web", "resources": resources}], **spec}
    template = {"metadata": {"labels": {"app": "web"}}, "spec": pod}
    body = {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "web"}, "spec": body}


def files(folder: Path, *objects: dict[str, Any]) -> list[str]:
    return [word for number, one in enumerate(objects) for word in ("-f", written(folder, f"{number}.json", one))]


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet"])
@pytest.mark.parametrize(("option", "more"), [((), 0), (("--peak",), 8), (("--replicas", "web=5"), 3)])
def test_a_workload_that_has_pods_in_the_files_is_scaled(tmp_path: Path, kind: str, option: tuple, more: int) -> None:
    scaled = workload(kind, 2)
    bounds = {"scaleTargetRef": {"kind": kind, "name": "web"}, "maxReplicas": 10}
    about = {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"}}
    spec = scaled["spec"]["template"]["spec"] | {"nodeName": "elsewhere"}
    pods = [
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"web-{n}", "labels": {"app": "web"}}, "spec": spec}
        for n in range(2)
    ]
    given = [*GENERAL, *files(tmp_path, scaled, about | {"spec": bounds}, *pods)]
    done = run(*given, *option, "-o", "json")
    assert sum(len(action["pods"]) for action in json.loads(done.stdout)["actions"]) == more
    assert "planned with the 2 pods in the files, not 1" in run(*given, "--replicas", "web=1").stderr


def test_unread_subdirectories_are_noted(tmp_path: Path) -> None:
    for folder in ("apps/web", ".git", "empty"):
        (tmp_path / folder).mkdir(parents=True)
    written(tmp_path / "apps/web", "web.json", workload())
    written(tmp_path / ".git", "config.json", {})
    assert "the manifests in subdirectories are not read (apps)" in run("-f", str(tmp_path)).stderr
    written(tmp_path, "pool.json", pool())
    assert "the manifests in subdirectories are not read (apps)" in run("-f", str(tmp_path)).stderr


def test_assumed_nodeclass_is_noted(tmp_path: Path) -> None:
    assert "EC2NodeClass default is not in the files, so a disk of 8 GiB" in run(*files(tmp_path, pool())).stderr
    assert "is not in the files" not in run(*GENERAL).stderr


def test_pods_that_request_no_memory_are_named(tmp_path: Path) -> None:
    said = run(*GENERAL, *files(tmp_path, workload(replicas=40, resources={"requests": {"cpu": "1m"}}))).stderr
    assert "40 pods request no memory (default/web-0, default/web-1, default/web-10, 37 more); nodes are" in said
    assert "no memory" not in run(*GENERAL, *files(tmp_path, workload())).stderr


def test_control_plane_nodes_are_never_launched_and_pool_cannot_use_their_label(tmp_path: Path) -> None:
    said = run(*GENERAL, *files(tmp_path, workload(nodeSelector={names.CONTROL_PLANE: ""}))).stdout
    assert "Joinery launches no control plane nodes" in said
    posing = pool()
    posing["spec"]["template"]["metadata"] = {"labels": {names.CONTROL_PLANE: ""}}
    checked = CliRunner().invoke(root, ["check", *files(tmp_path, posing)])
    assert (checked.exit_code, f"{names.CONTROL_PLANE} is restricted" in checked.stderr) == (1, True)
