"""Corrects the estimated allocatable resources of instance types, where real nodes have reported less.

The kernel's share of a machine's memory and kubelet's reservations are estimates. If they were too low for a type, a
pod would be promised a node that it does not fit on, and the same node would be launched again and again. So the
smallest amount ever seen replaces the estimate.
"""

from collections.abc import Mapping

import msgspec

from agent.core.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import InstanceType, NodeClass
from agent.model.names import ClassName
from agent.model.resources import Resources


def seen_allocatable(cluster: ClusterState) -> dict[str, Resources]:
    """Return the real allocatable resources of the instance types whose nodes had less than Joinery estimated.

    Each value is the lowest that any node has reported. The keys have the form ``class/hash/type``, so editing a class
    discards its entries.
    """
    current = {_class_key(c) for c in cluster.snapshot.classes}
    seen = {k: v for k, v in cluster.snapshot.memory.seen_allocatable.items() if k.rpartition("/")[0] in current}
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        kind = cluster.kind_of(claim)
        node_class = cluster.node_class.get(claim.node_class)
        if node is None or kind is None or node_class is None or node.allocatable.memory_bytes <= 0:
            continue
        if claim.meta.annotations.get(names.NODECLASS_HASH, node_class.hash) != node_class.hash:
            continue
        key = f"{_class_key(node_class)}/{kind.name}"
        least = _min_resources(node.allocatable, seen.get(key, kind.allocatable))
        if least != _min_resources(kind.allocatable, kind.allocatable):
            seen[key] = least
    return seen


def corrected_types(cluster: ClusterState) -> dict[ClassName, tuple[InstanceType, ...]]:
    """Return the instance types of each class, with allocatable lowered to what their nodes have reported."""
    seen = seen_allocatable(cluster)
    memory = cluster.snapshot.memory.seen_memory_bytes
    types = cluster.snapshot.instance_types
    if not (seen or memory):
        return types
    corrected = dict(types)
    for name in types.keys() & cluster.node_class.keys():
        prefix = _class_key(cluster.node_class[name])
        corrected[name] = tuple(
            _with_seen_overhead(kind, seen.get(f"{prefix}/{kind.name}"), memory, f"{name}/{kind.name}")
            for kind in types[name]
        )
    return corrected


def _class_key(node_class: NodeClass) -> str:
    return f"{node_class.name}/{node_class.hash}"


def _with_seen_overhead(
    kind: InstanceType, least: Resources | None, memory: Mapping[str, int], key: str
) -> InstanceType:
    """Return the instance type with more overhead, so that its allocatable resources do not exceed ``least``.

    ``memory[key]``, if present, is the real memory capacity that an earlier release recorded. Any shortfall there is
    added to the overhead too.
    """
    missing = max(0, kind.capacity.memory_bytes - memory.get(key, kind.capacity.memory_bytes))
    more = Resources(memory_bytes=missing)
    if least is not None:
        here = kind.allocatable
        more = Resources(
            max(0, here.cpu_milli - least.cpu_milli),
            max(missing, here.memory_bytes - least.memory_bytes),
            max(0, here.pods - least.pods),
            max(0, here.ephemeral_storage_bytes - least.ephemeral_storage_bytes),
        )
    return kind if more == Resources() else msgspec.structs.replace(kind, overhead=kind.overhead + more)


def _min_resources(reported: Resources, other: Resources) -> Resources:
    """Return the smaller of the two amounts for CPU, memory, pods and ephemeral storage.

    Other resources are left out. Zero storage in ``reported`` is ignored, because a new node reports its disk late.
    """
    return Resources(
        min(reported.cpu_milli, other.cpu_milli),
        min(reported.memory_bytes, other.memory_bytes),
        min(reported.pods, other.pods),
        min(reported.ephemeral_storage_bytes or other.ephemeral_storage_bytes, other.ephemeral_storage_bytes),
    )
