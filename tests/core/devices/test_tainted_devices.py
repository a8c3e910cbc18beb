"""Device taints, from drivers and from DeviceTaintRules, and the claims that tolerate them."""

from pathlib import Path

import pytest

from tests.core.devices.device_plans import actions, bought, gpu_node, gpu_pool, plan, refusals, user
from tests.device_objects import (
    GPU_PRESENT,
    NVIDIA,
    Json,
    claiming,
    gpu_class,
    nvidia_driver,
    request,
    resource_claim,
    taint_rule,
    template,
    tolerating,
)
from tests.report.example_plans import planned, written


def wanting(pods: str = "p", **fields: object) -> list[Json]:
    return [template("t", request(**fields)), *(claiming(name, template="t", cpu="100m") for name in pods)]


@pytest.mark.parametrize(
    ("rule", "tolerations", "nodes"),
    [
        (taint_rule("r", driver=NVIDIA), [], 0),
        (taint_rule("r"), [], 0),
        (taint_rule("r", device="gpu-0"), [], 0),
        (taint_rule("r", "NoExecute"), tolerating(effect="NoExecute", tolerationSeconds=300), 0),
        (taint_rule("r"), tolerating(value="other"), 0),
        (taint_rule("r", "NoExecute"), tolerating(effect="NoExecute"), 1),
        (taint_rule("r"), [{"operator": "Exists"}], 1),
        (taint_rule("r", "None"), [], 1),
        (taint_rule("r", driver="other.example.com"), [], 1),
        (taint_rule("r", pool="one-node"), [], 1),
        (taint_rule("r", device="gpu-1"), [], 1),
        (taint_rule("r", deviceClassName="other"), [], 1),
        (taint_rule("r") | {"spec": {"taint": {"key": "k", "effect": "NoSchedule"}}}, [], 1),
    ],
)
def test_no_node_is_launched_whose_devices_a_rule_would_taint(
    tmp_path: Path, rule: Json, tolerations: list[Json], nodes: int
) -> None:
    one_gpu = gpu_pool()
    only = {"key": "node.kubernetes.io/instance-type", "operator": "In", "values": ["g4dn.xlarge"]}
    one_gpu["spec"]["template"]["spec"]["requirements"][0] = only
    assert len(bought(plan(tmp_path, one_gpu, rule, *wanting(tolerations=tolerations)))) == nodes


def test_unschedulable_reason_names_device_taint_rule(tmp_path: Path) -> None:
    rules = (taint_rule("adapters", driver="dra.net"), taint_rule("recall", driver=NVIDIA))
    why = refusals(plan(tmp_path, *rules, *wanting()))
    assert "DeviceTaintRule recall taints the devices of new nodes with example.com/unhealthy=true:NoSchedule" in why


def test_device_count_in_reason_says_that_tainted_devices_are_excluded(tmp_path: Path) -> None:
    why = refusals(plan(tmp_path, taint_rule("r", device="gpu-0"), *wanting(count=8)))
    assert "no instance type has more than 7 whose taints it tolerates" in why


@pytest.mark.parametrize(("tolerations", "nodes"), [([], 1), (tolerating(), 0)])
def test_a_tainted_device_is_free_only_for_claims_that_tolerate_it(
    tmp_path: Path, tolerations: list[Json], nodes: int
) -> None:
    there = (*gpu_node("n", "g4dn.12xlarge"), taint_rule("r", pool="n", device="gpu-2"))
    assert len(bought(plan(tmp_path, *there, *wanting("abcd", tolerations=tolerations)))) == nodes


def test_different_claims_do_not_use_device_that_none_tolerates(tmp_path: Path) -> None:
    there = (*gpu_node("n", "g4dn.12xlarge"), *(taint_rule(f"r{n}", pool="n", device=f"gpu-{n}") for n in range(3)))
    other = (template("other", request("true")), claiming("o", template="other"))
    assert bought(plan(tmp_path, *there, *wanting(), *other)) == ["g4dn.xlarge"]


def test_a_running_pod_is_not_moved_to_devices_that_would_be_tainted(tmp_path: Path) -> None:
    consolidating = gpu_pool(disruption={"consolidateAfter": "0s", "budgets": [{"nodes": "100%"}]})
    there = (
        consolidating,
        *gpu_node("n", "g4dn.12xlarge"),
        resource_claim("c", request(), node="n"),
        user("p", "n", "c"),
    )
    assert len(actions(plan(tmp_path, *there), "disrupt")) == 1
    assert plan(tmp_path, *there, taint_rule("r", driver=NVIDIA))["actions"] == plan(tmp_path, *there[1:])["actions"]


@pytest.mark.parametrize(("labels", "nodes"), [({GPU_PRESENT: "true"}, 0), ({}, 1)])
def test_taint_rule_blocks_extended_resource_only_where_dra_driver_serves_it(
    tmp_path: Path, labels: dict[str, str], nodes: int
) -> None:
    pool = gpu_pool()
    pool["spec"]["template"]["metadata"] = {"labels": labels}
    driver = (gpu_class(extendedResourceName="nvidia.com/gpu"), nvidia_driver())
    answer = plan(tmp_path, pool, *driver, taint_rule("recall"), claiming("p", **{"nvidia.com/gpu": "1"}))
    assert (len(bought(answer)), "DeviceTaintRule recall" in refusals(answer)) == (nodes, not nodes)


@pytest.mark.parametrize(("rules", "is_paused"), [([taint_rule("r")], False), ([taint_rule("r", pool="n")], True)])
def test_node_that_joins_under_cluster_wide_taint_rule_causes_no_launch_backoff(
    tmp_path: Path, rules: list[Json], is_paused: bool
) -> None:
    there = gpu_node("n", "g4dn.xlarge")
    there[0]["status"]["conditions"].pop()
    listed = {"apiVersion": "v1", "kind": "List", "items": [gpu_pool(), *there, *rules, *wanting()]}
    saved = tmp_path / "snapshot.json"
    planned(["-f", written(tmp_path, "objects.json", listed), "--now", "2026-11-21T12:00:00Z", "--save", str(saved)])
    assert ("DevicesMissing" in saved.read_text()) == is_paused
