"""Describes requests, label requirements and instance types, for messages on why no instance type fits."""

from enum import Enum, auto
from typing import Final

import msgspec

from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.requirements import Requirements, ValueSet
from agent.core.scheduling.selectors import format_requirement
from agent.model.devices import DEVICE_CLASS_RESOURCE_PREFIX
from agent.model.ec2 import InstanceType
from agent.model.quantity import format_amount, format_rounded
from agent.model.reasons import pluralize
from agent.model.resources import (
    ALLOCATION_RESOURCE_PREFIX,
    CPU,
    DEVICE_RESOURCE_PREFIX,
    MEMORY,
    PODS,
    TOO_MANY_DEVICES_PREFIX,
)

_MAX_LISTED_VALUES: Final = 6
"""A label's values are listed in a message only if there are at most this many."""


class DeviceResource(Enum):
    """The kinds of resource that stand for DRA devices. A pod's ResourceClaims are planned as requests for these."""

    TOO_MANY = auto()
    """An allocation with more devices than a ResourceClaim may have."""
    ALLOCATION = auto()
    """Devices that meet the selectors and constraints of a ResourceClaim."""
    DEVICE = auto()
    """Any devices of one driver."""
    DEVICE_CLASS = auto()
    """The extended resource by which a pod asks for the devices of a DeviceClass."""


def classify_device_resource(resource: str) -> DeviceResource | None:
    if resource.startswith(ALLOCATION_RESOURCE_PREFIX):  # ``TOO_MANY_DEVICES_PREFIX`` starts with it too
        return DeviceResource.TOO_MANY if resource.startswith(TOO_MANY_DEVICES_PREFIX) else DeviceResource.ALLOCATION
    if resource.startswith(DEVICE_RESOURCE_PREFIX):
        return DeviceResource.DEVICE
    return DeviceResource.DEVICE_CLASS if resource.startswith(DEVICE_CLASS_RESOURCE_PREFIX) else None


def describe_volume(group: PodGroup, key: str) -> str:
    """Return the words "its volume ..." if the pod needs the label ``key`` only for its volume, or else ""."""
    pod = group.example
    is_needed_by_volume = any(key in Requirements.of(term).by_key for term in pod.extra_node_terms)
    if not is_needed_by_volume or any(key in term.by_key for term in node_affinity(pod)):
        return ""
    return f"its volume (PersistentVolumeClaim {' or '.join(pod.claims)})" if pod.claims else "its volume"


def describe_request(resource: str, amount: int) -> str:
    kind = classify_device_resource(resource)
    if kind in {DeviceResource.ALLOCATION, DeviceResource.TOO_MANY}:
        return "the devices in its ResourceClaim"
    if kind is DeviceResource.DEVICE:
        return f"{pluralize(amount, 'device')} of {resource.removeprefix(DEVICE_RESOURCE_PREFIX)}"
    if resource == PODS:
        return "a pod slot (maxPods)"
    amount_text = format_amount(resource, amount)
    if resource == CPU:
        return f"{amount_text} {'CPU' if amount_text == '1' else 'CPUs'}"
    return f"{amount_text} of {resource}"


def describe_requirement(key: str, values: ValueSet) -> str:
    """Return the label requirement as a user would write it, without the prefix ``karpenter.k8s.aws/``."""
    short_key = key.removeprefix("karpenter.k8s.aws/")
    parts = [format_requirement(msgspec.structs.replace(part, key=short_key)) for part in values.to_entries(key)]
    return " and ".join(parts) or f"without {short_key}"


def describe_reserved_memory(instance_type: InstanceType) -> str:
    reserved = format_rounded(MEMORY, instance_type.overhead.memory_bytes)
    return f"a node reserves {reserved} for system processes (see kubelet.systemReserved of the EC2NodeClass)"


def list_if_few(values: frozenset[str]) -> str | None:
    """Return a label's values as a sorted list for a message, or None if there are none or too many."""
    return ", ".join(sorted(values)) if 0 < len(values) <= _MAX_LISTED_VALUES else None
