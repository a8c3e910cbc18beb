"""Decides which pods fail on a node of the sandbox, Joinery's simulated AWS and cluster.

The simulated kubelet runs no containers, so normally every pod becomes ready. But Joinery has to diagnose two common
mistakes in a node's setup, so the kubelet asks this module whether a pod would suffer from one of them:

* The node has no ECR credential provider, and cannot pull a private image.
* The instance's source/destination check is on, so EC2 drops the packets between pods of different nodes.
"""

import re
from collections.abc import Iterable
from typing import Any, Final

from agent.model import names
from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.machines.environment import PODS, MachineEnvironment
from agent.sim.machines.userdata_reader import BootScript

Manifest = dict[str, Any]

POD_NETWORK_PREFIX: Final = "10.244"
"""The first two octets of the addresses that ``kubelet.Kubelet`` gives to pods."""
_POD_IP: Final = re.compile(rf"\b{re.escape(POD_NETWORK_PREFIX)}\.\d+\.\d+\b")
_CALICO_ENCAPSULATION_VARIABLES: Final = frozenset({"CALICO_IPV4POOL_IPIP", "CALICO_IPV4POOL_VXLAN"})


def unpullable_image(pod: Manifest, instance: ListedInstance, script: BootScript) -> str:
    """Return the pod's first image that is in ECR, if there are no credentials to pull it. Otherwise return ""."""
    if names.TAG_MANAGED not in instance.tags:
        return ""  # an instance that Joinery did not launch is assumed to have whatever its pods need
    has_credential_provider = "ecr" in script.before_token  # the boot script installs it in this phase
    if has_credential_provider or pod["spec"].get("imagePullSecrets"):
        return ""

    for container in pod["spec"]["containers"]:
        image: str = container.get("image", "")
        if names.is_ecr_image(image):
            return image
    return ""


def is_probe_dropped(pod: Manifest, instance: ListedInstance, environment: MachineEnvironment) -> bool:
    """Return whether the pod's startup probe connects to a pod on another instance, and EC2 drops the packets.

    The test pods of `joinery try` have such a probe. In CrossSubnet mode, Calico does not encapsulate packets within a
    subnet, so they carry the pods' addresses. EC2 drops them if either instance has its source/destination check on.
    """
    # The address may be anywhere in a probe, such as inside its command, so search the probes as text.
    probes = [container.get("startupProbe") for container in pod["spec"]["containers"]]
    match = _POD_IP.search(str(probes))
    if match is None:
        return False
    all_pods = environment.cache.items(PODS)
    if not _uses_calico_cross_subnet(all_pods):
        return False

    target_pods = (other for other in all_pods if other.get("status", {}).get("podIP") == match.group())
    host_ips = {target["status"].get("hostIP") for target in target_pods} | {instance.private_ip}
    hosts = [host for host in environment.ec2.listed() if host.alive and host.private_ip in host_ips]
    is_between_instances = len(hosts) > 1
    is_within_one_subnet = len({host.subnet for host in hosts}) == 1
    return is_between_instances and is_within_one_subnet and any(host.source_dest_check for host in hosts)


def _uses_calico_cross_subnet(pods: Iterable[Manifest]) -> bool:
    """Return whether any pod has an environment variable that sets Calico's encapsulation to CrossSubnet."""
    for pod in pods:
        for container in pod["spec"]["containers"]:
            for variable in container.get("env") or ():
                if variable["name"] in _CALICO_ENCAPSULATION_VARIABLES and variable.get("value") == "CrossSubnet":
                    return True
    return False
