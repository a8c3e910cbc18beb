"""The capacity of an instance type, and the Node that kubelet registers for a machine of that type."""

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

KERNEL_SHARE: Final = 25
"""The divisor for the part of a machine's memory that is not available to the operating system."""
EVICTION_BYTES: Final = 100 * 2**20
"""kubelet's default hard eviction threshold for memory, which is subtracted from the allocatable memory."""
ROOT_BYTES: Final = 40 * 2**30
MAX_PODS: Final = 110


@functools.cache
def _types_by_name() -> dict[str, InstanceTypeFacts]:
    return {str(t.name): t for t in load_bundled_catalog().types}


def capacity_of(instance_type: str, adapters: int = 0) -> Resources:
    """Return the capacity that kubelet reports for an instance of this type with this many EFA adapters."""
    kind = _types_by_name()[instance_type]
    memory = kind.memory_mib * 2**20
    return Resources(
        cpu_milli=kind.vcpus * 1000,
        memory_bytes=(memory - memory // KERNEL_SHARE) // 1024 * 1024,
        pods=MAX_PODS,
        ephemeral_storage_bytes=ROOT_BYTES,
        extended=tuple(sorted((*kind.extended, *([(names.EFA_RESOURCE, adapters)] if adapters else [])))),
    )


def node_manifest(machine: ListedInstance, script: BootScript) -> dict[str, object]:
    """Return the Node that kubelet creates, without its status, which is written separately."""
    kind = _types_by_name()[machine.type]
    labels = {names.ARCH: kind.architectures[0], names.OS: "linux", names.HOSTNAME: script.node_name}
    spec: dict[str, object] = {"taints": taints(script.taints)}
    if script.provider_id:
        spec["providerID"] = script.provider_id
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": script.node_name, "labels": labels | script.labels},
        "spec": spec,
    }


def node_status(machine: ListedInstance, script: BootScript, now: datetime, *, ready: bool = True) -> dict[str, object]:
    """Return the status of the machine's healthy Node. It is not ``ready`` until its pod network has started."""
    capacity = capacity_of(machine.type, machine.adapters)
    allocatable = capacity - script.reserved - Resources(memory_bytes=EVICTION_BYTES)
    healthy = {
        "Ready": ("True", "KubeletReady", "kubelet is posting ready status")
        if ready
        else ("False", "KubeletNotReady", "container runtime network not ready: cni plugin not initialized"),
        "MemoryPressure": ("False", "KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        "DiskPressure": ("False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        "PIDPressure": ("False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
    }
    stamp = rfc3339(now)
    return {
        "capacity": quantities(capacity),
        "allocatable": quantities(allocatable),
        "conditions": [
            {
                "type": kind,
                "status": status,
                "reason": reason,
                "message": message,
                "lastHeartbeatTime": stamp,
                "lastTransitionTime": stamp,
            }
            for kind, (status, reason, message) in healthy.items()
        ],
        "addresses": [
            {"type": "InternalIP", "address": machine.private_ip},
            {"type": "Hostname", "address": script.node_name},
        ],
        "nodeInfo": _node_info(machine, script),
    }


def _node_info(machine: ListedInstance, script: BootScript) -> dict[str, str]:
    """Return the Node's ``status.nodeInfo``."""
    return {
        "architecture": _types_by_name()[machine.type].architectures[0],
        "bootID": machine.id,
        "containerRuntimeVersion": "containerd://sandbox",
        "kernelVersion": "6.14.0-sandbox",
        "kubeProxyVersion": script.facts.kubernetes_version,
        "kubeletVersion": script.facts.kubernetes_version,
        "machineID": machine.id,
        "operatingSystem": "linux",
        "osImage": "Joinery sandbox",
        "systemUUID": machine.id,
    }


def vcpus_and_memory(instance_type: str) -> tuple[int, int]:
    """Return the instance type's advertised vCPUs and memory in MiB."""
    kind = _types_by_name()[instance_type]
    return kind.vcpus, kind.memory_mib
