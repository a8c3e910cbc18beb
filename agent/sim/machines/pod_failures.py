"""Tells what keeps a pod from working on a simulated machine: an image from ECR, or packets that EC2 drops."""

import re
from typing import Any, Final

from agent.model import names
from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.machines.environment import PODS, MachineEnvironment
from agent.sim.machines.userdata_reader import BootScript

Manifest = dict[str, Any]
_POD_ADDRESS: Final = re.compile(r"\b10\.244\.\d+\.\d+\b")
_CALICO_MODES: Final = frozenset({"CALICO_IPV4POOL_IPIP", "CALICO_IPV4POOL_VXLAN"})


def unpullable_image(pod: Manifest, machine: ListedInstance, script: BootScript) -> str:
    """Return an image of the pod that needs ECR's credential provider if the machine has none, else "".

    Machines that Joinery did not launch have whatever their pods need.
    """
    if "ecr" in script.before_token or names.TAG_MANAGED not in machine.tags or pod["spec"].get("imagePullSecrets"):
        return ""
    return next(filter(names.is_ecr_image, (c.get("image", "") for c in pod["spec"]["containers"])), "")


def is_probe_dropped(pod: Manifest, machine: ListedInstance, world: MachineEnvironment) -> bool:
    """Return whether the pod's startup probe asks a pod on another machine, and EC2 drops the packets.

    It does if Calico runs with CrossSubnet, the two share a subnet, and either has its source/destination check on.
    """
    asked = _POD_ADDRESS.search(str([c.get("startupProbe") for c in pod["spec"]["containers"]]))
    if asked is None:
        return False
    pods = world.seen.items(PODS)
    variables = (v for one in pods for c in one["spec"]["containers"] for v in c.get("env") or ())
    if not any(v["name"] in _CALICO_MODES and v.get("value") == "CrossSubnet" for v in variables):
        return False
    hosts = {one["status"].get("hostIP") for one in pods if one.get("status", {}).get("podIP") == asked[0]}
    pair = [i for i in world.ec2.listed() if i.alive and i.private_ip in {machine.private_ip, *hosts}]
    return len(pair) > 1 and len({i.subnet for i in pair}) == 1 and any(i.source_dest_check for i in pair)
