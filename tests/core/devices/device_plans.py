"""Plans for pods with resource claims, from manifests and with the shipped instance types."""

import json
from pathlib import Path
from typing import Any

from agent.model import names
from tests.device_objects import NVIDIA, Json, claiming, gpu_slice
from tests.report.example_plans import claim, node, planned, pool, running, written

EFA = "efa.networking.k8s.aws"
ATTRIBUTES = f"device.attributes['{NVIDIA}']"
FAMILIES = ("m5", "g4dn", "g5", "g6e", "p4d", "p5", "trn1")


def gpu_pool(*families: str, **spec: Any) -> Json:
    made = pool(**spec)
    made["spec"]["template"]["spec"]["requirements"] = [
        {"key": "karpenter.k8s.aws/instance-family", "operator": "In", "values": list(families or FAMILIES)},
        {"key": names.CAPACITY_TYPE, "operator": "In", "values": ["on-demand"]},
    ]
    return made


def plan(folder: Path, *objects: Json) -> Json:
    pools = () if any(one["kind"] == "NodePool" for one in objects) else (gpu_pool(),)
    listed = {"apiVersion": "v1", "kind": "List", "items": [*pools, *objects]}
    return planned(["-f", written(folder, "objects.json", listed)])


def actions(answer: Json, action: str) -> list[Json]:
    return [one for one in answer["actions"] if one["action"] == action]


def bought(answer: Json) -> list[str]:
    return sorted(launch["instanceType"] for launch in actions(answer, "launch"))


def refusals(answer: Json) -> str:
    return json.dumps(answer["unschedulable"], ensure_ascii=False)


def gpu_node(name: str, instance_type: str, *, is_published: bool = True) -> list[Json]:
    """Return a node with its NodeClaim and its slice. Without the slice it is not initialized."""
    labels = {
        names.INSTANCE_TYPE: instance_type,
        names.ZONE: "us-east-1a",
        names.CAPACITY_TYPE: "on-demand",
        "karpenter.k8s.aws/instance-family": instance_type.partition(".")[0],
    }
    ours, there = claim(name, f"aws:///a/{name}"), node(name, f"aws:///a/{name}", **labels)
    ours["metadata"]["labels"] |= labels
    ours["spec"]["resources"]["requests"] = {f"devices.joinery.sh/{NVIDIA}": "1"}
    if not is_published:
        ours["status"]["conditions"].pop()
    return [ours, there, *([gpu_slice(name, instance_type)] if is_published else [])]


def user(name: str, on: str, claim_name: str) -> Json:
    made = running(name, on)
    made["spec"] |= claiming(name, claim=claim_name)["spec"]
    return made
