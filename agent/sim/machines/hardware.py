"""Builds the Node object that a simulated kubelet registers for its EC2 instance.

The instances of the sandbox, Joinery's simulated AWS and cluster, have no hardware to measure. So a node's capacity is
derived from the catalog of instance types that is bundled with Joinery. As on a real instance, it has somewhat less
memory than the type advertises.
"""

import functools
from datetime import datetime
from typing import Final

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.model import names
from agent.model.ec2 import InstanceTypeFacts
from agent.model.resources import Resources
from agent.model.times import rfc3339
from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.machines.userdata_reader import BootScript
from agent.wire import quantities, taints

_KERNEL_MEMORY_DIVISOR: Final = 25
"""The kernel keeps 1/25 (4%) of the advertised memory, which is therefore missing from the node's capacity."""
_EVICTION_THRESHOLD_BYTES: Final = 100 * 2**20
"""The kubelet's default hard eviction threshold for memory, which is subtracted from the allocatable memory."""
_ROOT_VOLUME_BYTES: Final = 40 * 2**30
"""The ephemeral storage of every node, whatever volumes its instance was launched with."""
_MAX_PODS: Final = 110
"""The kubelet's default. A maxPods setting in the userData is ignored."""


@functools.cache
def _instance_types_by_name() -> dict[str, InstanceTypeFacts]:
    return {str(facts.name): facts for facts in load_bundled_catalog().types}


def vcpus_and_memory(instance_type: str) -> tuple[int, int]:
    """Return the instance type's advertised vCPUs, and its memory in MiB."""
    facts = _instance_types_by_name()[instance_type]
    return facts.vcpus, facts.memory_mib


def capacity_of(instance_type: str, adapters: int = 0) -> Resources:
    """Return the ``status.capacity`` of a node of this instance type, with this many EFA adapters."""
    facts = _instance_types_by_name()[instance_type]
    advertised_bytes = facts.memory_mib * 2**20
    usable_bytes = advertised_bytes - advertised_bytes // _KERNEL_MEMORY_DIVISOR

    extended_resources = list(facts.extended)  # pairs of name and amount, such as ("nvidia.com/gpu", 1)
    if adapters:
        extended_resources.append((names.EFA_RESOURCE, adapters))
    return Resources(
        cpu_milli=facts.vcpus * 1000,
        memory_bytes=usable_bytes // 1024 * 1024,  # the kubelet reports whole KiB
        pods=_MAX_PODS,
        ephemeral_storage_bytes=_ROOT_VOLUME_BYTES,
        extended=tuple(sorted(extended_resources)),
    )


def node_manifest(instance: ListedInstance, script: BootScript) -> dict[str, object]:
    """Return the Node that the kubelet creates. Its status is written separately, from ``node_status``."""
    default_labels = {names.ARCH: _architecture(instance), names.OS: "linux", names.HOSTNAME: script.node_name}
    spec: dict[str, object] = {"taints": taints(script.taints)}
    if script.provider_id:
        spec["providerID"] = script.provider_id
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": script.node_name, "labels": default_labels | script.labels},
        "spec": spec,
    }


def node_status(
    instance: ListedInstance, script: BootScript, now: datetime, *, ready: bool = True
) -> dict[str, object]:
    """Return the status of the instance's Node. Pass ``ready=False`` while its pod network has not started."""
    capacity = capacity_of(instance.type, instance.adapters)
    allocatable = capacity - script.reserved - Resources(memory_bytes=_EVICTION_THRESHOLD_BYTES)
    return {
        "capacity": quantities(capacity),
        "allocatable": quantities(allocatable),
        "conditions": _node_conditions(now, ready=ready),
        "addresses": [
            {"type": "InternalIP", "address": instance.private_ip},
            {"type": "Hostname", "address": script.node_name},
        ],
        "nodeInfo": _node_info(instance, script),
    }


def _node_conditions(now: datetime, *, ready: bool) -> list[dict[str, str]]:
    """Return the conditions that a kubelet reports. A simulated node is never under pressure."""
    timestamp = rfc3339(now)

    def condition(condition_type: str, status: str, reason: str, message: str) -> dict[str, str]:
        return {
            "type": condition_type,
            "status": status,
            "reason": reason,
            "message": message,
            "lastHeartbeatTime": timestamp,
            "lastTransitionTime": timestamp,
        }

    if ready:
        ready_condition = condition("Ready", "True", "KubeletReady", "kubelet is posting ready status")
    else:
        message = "container runtime network not ready: cni plugin not initialized"
        ready_condition = condition("Ready", "False", "KubeletNotReady", message)
    return [
        ready_condition,
        condition("MemoryPressure", "False", "KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        condition("DiskPressure", "False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        condition("PIDPressure", "False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
    ]


def _node_info(instance: ListedInstance, script: BootScript) -> dict[str, str]:
    """Return the Node's ``status.nodeInfo``."""
    return {
        "architecture": _architecture(instance),
        "bootID": instance.id,
        "containerRuntimeVersion": "containerd://sandbox",
        "kernelVersion": "6.14.0-sandbox",
        "kubeProxyVersion": script.facts.kubernetes_version,
        "kubeletVersion": script.facts.kubernetes_version,
        "machineID": instance.id,
        "operatingSystem": "linux",
        "osImage": "Joinery sandbox",
        "systemUUID": instance.id,
    }


def _architecture(instance: ListedInstance) -> str:
    return _instance_types_by_name()[instance.type].architectures[0]
