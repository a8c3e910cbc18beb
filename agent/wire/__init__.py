"""Converts Kubernetes JSON to model values and back. Only the fields that Joinery uses are decoded."""

from collections.abc import Callable

import msgspec

from agent.model.kubernetes import (
    DaemonSet,
    Namespace,
    Node,
    NodeClaim,
    Pod,
    PodDisruptionBudget,
    PriorityClass,
    VolumeAttachment,
)
from agent.model.volumes import AttachLimits, StorageClass, Volume, VolumeClaim
from agent.wire import nodes_and_other_kinds, storage
from agent.wire.common_fields import WireFault, conditions, quantities, taints, with_condition
from agent.wire.decoder_factory import reader
from agent.wire.nodes_and_other_kinds import claim_manifest
from agent.wire.pods import WirePod, pod_model

__all__ = [
    "WireFault",
    "attach_limits",
    "claim_manifest",
    "conditions",
    "config_map_data",
    "daemonset",
    "namespace",
    "node",
    "node_claim",
    "node_claims",
    "pod",
    "pod_disruption_budget",
    "pods",
    "priority_class",
    "quantities",
    "storage_class",
    "taints",
    "uid",
    "volume",
    "volume_attachment",
    "volume_claim",
    "with_condition",
]

pod: Callable[[bytes | msgspec.Raw], Pod] = reader(WirePod, pod_model)
node: Callable[[bytes | msgspec.Raw], Node] = reader(nodes_and_other_kinds.WireNode, nodes_and_other_kinds.node_model)
node_claim: Callable[[bytes | msgspec.Raw], NodeClaim] = reader(
    nodes_and_other_kinds.WireClaim, nodes_and_other_kinds.claim_model
)
pod_disruption_budget: Callable[[bytes | msgspec.Raw], PodDisruptionBudget] = reader(
    nodes_and_other_kinds.WireBudget, nodes_and_other_kinds.budget_model
)
daemonset: Callable[[bytes | msgspec.Raw], DaemonSet] = reader(
    nodes_and_other_kinds.WireDaemonSet, nodes_and_other_kinds.daemonset_model
)
volume_attachment: Callable[[bytes | msgspec.Raw], VolumeAttachment] = reader(
    nodes_and_other_kinds.WireAttachment, nodes_and_other_kinds.attachment_model
)
namespace: Callable[[bytes | msgspec.Raw], Namespace] = reader(
    nodes_and_other_kinds.WireNamespace, nodes_and_other_kinds.namespace_model
)
priority_class: Callable[[bytes | msgspec.Raw], PriorityClass] = reader(
    nodes_and_other_kinds.WirePriorityClass, nodes_and_other_kinds.priority_class_model
)
volume: Callable[[bytes | msgspec.Raw], Volume] = reader(storage.WireVolume, storage.volume_model)
volume_claim: Callable[[bytes | msgspec.Raw], VolumeClaim] = reader(storage.WireVolumeClaim, storage.volume_claim_model)
storage_class: Callable[[bytes | msgspec.Raw], StorageClass] = reader(
    storage.WireStorageClass, storage.storage_class_model
)
attach_limits: Callable[[bytes | msgspec.Raw], AttachLimits] = reader(storage.WireCsiNode, storage.attach_limits_model)


class _ConfigMap(msgspec.Struct):
    data: dict[str, str] | None = None


class _Identity(msgspec.Struct):
    uid: str = ""


class _Identified(msgspec.Struct):
    metadata: _Identity


class _Items(msgspec.Struct):
    items: tuple[msgspec.Raw, ...] | None = None


_items = msgspec.json.Decoder(_Items)


def pods(page: bytes) -> tuple[Pod, ...]:
    """Decode the pods of a list response. Raises ``WireFault`` if one of them is invalid."""
    return tuple(pod(raw) for raw in _items.decode(page).items or ())


def node_claims(page: bytes) -> tuple[NodeClaim, ...]:
    """Decode the NodeClaims of a list response. Raises ``WireFault`` if one of them is invalid."""
    return tuple(node_claim(raw) for raw in _items.decode(page).items or ())


def config_map_data(raw: bytes) -> dict[str, str]:
    """Return the data of a ConfigMap; empty if it has none."""
    return msgspec.json.decode(raw, type=_ConfigMap).data or {}


def uid(raw: bytes) -> str:
    """Return the UID of any object, or an empty string for a Status, which has none."""
    return msgspec.json.decode(raw, type=_Identified).metadata.uid
