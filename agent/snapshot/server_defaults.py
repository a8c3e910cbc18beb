"""Fills in what a cluster would add to hand-written objects: namespaces, storage, priorities, status, node names.

A Node and a NodeClaim from files are matched by provider ID, or else by name. Such a match does not prove a machine's
identity, so the daemon never uses it.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from agent import wire
from agent.core.disruption_blockers.pdb_status import with_pdb_status as count
from agent.core.scheduling.pod_classification import group_pods_by_pdb
from agent.core.scheduling.requirements import normalized_labels
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod, PodDisruptionBudget, PriorityClass, Taint
from agent.model.names import NodeName, ProviderId
from agent.model.resources import ZERO
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE
from agent.wire import WireDecodeError

_UNSET: Final = (None, "")
_NOT_READY: Final[dict[str, str]] = {
    "False": "node.kubernetes.io/not-ready",
    "Unknown": "node.kubernetes.io/unreachable",
}
"""The taint's key, by the status of the condition Ready."""

_PRICE_LABELS = (names.INSTANCE_TYPE, names.ZONE, names.CAPACITY_TYPE)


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


def as_pod(raw: bytes | msgspec.Raw) -> Pod:
    """Decode a pod, marking it unschedulable if it has no node and no scheduler has seen it.

    Raises ``WireDecodeError``.
    """
    pod = wire.pod(raw)
    if pod.node_name is not None or pod.unschedulable or not _is_unseen_by_scheduler(raw):
        return pod
    return msgspec.structs.replace(pod, unschedulable=True)


def _is_unseen_by_scheduler(raw: bytes | msgspec.Raw) -> bool:
    """Return whether the pod has neither a PodScheduled condition nor scheduling gates, like most hand-written pods."""
    state = _scheduling_decoder.decode(raw)
    if state.spec is not None and state.spec.scheduling_gates:
        return False
    conditions = (state.status.conditions if state.status is not None else None) or ()
    return all(c.type != "PodScheduled" for c in conditions)


def as_node(raw: bytes | msgspec.Raw) -> Node:
    """Decode a node, adding the not-ready or unreachable taint that a cluster would add. Raises ``WireDecodeError``."""
    node = wire.node(raw)
    # A node without conditions is hand-written, and gets no taint.
    if node.ready == "True" or node.ready_since is None or any(node.has_taint(key) for key in _NOT_READY.values()):
        return node
    taint = Taint(_NOT_READY[node.ready], "NoSchedule")
    return msgspec.structs.replace(node, taints=(*node.taints, taint))


def as_volume_claim(raw: bytes | msgspec.Raw) -> PersistentVolumeClaim:
    """Decode a PersistentVolumeClaim. Raises ``WireDecodeError``.

    A claim that names its volume counts as bound to it, unless its phase is Pending.
    """
    claim = wire.volume_claim(raw)
    return claim if claim.phase == "Pending" else msgspec.structs.replace(claim, is_binding=False)


def bound(
    claims: Iterable[PersistentVolumeClaim], volumes: Iterable[PersistentVolume]
) -> Iterator[PersistentVolumeClaim]:
    """Yield all volume claims, with hand-written ones bound as a cluster would bind them.

    A claim without a phase or volume is bound to the volume whose ``claimRef`` names it, if there is one.
    """
    kept = {v.claim: v.meta.name for v in volumes if v.claim and not v.claim_uid}
    for claim in claims:
        name = "" if claim.phase or claim.volume else kept.get(f"{claim.meta.namespace}/{claim.meta.name}", "")
        yield msgspec.structs.replace(claim, volume=name) if name else claim


def with_priorities(pods: Iterable[Pod], classes: Iterable[PriorityClass]) -> Iterator[Pod]:
    """Yield all pods, with missing priorities filled in.

    A pod gets the value of its PriorityClass, or of the default class if it names none. In a cluster, admission does
    this (kubernetes.io, Pod Priority).
    """
    listed = tuple(classes)
    by_name = {c.meta.name: c.value for c in listed}
    default = max((c.value for c in listed if c.is_default), default=0)
    for pod in pods:
        value = by_name.get(pod.priority_class, 0) if pod.priority_class else default
        yield msgspec.structs.replace(pod, priority=value) if value and not pod.priority else pod


def counted(budgets: Iterable[PodDisruptionBudget], pods: Iterable[Pod]) -> Iterator[PodDisruptionBudget]:
    """Yield all PodDisruptionBudgets. A missing status is computed from the pods, as Kubernetes would compute it."""
    listed = tuple(budgets)
    selected = group_pods_by_pdb((budget for budget in listed if not budget.is_counted), pods)
    return (budget if budget.is_counted else count(budget, selected.get(budget.key, ())) for budget in listed)


def inside_namespace(obj: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the object, with the default namespace filled in if it names none."""
    metadata = obj.get("metadata")
    if not isinstance(metadata, Mapping) or metadata.get("namespace") not in _UNSET:
        return obj
    return {**obj, "metadata": {**metadata, "namespace": DEFAULT_NAMESPACE}}


def ephemeral_volume_claims(obj: Mapping[str, Any]) -> Iterator[PersistentVolumeClaim]:
    """Yield the claims that a cluster would create for a pod's ephemeral volumes. Raises ``WireDecodeError``."""
    metadata, spec = obj.get("metadata"), obj.get("spec")
    volumes = spec.get("volumes") if isinstance(spec, Mapping) else None
    for volume in volumes or ():
        ephemeral = volume.get("ephemeral") if isinstance(volume, Mapping) else None
        if not isinstance(ephemeral, Mapping) or not isinstance(metadata, Mapping):
            continue
        where = {"name": f"{metadata.get('name')}-{volume.get('name')}", "namespace": metadata.get("namespace")}
        template = ephemeral.get("volumeClaimTemplate")
        of = template.get("spec") if isinstance(template, Mapping) else None
        yield wire.volume_claim(encoded({"metadata": where, "spec": of}))


def encoded(obj: Mapping[str, Any]) -> bytes:
    """Encode the object as JSON, as an API server would send it. Raises ``WireDecodeError`` if that is impossible."""
    try:
        return msgspec.json.encode(obj)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise WireDecodeError(f"cannot be said in JSON: {error}") from error


def link_claims(nodes: Iterable[Node], claims: Iterable[NodeClaim]) -> tuple[tuple[Node, ...], tuple[NodeClaim, ...]]:
    """Return all nodes and NodeClaims, with each claim linked to its node where one matches.

    A linked pair shares a provider ID, and the claim has the node's name. The claim also takes missing values from the
    node: capacity, allocatable, and the labels that determine the price.
    """
    by_name = {node.name: node for node in nodes}
    by_provider: dict[ProviderId, NodeName] = {}
    for node in by_name.values():
        if node.provider_id is not None:
            by_provider.setdefault(node.provider_id, node.name)
    known = []
    for claim in claims:
        found = by_provider.get(claim.provider_id) if claim.provider_id is not None else None
        if found is None:
            found = next((NodeName(n) for n in (claim.node_name, claim.name) if n and _is_pool_node(by_name, n)), None)
        if found is None:
            known.append(claim)
            continue
        node = by_name[found]
        provider = claim.provider_id or node.provider_id or ProviderId(f"file:///{node.name}")
        by_name[found] = msgspec.structs.replace(node, provider_id=provider)
        known.append(_link_claim(claim, node, provider))
    return tuple(by_name.values()), tuple(known)


def _is_pool_node(by_name: dict[NodeName, Node], name: str) -> bool:
    """Return whether a node of this name exists, and is not fixed."""
    node = by_name.get(NodeName(name))
    return node is not None and not node.is_fixed


def _link_claim(claim: NodeClaim, node: Node, provider: ProviderId) -> NodeClaim:
    """Return the claim linked to the node, with missing resources and price labels taken from the node."""
    of_node = normalized_labels(node.meta.labels)
    labels = {k: of_node[k] for k in _PRICE_LABELS if k in of_node} | claim.meta.labels
    return msgspec.structs.replace(
        claim,
        meta=msgspec.structs.replace(claim.meta, labels=labels),
        provider_id=provider,
        node_name=node.name,
        capacity=node.capacity if claim.capacity == ZERO else claim.capacity,
        allocatable=node.allocatable if claim.allocatable == ZERO else claim.allocatable,
    )
