"""Several claims on one device (consumable capacity), as NVIDIA's driver offers it with ``consumableShares``."""

import json
import random
from pathlib import Path

import pytest

from agent.core.devices.allocation import compute_consumed_capacities
from agent.manifests import parse_node_class
from agent.model.devices import DeviceRequest
from agent.wire.devices import resource_slice
from tests.core.devices.device_plans import actions, bought, gpu_node, gpu_pool, plan, user
from tests.device_objects import SHARING, Json, claiming, gpu_slice, request, resource_claim, shared_by, template
from tests.report.example_plans import run, written


def node_class(mode: str) -> Json:
    terms = [{"tags": {"a": "b"}}]
    spec = {"amiFamily": "Ubuntu", "role": "r", "subnetSelectorTerms": terms, "securityGroupSelectorTerms": terms}
    about = {"name": "default", "annotations": {SHARING: mode}}
    return {"apiVersion": "karpenter.k8s.aws/v1", "kind": "EC2NodeClass", "metadata": about, "spec": spec}


def asking(*amounts: str) -> list[Json]:
    """Return a pod for each amount of GPU memory, and their templates. A pod with "" names no amount."""
    capacity = {amount: {"capacity": {"requests": {"memory": amount}}} if amount else {} for amount in amounts}
    templates = [template(f"t{amount.lower()}", request(**fields)) for amount, fields in capacity.items()]
    pods = (claiming(f"p{n}", template=f"t{amount.lower()}", cpu="10m") for n, amount in enumerate(amounts))
    return [*templates, *pods]


@pytest.mark.parametrize(
    ("mode", "amounts", "nodes"),
    [
        ("disabled", [""] * 2, 2),
        ("disabled", ["4Gi"] * 2, 2),
        ("4", [""] * 4, 1),
        ("4", [""] * 5, 2),
        ("4", ["6Gi"] * 3, 2),
        ("unlimited", [""] * 20, 1),
        ("memory", [""] * 2, 2),
        ("memory", ["4Gi"] * 3, 1),
        ("memory", ["4Gi"] * 4, 2),
        ("memory", ["4Gi", "10Gi"], 1),
        ("memory", ["4Gi", "4Gi", "10Gi"], 2),
        ("memory", ["", "1Gi"], 2),
    ],
)
def test_claims_share_gpu_according_to_nodeclass_sharing_mode(
    tmp_path: Path, mode: str, amounts: list[str], nodes: int
) -> None:
    answer = plan(tmp_path, node_class(mode), gpu_pool("g4dn"), *asking(*amounts))
    assert bought(answer) == ["g4dn.xlarge"] * nodes


@pytest.mark.parametrize("seed", range(5))
def test_the_pods_of_a_node_fit_its_gpus_in_any_order(tmp_path: Path, seed: int) -> None:
    dice = random.Random(seed)
    sizes = dice.choices(dice.sample(range(2, 15), 3), k=24)
    four_gpus = gpu_pool()
    only = {"key": "node.kubernetes.io/instance-type", "operator": "In", "values": ["g4dn.12xlarge"]}
    four_gpus["spec"]["template"]["spec"]["requirements"][0] = only
    answer = plan(tmp_path, node_class("memory"), four_gpus, *asking(*(f"{size}Gi" for size in sizes)))
    assert answer["unschedulable"] == []
    for launch in actions(answer, "launch") * 20:
        left = [15] * 4
        for name in dice.sample(launch["pods"], len(launch["pods"])):
            size = sizes[int(name.removeprefix("default/p"))]
            left[next((n for n, room in enumerate(left) if room >= size), 0)] -= size
        assert min(left) >= 0


@pytest.mark.parametrize(("amount", "nodes"), [("5Gi", 0), ("6Gi", 1)])
def test_remaining_capacity_of_published_gpu_is_used_first(tmp_path: Path, amount: str, nodes: int) -> None:
    *there, published = gpu_node("n", "g4dn.xlarge")
    held = resource_claim("c", request(capacity={"requests": {"memory": "10Gi"}}), node="n")
    held["status"]["allocation"]["devices"]["results"][0]["consumedCapacity"] = {"memory": "10Gi"}
    answer = plan(tmp_path, *there, shared_by(published, "memory"), held, user("u", "n", "c"), *asking(amount))
    assert (len(bought(answer)), answer["unschedulable"]) == (nodes, [])


@pytest.mark.parametrize(
    ("policy", "asked", "consumed"),
    [
        ({}, None, 100),
        ({}, 7, 7),
        ({"default": "5", "validRange": {"min": "5", "step": "10", "max": "45"}}, None, 5),
        ({"default": "5", "validRange": {"min": "5", "step": "10", "max": "45"}}, 1, 5),
        ({"default": "5", "validRange": {"min": "5", "step": "10", "max": "45"}}, 16, 25),
        ({"default": "5", "validRange": {"min": "5", "step": "10", "max": "45"}}, 46, None),
        ({"default": "10", "validValues": ["10", "50"]}, 11, 50),
        ({"default": "10", "validValues": ["10", "50"]}, 51, None),
    ],
)
def test_a_request_is_rounded_up_by_the_policy(policy: Json, asked: int | None, consumed: int | None) -> None:
    published = gpu_slice("n", "g4dn.xlarge")
    capacity = {"a.io/rate": {"value": "100", "requestPolicy": policy}}
    published["spec"]["devices"][0] |= {"allowMultipleAllocations": True, "capacity": capacity}
    device = resource_slice(json.dumps(published).encode()).devices["gpu-0"]
    wanted = DeviceRequest("r", "c", capacity=() if asked is None else (("a.io/rate", asked * 1000),))
    assert compute_consumed_capacities(wanted, device) == (None if consumed is None else {"a.io/rate": consumed * 1000})


def test_invalid_sharing_mode_and_invalid_amount_are_reported(tmp_path: Path) -> None:
    assert f"{SHARING} must be disabled, memory, unlimited or a number" in parse_node_class(node_class("four")).notes[0]
    done = run("-f", written(tmp_path, "claim.json", asking("lots")[0]))
    assert (done.exit_code, "lots" in done.stderr) == (1, True)
