"""Converts the API server's JSON to the frozen values of ``agent.model``, and a few of those values back to JSON.

Most callers need only the functions here: ``wire.pod(raw)`` returns a ``Pod``, or raises ``WireDecodeError``.

Decoding has two steps, which ``decoder_factory`` combines. First msgspec decodes the JSON into *wire structs*, which
mirror Kubernetes' schema but declare only the fields that Joinery uses. Their field names are Kubernetes' JSON keys,
so they cannot be renamed. Then a ``*_model`` function or ``model`` method converts a struct to its model value.

* Start with ``common_fields``: metadata, conditions, taints, quantities and selectors.
* ``pods`` decodes pods, with the help of ``pod_spec``, ``containers``, ``affinity``, ``pod_resource_requests`` and
  ``termination_message_filter``.
* ``database_detection``, ``host_path_data`` and ``empty_dir_data`` guess whether a pod has data. The last two share
  ``data_and_scratch_words``.
* ``nodes``, ``nodeclaims``, ``pod_disruption_budgets``, ``storage``, ``devices``, ``jobs``, ``pod_groups``,
  ``longhorn`` and ``small_kinds`` decode the other kinds.

Every update of every pod and node passes through this package, so its speed matters.
"""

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
from agent.model.volumes import AttachLimits, PersistentVolume, PersistentVolumeClaim, StorageClass
from agent.wire import nodeclaims, nodes, pod_disruption_budgets, small_kinds, storage
from agent.wire.common_fields import WireDecodeError, conditions, quantities, taints, with_condition
from agent.wire.decoder_factory import make_decoder
from agent.wire.nodeclaims import claim_manifest
from agent.wire.pods import WirePod, pod_model

__all__ = [
    "WireDecodeError",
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

# Each of these functions decodes one object's JSON, and raises ``WireDecodeError`` if it is invalid.
pod: Callable[[bytes | msgspec.Raw], Pod] = make_decoder(WirePod, pod_model)
node: Callable[[bytes | msgspec.Raw], Node] = make_decoder(nodes.WireNode, nodes.node_model)
node_claim: Callable[[bytes | msgspec.Raw], NodeClaim] = make_decoder(
    nodeclaims.WireNodeClaim, nodeclaims.node_claim_model
)
pod_disruption_budget: Callable[[bytes | msgspec.Raw], PodDisruptionBudget] = make_decoder(
    pod_disruption_budgets.WirePdb, pod_disruption_budgets.pdb_model
)
daemonset: Callable[[bytes | msgspec.Raw], DaemonSet] = make_decoder(
    small_kinds.WireDaemonSet, small_kinds.daemonset_model
)
volume_attachment: Callable[[bytes | msgspec.Raw], VolumeAttachment] = make_decoder(
    small_kinds.WireAttachment, small_kinds.attachment_model
)
namespace: Callable[[bytes | msgspec.Raw], Namespace] = make_decoder(
    small_kinds.WireNamespace, small_kinds.namespace_model
)
priority_class: Callable[[bytes | msgspec.Raw], PriorityClass] = make_decoder(
    small_kinds.WirePriorityClass, small_kinds.priority_class_model
)
volume: Callable[[bytes | msgspec.Raw], PersistentVolume] = make_decoder(storage.WireVolume, storage.volume_model)
volume_claim: Callable[[bytes | msgspec.Raw], PersistentVolumeClaim] = make_decoder(
    storage.WireVolumeClaim, storage.volume_claim_model
)
storage_class: Callable[[bytes | msgspec.Raw], StorageClass] = make_decoder(
    storage.WireStorageClass, storage.storage_class_model
)
attach_limits: Callable[[bytes | msgspec.Raw], AttachLimits] = make_decoder(
    storage.WireCsiNode, storage.attach_limits_model
)


class _ConfigMap(msgspec.Struct):
    data: dict[str, str] | None = None


class _MetadataWithUid(msgspec.Struct):
    uid: str = ""


class _ObjectWithUid(msgspec.Struct):
    metadata: _MetadataWithUid


class _ListResponse(msgspec.Struct):
    items: tuple[msgspec.Raw, ...] | None = None


_LIST_DECODER = msgspec.json.Decoder(_ListResponse)


# As ``wire.pods``, this function hides the module of the same name. Use ``from agent.wire.pods import`` for that.
def pods(page: bytes) -> tuple[Pod, ...]:
    """Decode the pods of a list response. Raises ``WireDecodeError`` if one of them is invalid."""
    return tuple(pod(raw) for raw in _LIST_DECODER.decode(page).items or ())


def node_claims(page: bytes) -> tuple[NodeClaim, ...]:
    """Decode the NodeClaims of a list response. Raises ``WireDecodeError`` if one of them is invalid."""
    return tuple(node_claim(raw) for raw in _LIST_DECODER.decode(page).items or ())


def config_map_data(raw: bytes) -> dict[str, str]:
    """Return the data of a ConfigMap; empty if it has none."""
    return msgspec.json.decode(raw, type=_ConfigMap).data or {}


def uid(raw: bytes) -> str:
    """Return the UID of any object, or "" for a Status response, which has none."""
    return msgspec.json.decode(raw, type=_ObjectWithUid).metadata.uid
