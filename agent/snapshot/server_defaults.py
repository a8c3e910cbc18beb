"""Fills in what a cluster would add to objects that are read from a user's files.

Joinery's decision expects objects as the API server, the scheduler and the controllers leave them. A hand-written pod,
for example, has no namespace, no priority, and no condition which says that it is unschedulable. Each function here
imitates one such step of Kubernetes. ``from_files.conversion`` combines them.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent import wire
from agent.core.disruption_blockers.pdb_status import with_pdb_status
from agent.core.scheduling.eviction_rules import group_pods_by_pdb
from agent.core.scheduling.requirements import normalized_labels
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod, PodDisruptionBudget, PriorityClass, Taint
from agent.model.names import NodeName, ProviderId
from agent.model.resources import ZERO
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE, mapping_field
from agent.wire import WireDecodeError

_TAINT_BY_READY_STATUS: Final[dict[str, str]] = {
    "False": "node.kubernetes.io/not-ready",
    "Unknown": "node.kubernetes.io/unreachable",
}
"""The key of the taint that Kubernetes gives a node, by the status of its condition Ready."""
_PRICE_LABELS: Final = (names.INSTANCE_TYPE, names.ZONE, names.CAPACITY_TYPE)
"""The labels that determine a node's price."""


class _Condition(msgspec.Struct, gc=False):
    type: str | None = None


class _Spec(msgspec.Struct, gc=False, rename="camel"):
    scheduling_gates: tuple[msgspec.Raw, ...] | None = None


class _Status(msgspec.Struct, gc=False):
    conditions: tuple[_Condition, ...] | None = None


class _SchedulingState(msgspec.Struct, gc=False):
    """The parts of a pod that show whether the scheduler has handled it."""

    spec: _Spec | None = None
    status: _Status | None = None


_scheduling_decoder: Final = msgspec.json.Decoder(_SchedulingState)


def decode_pod(raw: bytes | msgspec.Raw) -> Pod:
    """Decode a pod, and mark it as unschedulable if it has no node and no scheduler has seen it.

    Without that, a plan would wait for kube-scheduler to try the pod first. Raises ``WireDecodeError``.
    """
    pod = wire.pod(raw)
    if pod.node_name is None and not pod.unschedulable and _is_unseen_by_scheduler(raw):
        return replace(pod, unschedulable=True)
    return pod


def _is_unseen_by_scheduler(raw: bytes | msgspec.Raw) -> bool:
    """Return whether the pod has neither a PodScheduled condition nor scheduling gates, like most hand-written pods."""
    state = _scheduling_decoder.decode(raw)
    if state.spec is not None and state.spec.scheduling_gates:
        return False
    if state.status is None:
        return True
    return all(condition.type != "PodScheduled" for condition in state.status.conditions or ())


def decode_node_with_taints(raw: bytes | msgspec.Raw) -> Node:
    """Decode a node, adding the not-ready or unreachable taint that a cluster would add. Raises ``WireDecodeError``."""
    node = wire.node(raw)
    is_hand_written = node.ready_since is None  # it has no conditions
    if node.ready == "True" or is_hand_written:
        return node
    if any(node.has_taint(key) for key in _TAINT_BY_READY_STATUS.values()):
        return node
    taint = Taint(_TAINT_BY_READY_STATUS[node.ready], "NoSchedule")
    return replace(node, taints=(*node.taints, taint))


def decode_volume_claim(raw: bytes | msgspec.Raw) -> PersistentVolumeClaim:
    """Decode a PersistentVolumeClaim. Raises ``WireDecodeError``.

    A PVC that names its volume counts as bound to it, unless a cluster has set its phase to Pending.
    """
    claim = wire.volume_claim(raw)
    if claim.phase == "Pending":
        return claim
    return replace(claim, is_binding=False)


def bind_volume_claims(
    claims: Iterable[PersistentVolumeClaim], volumes: Iterable[PersistentVolume]
) -> Iterator[PersistentVolumeClaim]:
    """Yield all PVCs. One without a phase or a volume is bound to the volume whose ``claimRef`` names it, if any."""
    # A claimRef with a UID belongs to one particular PVC of a cluster, and not to a new one of the same name.
    reserved_volumes = {volume.claim: volume.meta.name for volume in volumes if volume.claim and not volume.claim_uid}
    for claim in claims:
        if claim.phase or claim.volume:  # only a PVC from a cluster has a phase
            yield claim
        elif volume_name := reserved_volumes.get(f"{claim.meta.namespace}/{claim.meta.name}"):
            yield replace(claim, volume=volume_name)
        else:
            yield claim


def with_priorities(pods: Iterable[Pod], priority_classes: Iterable[PriorityClass]) -> Iterator[Pod]:
    """Yield all pods, with missing priorities filled in.

    A pod gets the value of its PriorityClass, or of the default class if it names none. In a cluster, admission does
    this (kubernetes.io, Pod Priority).
    """
    classes = tuple(priority_classes)
    priority_by_class = {priority_class.meta.name: priority_class.value for priority_class in classes}
    # Of several default classes, admission takes the lowest (getDefaultPriorityClass in kube-apiserver).
    default_priority = min((priority_class.value for priority_class in classes if priority_class.is_default), default=0)
    for pod in pods:
        priority = priority_by_class.get(pod.priority_class, 0) if pod.priority_class else default_priority
        if priority and not pod.priority:  # a missing priority is decoded as 0
            yield replace(pod, priority=priority)
        else:
            yield pod


def with_pdb_statuses(pdbs: Iterable[PodDisruptionBudget], pods: Iterable[Pod]) -> Iterator[PodDisruptionBudget]:
    """Yield all PodDisruptionBudgets. A missing status is computed from the pods, as Kubernetes would compute it."""
    all_pdbs = tuple(pdbs)
    pdbs_without_status = (pdb for pdb in all_pdbs if not pdb.is_counted)
    pods_by_pdb = group_pods_by_pdb(pdbs_without_status, pods)
    return (pdb if pdb.is_counted else with_pdb_status(pdb, pods_by_pdb.get(pdb.key, ())) for pdb in all_pdbs)


def with_default_namespace(obj: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the object, with the default namespace filled in if it names none."""
    metadata = obj.get("metadata")
    if isinstance(metadata, Mapping) and metadata.get("namespace") in (None, ""):
        return {**obj, "metadata": {**metadata, "namespace": DEFAULT_NAMESPACE}}
    return obj


def ephemeral_volume_claims(pod: Mapping[str, Any]) -> Iterator[PersistentVolumeClaim]:
    """Yield the PVCs that a cluster would create for a pod's ephemeral volumes. Raises ``WireDecodeError``."""
    metadata = pod.get("metadata")
    spec = pod.get("spec")
    if not isinstance(metadata, Mapping) or not isinstance(spec, Mapping):
        return
    for volume in spec.get("volumes") or ():
        ephemeral = volume.get("ephemeral") if isinstance(volume, Mapping) else None
        if not isinstance(ephemeral, Mapping):
            continue
        claim_name = f"{metadata.get('name')}-{volume.get('name')}"
        owner = {"kind": "Pod", "controller": True}
        claim_metadata = {"name": claim_name, "namespace": metadata.get("namespace"), "ownerReferences": [owner]}
        claim_spec = mapping_field(ephemeral, "volumeClaimTemplate").get("spec")
        yield wire.volume_claim(encode_json({"metadata": claim_metadata, "spec": claim_spec}))


def encode_json(obj: Mapping[str, Any]) -> bytes:
    """Encode the object as JSON, as an API server would send it. Raises ``WireDecodeError`` if that is impossible."""
    try:
        return msgspec.json.encode(obj)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise WireDecodeError(f"cannot be represented in JSON: {error}") from error


def link_node_claims(
    nodes: Iterable[Node], claims: Iterable[NodeClaim]
) -> tuple[tuple[Node, ...], tuple[NodeClaim, ...]]:
    """Return all nodes and NodeClaims, with each NodeClaim linked to its node where one matches.

    They are matched by provider ID, or else by name. A name does not prove which instance a node is, so this is only
    for files, and the daemon must never use it.

    A linked pair shares a provider ID, and the NodeClaim has the node's name.
    """
    nodes_by_name = {node.name: node for node in nodes}
    name_by_provider_id: dict[ProviderId, NodeName] = {}
    for node in nodes_by_name.values():
        if node.provider_id is not None:
            name_by_provider_id.setdefault(node.provider_id, node.name)

    all_claims = []
    for claim in claims:
        node_name = _find_node_name(claim, nodes_by_name, name_by_provider_id)
        if node_name is None:
            all_claims.append(claim)
            continue
        node = nodes_by_name[node_name]
        # Hand-written objects may have no provider ID at all, so one is made up for them.
        provider_id = claim.provider_id or node.provider_id or ProviderId(f"file:///{node.name}")
        nodes_by_name[node_name] = replace(node, provider_id=provider_id)
        all_claims.append(_linked_to_node(claim, node, provider_id))
    return tuple(nodes_by_name.values()), tuple(all_claims)


def _find_node_name(
    claim: NodeClaim, nodes_by_name: Mapping[NodeName, Node], name_by_provider_id: Mapping[ProviderId, NodeName]
) -> NodeName | None:
    """Return the name of the NodeClaim's node, or None if no node matches."""
    if claim.provider_id is not None and claim.provider_id in name_by_provider_id:
        return name_by_provider_id[claim.provider_id]
    for name in (claim.node_name, claim.name):
        node = nodes_by_name.get(NodeName(name)) if name else None
        # A fixed node is one that no NodePool launched, so it cannot have a NodeClaim.
        if node is not None and not node.is_fixed:
            return node.name
    return None


def _linked_to_node(claim: NodeClaim, node: Node, provider_id: ProviderId) -> NodeClaim:
    """Return the NodeClaim linked to the node, with missing resources and price labels taken from the node."""
    node_labels = normalized_labels(node.meta.labels)
    price_labels = {key: node_labels[key] for key in _PRICE_LABELS if key in node_labels}
    return replace(
        claim,
        meta=replace(claim.meta, labels=price_labels | claim.meta.labels),
        provider_id=provider_id,
        node_name=node.name,
        capacity=node.capacity if claim.capacity == ZERO else claim.capacity,
        allocatable=node.allocatable if claim.allocatable == ZERO else claim.allocatable,
    )
