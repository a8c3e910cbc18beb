"""Decodes a NodeClaim's JSON into the model's ``NodeClaim``, and builds the JSON of a new one.

Joinery reads back the NodeClaims that it has created, so the two directions must agree: ``claim_manifest`` writes what
``node_claim_model`` reads. The structs' fields are the JSON keys.
"""

from datetime import datetime

import msgspec

from agent.model import names
from agent.model.actions import NodeClaimDraft
from agent.model.durations import parse_duration_or_none
from agent.model.kubernetes import (
    NodeClaim,
)
from agent.model.names import ClassName, NodeName, PoolName, ProviderId
from agent.model.times import parse_time
from agent.wire.common_fields import (
    OwnerReference,
    Quantities,
    WireCondition,
    WireMeta,
    WireRequirement,
    WireTaint,
    encode_requirements,
    parse_resource_list,
    quantities,
    taints,
)


class _ClassRef(msgspec.Struct, gc=False):
    name: str | None = None


class _Requests(msgspec.Struct, gc=False):
    requests: Quantities | None = None


class _NodeClaimSpec(msgspec.Struct, gc=False, rename="camel"):
    node_class_ref: _ClassRef | None = None
    requirements: tuple[WireRequirement, ...] | None = None
    resources: _Requests | None = None
    taints: tuple[WireTaint, ...] | None = None
    startup_taints: tuple[WireTaint, ...] | None = None
    expire_after: str | None = None
    termination_grace_period: str | None = None


class _NodeClaimStatus(msgspec.Struct, gc=False, rename="camel"):
    provider_id: str | None = msgspec.field(default=None, name="providerID")
    node_name: str | None = None
    image_id: str | None = msgspec.field(default=None, name="imageID")
    capacity: Quantities | None = None
    allocatable: Quantities | None = None
    conditions: tuple[WireCondition, ...] | None = None
    last_pod_event_time: datetime | None = None


class WireNodeClaim(msgspec.Struct, gc=False):
    """A NodeClaim."""

    metadata: WireMeta
    spec: _NodeClaimSpec | None = None
    status: _NodeClaimStatus | None = None


def node_claim_model(wire: WireNodeClaim) -> NodeClaim:
    """Convert a NodeClaim to its model."""
    spec = wire.spec or _NodeClaimSpec()
    status = wire.status or _NodeClaimStatus()
    meta = wire.metadata.model()
    pool = meta.labels.get(names.NODEPOOL)
    owners = wire.metadata.owner_references or ()
    pool_owner = next((owner for owner in owners if owner.kind == "NodePool"), OwnerReference())
    class_name = spec.node_class_ref.name if spec.node_class_ref is not None else None
    return NodeClaim(
        meta=meta,
        node_class=ClassName(class_name or ""),
        requirements=tuple(requirement.model() for requirement in spec.requirements or ()),
        requests=parse_resource_list(spec.resources.requests if spec.resources is not None else None),
        taints=tuple(taint.model() for taint in spec.taints or ()),
        startup_taints=tuple(taint.model() for taint in spec.startup_taints or ()),
        expire_after_seconds=parse_duration_or_none(spec.expire_after),
        termination_grace_seconds=parse_duration_or_none(spec.termination_grace_period),
        provider_id=ProviderId(status.provider_id) if status.provider_id else None,
        node_name=NodeName(status.node_name) if status.node_name else None,
        image_id=status.image_id or None,
        capacity=parse_resource_list(status.capacity),
        allocatable=parse_resource_list(status.allocatable),
        conditions=tuple(condition.model() for condition in status.conditions or ()),
        last_pod_event_at=status.last_pod_event_time,
        pool=PoolName(pool) if pool else None,
        interruption=parse_time(meta.annotations.get(names.INTERRUPTION, "")),
        pool_uid=pool_owner.uid or "",
        blocks_pool_deletion=bool(pool_owner.block_owner_deletion),
    )


def nodepool_owner_reference(name: str, uid: str, *, blocks_deletion: bool) -> dict[str, object]:
    """Return the owner reference from a NodeClaim to its NodePool."""
    version = f"{names.KARPENTER_GROUP}/v1"
    return {"apiVersion": version, "kind": "NodePool", "name": name, "uid": uid, "blockOwnerDeletion": blocks_deletion}


def claim_manifest(draft: NodeClaimDraft) -> dict[str, object]:
    """Return the manifest of a new NodeClaim.

    The NodePool is set as its owner. A finalizer delays its deletion until its instance is terminated.
    A new field of the spec must also be read back, by ``_NodeClaimSpec`` and ``node_claim_model``.
    """
    metadata: dict[str, object] = {
        "name": draft.name,
        "labels": draft.labels | {names.NODEPOOL: draft.pool, names.NODECLASS: draft.node_class},
        "annotations": draft.annotations,
        "finalizers": [names.TERMINATION_FINALIZER],
    }
    if draft.pool_uid:
        metadata["ownerReferences"] = [nodepool_owner_reference(draft.pool, draft.pool_uid, blocks_deletion=True)]
    spec: dict[str, object] = {
        "nodeClassRef": {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": draft.node_class},
        "requirements": encode_requirements(draft.requirements),
        "resources": {"requests": quantities(draft.requests)},
        "expireAfter": "Never" if draft.expire_after_seconds is None else f"{draft.expire_after_seconds}s",
    }
    if draft.taints:
        spec["taints"] = taints(draft.taints)
    if draft.startup_taints:
        spec["startupTaints"] = taints(draft.startup_taints)
    if draft.termination_grace_seconds is not None:
        spec["terminationGracePeriod"] = f"{draft.termination_grace_seconds}s"
    return {"apiVersion": f"{names.KARPENTER_GROUP}/v1", "kind": "NodeClaim", "metadata": metadata, "spec": spec}
