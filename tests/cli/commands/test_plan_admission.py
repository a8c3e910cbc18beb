"""A plan from files sees pods as the API server and kube-scheduler will, and uses only bootable types."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result

from agent.cli import root

Json = dict[str, Any]
GENERAL = Path(__file__).parents[3] / "examples/general.yaml"
ZONAL = "[{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule}]"


def made(version: str, kind: str, name: str = "job", **fields: Any) -> Json:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def template(resources: Json, **spec: Any) -> Json:
    containers = [{"name": "main", "image": "app", "resources": resources}]
    return {"metadata": {"labels": {"app": "job"}}, "spec": {"containers": containers, **spec}}


def as_request(pods: Json, count: int = 1) -> list[Json]:
    sets = [{"podTemplateRef": {"name": "job"}, "count": count}]
    spec = {"provisioningClassName": "best-effort-atomic-scale-up.autoscaling.x-k8s.io", "podSets": sets}
    return [made("v1", "PodTemplate", template=pods), made("autoscaling.x-k8s.io/v1", "ProvisioningRequest", spec=spec)]


def as_deployment(pods: Json) -> list[Json]:
    return [made("apps/v1", "Deployment", spec={"selector": {"matchLabels": {"app": "job"}}, "template": pods})]


def run(folder: Path, objects: list[Json], *more: str, family: str = "Ubuntu") -> Result:
    pool, node_class = yaml.safe_load_all(GENERAL.read_text())
    pool["spec"]["template"]["spec"]["requirements"] = []
    node_class["spec"]["amiFamily"] = family
    node_class["spec"].pop("amiSelectorTerms", None)
    (folder / "all.yaml").write_text(yaml.safe_dump_all([pool, node_class, *objects]))
    return CliRunner().invoke(root, ["plan", "-f", str(folder / "all.yaml"), "-o", "json", *more])


def launches(result: Result) -> list[Json]:
    assert result.exit_code == 0, result.stderr
    return [action for action in json.loads(result.stdout)["actions"] if action["action"] == "launch"]


@pytest.mark.parametrize("wrapped", [as_request, as_deployment])
@pytest.mark.parametrize(
    ("item", "resources", "cpu"),
    [
        ({"defaultRequest": {"cpu": "3"}, "default": {"cpu": "5"}}, {}, "3"),
        ({"max": {"cpu": "6"}, "min": {"cpu": "1"}}, {}, "6"),
        ({"defaultRequest": {"cpu": "3"}}, {"limits": {"cpu": "2"}}, "2"),
    ],
)
def test_limit_range_defaults_are_applied_to_pods(
    tmp_path: Path, wrapped: Any, item: Json, resources: Json, cpu: str
) -> None:
    usual = made("v1", "LimitRange", spec={"limits": [{"type": "Container", **item}]})
    elsewhere = made("v1", "LimitRange", spec={"limits": [{"type": "Container", "default": {"cpu": "9"}}]})
    elsewhere["metadata"] = {"name": "a", "namespace": "other"}
    (launch,) = launches(run(tmp_path, [*wrapped(template(resources)), usual, elsewhere]))
    assert launch["requests"]["cpu"] == cpu


def test_invalid_limit_range_is_an_error(tmp_path: Path) -> None:
    wrong = made("v1", "LimitRange", spec={"limits": [{"type": "Container", "default": {"cpu": "lots"}}]})
    result = run(tmp_path, [wrong])
    assert (result.exit_code, "LimitRange/job" in result.stderr) == (1, True)


@pytest.mark.parametrize("wrapped", [as_request, as_deployment])
def test_a_runtime_class_adds_its_overhead_and_its_selector(tmp_path: Path, wrapped: Any) -> None:
    added = {"overhead": {"podFixed": {"cpu": "1"}}, "scheduling": {"nodeSelector": {"kubernetes.io/arch": "amd64"}}}
    kata = made("node.k8s.io/v1", "RuntimeClass", "kata", handler="kata", **added)
    pods = template({"requests": {"cpu": "400m"}}, runtimeClassName="kata")
    (launch,) = launches(run(tmp_path, [*wrapped(pods), kata]))
    (arch,) = (entry["values"] for entry in launch["requirements"] if entry["key"] == "kubernetes.io/arch")
    assert (launch["requests"]["cpu"], arch) == ("1400m", ["amd64"])


def test_default_spread_constraints_apply_to_provisioning_request(tmp_path: Path) -> None:
    service = made("v1", "Service", spec={"selector": {"app": "job"}})
    objects = [*as_request(template({"requests": {"cpu": "400m"}}), 3), service]
    result = run(tmp_path, objects, "--set", f"defaultSpreadConstraints={ZONAL}")
    assert (len({launch["zone"] for launch in launches(result)}), "ignored" in result.stderr) == (3, False)


def test_service_is_not_reported_as_ignored_because_evictions_depend_on_it(tmp_path: Path) -> None:
    service = made("v1", "Service", spec={"selector": {"app": "job"}})
    result = run(tmp_path, [*as_deployment(template({"requests": {"cpu": "1"}})), service])
    assert "ignored" not in result.stderr


def test_a_pod_group_with_a_topology_constraint_gets_one_zone(tmp_path: Path) -> None:
    zonal = {"topology": [{"key": "topology.kubernetes.io/zone"}]}
    spec = {"schedulingPolicy": {"gang": {"minCount": 1}}, "schedulingConstraints": zonal}
    pods = template({"requests": {"cpu": "1"}}, schedulingGroup={"podGroupName": "job"})
    (launch,) = launches(
        run(tmp_path, [*as_deployment(pods), made("scheduling.k8s.io/v1alpha2", "PodGroup", spec=spec)])
    )
    assert [len(entry["values"]) for entry in launch["requirements"] if entry["key"].endswith("/zone")] == [1]


@pytest.mark.parametrize(("family", "boots"), [("AL2023", False), ("Ubuntu", True)])
def test_a1_types_are_launched_only_with_image_that_boots_on_them(tmp_path: Path, family: str, boots: bool) -> None:
    (launch,) = launches(run(tmp_path, as_deployment(template({"requests": {"cpu": "500m"}})), family=family))
    assert any(name.startswith("a1.") for name in launch["instanceTypes"]) is boots
