"""The reader for each kind of object that a plan uses."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from agent import wire
from agent.manifests import (
    Document,
    ParsedNodeClass,
    node_class,
    parse_node_class,
    parse_node_overlay,
    parse_node_pool,
)
from agent.manifests.cluster.devices import OLD_API, ComputeDomain, as_v1, compute_domain
from agent.manifests.cluster.filled import as_node, as_pod, as_volume_claim, encoded, inside_namespace
from agent.model.devices import DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice
from agent.model.ec2 import KubeletSettings, NodeClass, PlacementGroup, Subnet
from agent.model.kubernetes import (
    Condition,
    DaemonSet,
    GangSpec,
    Namespace,
    Node,
    NodeClaim,
    NodePool,
    Pod,
    PodDisruptionBudget,
    PriorityClass,
    VolumeAttachment,
)
from agent.model.names import Zone
from agent.model.overlays import NodeOverlay
from agent.model.volumes import AttachLimits, StorageClass, Volume, VolumeClaim
from agent.wire import devices, pod_groups


def assumed_class(obj: Mapping[str, Any]) -> NodeClass:
    """Parse an EC2NodeClass without asking AWS, taking its subnets and placement group from its status.

    A class that has no conditions is assumed to be ready.
    """
    manifest = parse_node_class(obj, given_hash=True)
    found = node_class(manifest, KubeletSettings())
    conditions = found.conditions or (Condition("Ready", "True", "Assumed"),)
    resolved = {"subnets": _subnets(manifest), "placement_group": _placement_group(manifest)}
    return msgspec.structs.replace(found, conditions=conditions, **resolved)


class _WireSubnet(msgspec.Struct):
    id: str = ""
    zone: str = ""
    zone_id: str | None = msgspec.field(default=None, name="zoneID")


def _subnets(manifest: ParsedNodeClass) -> tuple[Subnet, ...]:
    """Return the subnets in the class's status. Unreadable ones give an empty result, not a fault for the user."""
    try:
        written = msgspec.convert(manifest.status.get("subnets") or (), tuple[_WireSubnet, ...])
    except msgspec.ValidationError:
        return ()
    return tuple(Subnet(s.id, Zone(s.zone), s.zone_id or "") for s in written if s.zone)


class _WirePlacementGroup(msgspec.Struct, rename="camel"):
    id: str
    name: str = ""
    strategy: str = "cluster"
    partition_count: int = 0


def _placement_group(manifest: ParsedNodeClass) -> PlacementGroup | None:
    """Return the placement group in the class's status; None if it is missing or unreadable."""
    try:
        written = msgspec.convert(manifest.status.get("placementGroup"), _WirePlacementGroup | None)
    except msgspec.ValidationError:
        return None
    return PlacementGroup(*msgspec.structs.astuple(written)) if written is not None else None


Value = (
    Pod
    | Node
    | NodeClaim
    | NodePool
    | NodeClass
    | NodeOverlay
    | PodDisruptionBudget
    | DaemonSet
    | VolumeAttachment
    | Volume
    | VolumeClaim
    | StorageClass
    | AttachLimits
    | Namespace
    | PriorityClass
    | GangSpec
    | DeviceClass
    | ResourceSlice
    | ResourceClaim
    | ResourceClaimTemplate
    | DeviceTaintRule
    | ComputeDomain
)

_POD_GROUPS: Final = tuple((versions[0].partition("/")[0], "PodGroup") for versions in pod_groups.APIS)
READERS: Final[Mapping[tuple[str, str], Callable[[Document, bytes | msgspec.Raw], Value]]] = {
    **dict.fromkeys(_POD_GROUPS, lambda _, raw: pod_groups.gang_spec(raw)),
    ("", "Pod"): lambda _, raw: as_pod(raw),
    ("", "Node"): lambda _, raw: as_node(raw),
    ("karpenter.sh", "NodeClaim"): lambda _, raw: wire.node_claim(raw),
    ("karpenter.sh", "NodePool"): lambda document, _: parse_node_pool(document.obj, given_hash=True),
    ("karpenter.k8s.aws", "EC2NodeClass"): lambda document, _: assumed_class(document.obj),
    ("karpenter.sh", "NodeOverlay"): lambda document, _: parse_node_overlay(document.obj),
    ("policy", "PodDisruptionBudget"): lambda _, raw: wire.pod_disruption_budget(raw),
    ("apps", "DaemonSet"): lambda _, raw: wire.daemonset(raw),
    ("storage.k8s.io", "VolumeAttachment"): lambda _, raw: wire.volume_attachment(raw),
    ("", "PersistentVolume"): lambda _, raw: wire.volume(raw),
    ("", "PersistentVolumeClaim"): lambda _, raw: as_volume_claim(raw),
    ("storage.k8s.io", "StorageClass"): lambda _, raw: wire.storage_class(raw),
    ("storage.k8s.io", "CSINode"): lambda _, raw: wire.attach_limits(raw),
    ("", "Namespace"): lambda _, raw: wire.namespace(raw),
    ("scheduling.k8s.io", "PriorityClass"): lambda _, raw: wire.priority_class(raw),
    ("resource.k8s.io", "DeviceClass"): lambda _, raw: devices.device_class(raw),
    ("resource.k8s.io", "ResourceSlice"): lambda _, raw: devices.resource_slice(raw),
    ("resource.k8s.io", "ResourceClaim"): lambda _, raw: devices.resource_claim(raw),
    ("resource.k8s.io", "ResourceClaimTemplate"): lambda _, raw: devices.resource_claim_template(raw),
    ("resource.k8s.io", "DeviceTaintRule"): lambda _, raw: devices.device_taint_rule(raw),
    ("resource.nvidia.com", "ComputeDomain"): lambda _, raw: compute_domain(raw),
}
"""The reader function for each API group and kind. Each may raise ``WireFault``."""
_NAMESPACED: Final = frozenset(
    {
        *_POD_GROUPS,
        ("", "Pod"),
        ("", "PersistentVolumeClaim"),
        ("policy", "PodDisruptionBudget"),
        ("apps", "DaemonSet"),
        ("resource.k8s.io", "ResourceClaim"),
        ("resource.k8s.io", "ResourceClaimTemplate"),
        ("resource.nvidia.com", "ComputeDomain"),
    }
)


def value_of(document: Document) -> Value:
    """Return a document's model object, with a missing namespace filled in. Raises ``WireFault`` or ``TextError``."""
    kind = (document.group, document.kind)
    if document.api_version == OLD_API:
        document = msgspec.structs.replace(document, content=dict(as_v1(document.obj)))
    read, content = READERS[kind], document.content
    if isinstance(content, msgspec.Raw):
        value = read(document, content)
        if value.meta.namespace or kind not in _NAMESPACED:
            return value
    return read(document, encoded(inside_namespace(document.obj) if kind in _NAMESPACED else document.obj))
