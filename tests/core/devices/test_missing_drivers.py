"""A pool launches no node for a ResourceClaim if the DRA driver would not run on that node."""

import json
from pathlib import Path
from typing import Any

import pytest

from agent.model import names
from tests.core.devices.device_plans import EFA, actions, bought, gpu_node, gpu_pool, plan, refusals
from tests.device_objects import (
    GPU_PRESENT,
    NVIDIA,
    Json,
    claiming,
    daemonset,
    gpu_class,
    memory_at_least,
    nvidia_driver,
    request,
    template,
)
from tests.report.example_plans import pod

WANTED = (template("t", request()), claiming("p", template="t"))
TAINT = {"key": "gpu", "effect": "NoSchedule"}


def labelled(name: str = "default", *families: str, **spec: Any) -> Json:
    """Return a pool whose nodes NVIDIA's DaemonSet selects. ``spec`` is added to the spec of its template."""
    made = gpu_pool(*families)
    made["metadata"]["name"] = name
    made["spec"]["template"]["metadata"] = {"labels": {GPU_PRESENT: "true"}}
    made["spec"]["template"]["spec"] |= spec
    return made


def test_pool_without_label_required_by_driver_launches_nothing_and_names_label(tmp_path: Path) -> None:
    answer = plan(tmp_path, nvidia_driver(), *WANTED)
    assert bought(answer) == []
    assert "default/dra-driver-nvidia-gpu-kubelet-plugin would not run on the NodePool's nodes" in refusals(answer)
    assert f"needs {GPU_PRESENT}=true; set that label in the NodePool's spec.template.metadata.labels" in refusals(
        answer
    )
    assert bought(plan(tmp_path, labelled(), nvidia_driver(), *WANTED)) == ["g4dn.xlarge"]


def test_more_expensive_pool_with_driver_is_used_instead(tmp_path: Path) -> None:
    assert bought(plan(tmp_path, gpu_pool(), labelled("dra", "g5"), nvidia_driver(), *WANTED)) == ["g5.xlarge"]


def test_the_driver_must_tolerate_taints_but_not_startup_taints(tmp_path: Path) -> None:
    tolerant = claiming("p", template="t")
    tolerant["spec"]["tolerations"] = [{"operator": "Exists"}]
    wanted = (WANTED[0], tolerant)
    answer = plan(tmp_path, labelled(taints=[TAINT]), nvidia_driver(), *wanted)
    assert "does not tolerate the NodePool's taint gpu:NoSchedule" in refusals(answer)
    driver = nvidia_driver(tolerations=[{"key": "gpu", "operator": "Exists"}])
    assert bought(plan(tmp_path, labelled(taints=[TAINT]), driver, *wanted)) == ["g4dn.xlarge"]
    assert bought(plan(tmp_path, labelled(startupTaints=[TAINT]), nvidia_driver(), *wanted)) == ["g4dn.xlarge"]


def test_node_is_launched_if_node_feature_discovery_may_set_driver_label_later(tmp_path: Path) -> None:
    discovery = daemonset("gpu-operator-node-feature-discovery-worker")
    assert bought(plan(tmp_path, nvidia_driver(), discovery, *WANTED)) == ["g4dn.xlarge"]


def test_only_types_that_driver_selects_are_launched(tmp_path: Path) -> None:
    wanted = (template("t", request(of=EFA)), claiming("p", template="t"))
    driver = daemonset("aws-dranet", nodeSelector={names.INSTANCE_TYPE: "g5.8xlarge"})
    assert bought(plan(tmp_path, driver, *wanted)) == ["g5.8xlarge"]
    answer = plan(tmp_path, gpu_pool("g4dn"), driver, *wanted)
    assert f"its node affinity on {names.INSTANCE_TYPE} excludes them" in refusals(answer)


def test_daemonset_of_any_name_can_declare_which_driver_it_runs(tmp_path: Path) -> None:
    ours = daemonset("ours", {"joinery.sh/dra-driver": NVIDIA}, nodeSelector={"team": "a"})
    assert "needs team=a" in refusals(plan(tmp_path, ours, *WANTED))
    everywhere = daemonset("all", {"joinery.sh/dra-driver": NVIDIA})
    assert bought(plan(tmp_path, ours, everywhere, *WANTED)) == ["g4dn.xlarge"]


def test_device_class_left_by_removed_driver_launches_nothing(tmp_path: Path) -> None:
    left = gpu_class()
    left["metadata"]["uid"] = "uid-class"
    there = (left, daemonset("kube-proxy"), *WANTED)
    assert f"no DaemonSet of the DRA driver {NVIDIA} was found" in refusals(plan(tmp_path, *there))
    assert bought(plan(tmp_path, *there, *gpu_node("n", "g4dn.xlarge"), claiming("q", template="t"))) == ["g4dn.xlarge"]


def test_a_node_without_the_driver_does_not_wait_for_the_device_of_a_daemonset(tmp_path: Path) -> None:
    watching = daemonset("watch", resourceClaims=claiming("d", template="t")["spec"]["resourceClaims"])
    there = (nvidia_driver(), watching, WANTED[0], pod("plain"))
    for pool, waits in ((gpu_pool("g4dn"), False), (labelled("default", "g4dn"), True)):
        [launch] = actions(plan(tmp_path, pool, *there), "launch")
        assert (f"devices.joinery.sh/{NVIDIA}" in launch["requests"]) == waits


def test_a_pool_without_the_driver_still_serves_a_device_plugin(tmp_path: Path) -> None:
    there = (gpu_class(extendedResourceName="nvidia.com/gpu"), nvidia_driver(), *WANTED)
    answer = plan(tmp_path, *there, claiming("old", **{"nvidia.com/gpu": "1"}))
    assert bought(answer) == ["g4dn.xlarge"]
    assert [one["pod"] for one in answer["unschedulable"]] == ["default/p"]


def test_a_starting_node_without_the_driver_is_not_waited_for(tmp_path: Path) -> None:
    starting = gpu_node("n", "g4dn.xlarge", is_published=False)
    starting[0]["status"]["allocatable"] = {"cpu": "4", "pods": "110"}
    answer = plan(tmp_path, gpu_pool(), labelled("dra", "g5"), nvidia_driver(), *starting, *WANTED)
    assert bought(answer) == ["g5.xlarge"]


@pytest.mark.parametrize(
    "asking", [claiming("p", template="t"), claiming("p", **{"nvidia.com/gpu": "1"})], ids=["claim", "extended"]
)
def test_fractional_gpu_type_is_launched_only_by_pool_that_names_it(tmp_path: Path, asking: Json) -> None:
    wide = gpu_pool()
    del wide["spec"]["template"]["spec"]["requirements"][0]
    there = (gpu_class(extendedResourceName="nvidia.com/gpu"), WANTED[0], asking)
    assert not bought(plan(tmp_path, wide, *there))[0].startswith("g6f")
    assert bought(plan(tmp_path, gpu_pool("g6f", "g5"), *there)) == ["g6f.large"]


def test_node_with_unexpected_devices_stops_further_launches_only_for_that_claim(tmp_path: Path) -> None:
    there = gpu_node("n", "g5.xlarge")
    there[0]["metadata"]["annotations"] = {names.LAUNCHED_FOR_PODS: json.dumps(["default/large"])}
    there[2]["spec"]["devices"][0]["capacity"]["memory"]["value"] = "10Gi"
    large = (template("large", request(memory_at_least("20Gi"))), claiming("large", template="large"))
    answer = plan(tmp_path, *there, *large, *WANTED, claiming("q", template="t"))
    assert bought(answer) == ["g4dn.xlarge"]
    assert "node n was launched for pod default/large, but its devices do not match" in refusals(answer)
