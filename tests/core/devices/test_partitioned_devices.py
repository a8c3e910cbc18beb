"""Partitions of devices, such as NVIDIA's MIG instances: as nodes publish them, and as a NodeOverlay describes them."""

from pathlib import Path

import pytest

from agent.manifests import parse_node_overlay
from tests.core.devices.device_plans import ATTRIBUTES, actions, bought, gpu_node, gpu_pool, plan, user
from tests.device_objects import (
    NVIDIA,
    Json,
    claiming,
    device_overlay,
    partitioned,
    pool_slices,
    request,
    resource_claim,
    template,
)

MIG = "mig.nvidia.com"
UNKNOWN = {"unknown": True}
SAME_GPU = [{"matchAttribute": f"{NVIDIA}/parentUUID"}]
BALANCED = ("1g.5gb", "1g.5gb", "2g.10gb", "3g.20gb")


def instances(*profiles: str) -> list[Json]:
    return [request(f"{ATTRIBUTES}.profile == '{one}'", name=f"r{n}", of=MIG) for n, one in enumerate(profiles)]


def wanting(name: str, pods: int, *requests: Json, **devices: object) -> list[Json]:
    claimants = (claiming(f"{name}-{number}", template=name, cpu="10m") for number in range(pods))
    return [template(name, *requests, **devices), *claimants]


def pods_by_launch(answer: Json) -> list[int]:
    assert answer["unschedulable"] == []
    return sorted(len(launch["pods"]) for launch in actions(answer, "launch"))


def fixed_instances() -> Json:
    named = ({"type": {"string": "mig"}, "profile": {"string": one}, "parentUUID": UNKNOWN} for one in BALANCED)
    return {"devices": [{"attributes": attributes} for attributes in named]}


@pytest.mark.parametrize("gpu", [fixed_instances(), partitioned("gpu", UNKNOWN)], ids=["fixed", "on demand"])
@pytest.mark.parametrize(("pods", "nodes"), [(8, 1), (9, 2)])
def test_each_gpu_of_new_node_serves_one_pod_that_claims_all_its_mig_instances(
    tmp_path: Path, gpu: Json, pods: int, nodes: int
) -> None:
    wanted = wanting("t", pods, *instances(*BALANCED), constraints=SAME_GPU)
    answer = plan(tmp_path, device_overlay("p4d.24xlarge", NVIDIA, 8, gpu), *wanted)
    assert (bought(answer), sum(pods_by_launch(answer))) == (["p4d.24xlarge"] * nodes, pods)


def test_mig_instances_of_different_gpus_do_not_match_same_parent_constraint(tmp_path: Path) -> None:
    overlay = device_overlay("p4d.24xlarge", NVIDIA, 8, fixed_instances())
    assert bought(plan(tmp_path, overlay, *wanting("t", 1, *instances("3g.20gb", "3g.20gb")))) == ["p4d.24xlarge"]
    together = wanting("t", 1, *instances("3g.20gb", "3g.20gb"), constraints=SAME_GPU)
    assert bought(plan(tmp_path, overlay, *together)) == []


@pytest.mark.parametrize(("small", "nodes"), [(0, 1), (1, 2)])
def test_whole_gpus_and_their_partitions_compete(tmp_path: Path, small: int, nodes: int) -> None:
    there = (gpu_pool("p4d"), device_overlay("p4d.24xlarge", NVIDIA, 8, partitioned("gpu", UNKNOWN)))
    answer = plan(tmp_path, *there, *wanting("whole", 8, request()), *wanting("small", small, *instances("1g.5gb")))
    assert len(pods_by_launch(answer)) == nodes


def test_a_claim_for_a_whole_gpu_still_gets_a_type_without_partitions(tmp_path: Path) -> None:
    overlay = device_overlay("p4d.24xlarge", NVIDIA, 8, partitioned("gpu", UNKNOWN))
    assert bought(plan(tmp_path, overlay, *wanting("whole", 1, request(count=4)))) == ["g4dn.12xlarge"]


@pytest.mark.parametrize(("profile", "placed"), [("1g.5gb", 3), ("2g.10gb", 1), ("3g.20gb", 1)])
def test_remainder_of_partly_allocated_gpu_is_used(tmp_path: Path, profile: str, placed: int) -> None:
    gpu = partitioned("gpu-0", {"string": "GPU-0"})
    there = (*gpu_node("n", "g4dn.xlarge")[:2], *pool_slices("n", gpu["devices"], gpu["sharedCounters"]))
    held = resource_claim("c", *instances("3g.20gb"), node="n")
    held["status"]["allocation"]["devices"]["results"][0]["device"] = "gpu-0-4-0"
    answer = plan(tmp_path, *there, held, user("u", "n", "c"), *wanting("t", 5, *instances(profile)))
    assert 5 - len(answer["unschedulable"]) == placed


@pytest.mark.parametrize(
    ("described", "fault"),
    [
        (
            {"devices": partitioned("gpu", UNKNOWN)["devices"]},
            "counter 'memory' of counter set 'gpu', which sharedCounters does not define",
        ),
        ({"devices": [{}] * 129}, "more than 128 devices"),
        ({"devices": {}}, "Expected `array | null`"),
    ],
)
def test_invalid_device_description_is_an_overlay_error(described: Json, fault: str) -> None:
    [found] = parse_node_overlay(device_overlay("p4d.24xlarge", NVIDIA, 8, described)).faults
    assert fault in found
