"""Decodes Nodes, NodeClaims, DaemonSets, VolumeAttachments, Namespaces and PriorityClasses.

Each kind has a ``Wire*`` struct, whose fields are the Kubernetes JSON keys that Joinery uses, and a ``*_model``
function, which converts that struct to a value of ``agent.model``. ``agent.wire`` pairs them into decoders such as
``wire.node``. ``claim_manifest`` goes the other way, and builds the JSON of a new NodeClaim.

``metadata.model(keep=...)`` drops all annotations but those in ``keep``, because they can be large. Without ``keep``,
as for a NodeClaim, it drops none.
"""

from datetime import datetime

import msgspec

from agent.model import names
from agent.model.actions import NodeClaimDraft
from agent.model.durations import parse_duration_or_none
from agent.model.kubernetes import (
    Condition,
    DaemonSet,
    Meta,
    Namespace,
    Node,
    NodeClaim,
    PriorityClass,
    VolumeAttachment,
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
from agent.wire.pod_spec import WirePodSpec
from agent.wire.pods import WirePod, pod_model


class _NodeSpec(msgspec.Struct, gc=False, rename="camel"):
    provider_id: str | None = msgspec.field(default=None, name="providerID")
    unschedulable: bool | None = None
    taints: tuple[WireTaint, ...] | None = None


class _NodeInfo(msgspec.Struct, gc=False, rename="camel"):
    kubelet_version: str | None = None


class _Address(msgspec.Struct, gc=False):
    address: str | None = None


class _NodeStatus(msgspec.Struct, gc=False, rename="camel"):
    addresses: tuple[_Address, ...] | None = None
    node_info: _NodeInfo | None = None
    capacity: Quantities | None = None
    allocatable: Quantities | None = None
    conditions: tuple[WireCondition, ...] | None = None


class WireNode(msgspec.Struct, gc=False):
    """A Node."""

    metadata: WireMeta
    spec: _NodeSpec | None = None
    status: _NodeStatus | None = None


def node_model(wire: WireNode) -> Node:
    """Convert a Node to its model. Heartbeat times are dropped, so that a heartbeat alone is not a change."""
    spec = wire.spec or _NodeSpec()
    status = wire.status or _NodeStatus()
    meta = wire.metadata.model(keep=names.NODE_ANNOTATIONS)
    node_taints = spec.taints or ()
    node_conditions = status.conditions or ()
    ready = _ready_condition(meta, status)
    return Node(
        meta=meta,
        provider_id=ProviderId(spec.provider_id) if spec.provider_id else None,
        unschedulable=bool(spec.unschedulable),
        # Joinery's own PreferNoSchedule taints only steer kube-scheduler. They become flags, so that Joinery's
        # scheduling ignores them. A new entry of ``SOFT_TAINTS`` needs a flag here, or decisions cannot see it.
        taints=tuple(taint.model() for taint in node_taints if taint.key not in names.SOFT_TAINTS),
        is_idle=any(taint.key == names.IDLE_TAINT for taint in node_taints),
        has_memory_full_taint=any(taint.key == names.MEMORY_FULL_TAINT for taint in node_taints),
        has_move_taint=any(taint.key == names.MOVE_TAINT for taint in node_taints),
        addresses=tuple(entry.address for entry in status.addresses or () if entry.address),
        capacity=parse_resource_list(status.capacity),
        allocatable=parse_resource_list(status.allocatable),
        network_available=any(
            condition.type == "NetworkUnavailable" and condition.status == "False" for condition in node_conditions
        ),
        ready=ready.status,
        ready_since=ready.last_transition,
        kubelet_version=(status.node_info.kubelet_version or "") if status.node_info is not None else "",
        problems=tuple(
            msgspec.structs.replace(condition.model(), message="")
            for condition in node_conditions
            if _reports_problem(condition)
        ),
    )


def _ready_condition(meta: Meta, status: _NodeStatus) -> Condition:
    """Return a node's Ready condition. Its status is Unknown if the node has none."""
    ready = next((condition.model() for condition in status.conditions or () if condition.type == "Ready"), None)
    if ready is None:
        return Condition("Ready", "Unknown")
    # A failure without a time counts from the node's creation. Otherwise the node would never be due for repair, and
    # would use up its NodePool's disruption budget forever.
    is_undated_failure = ready.status != "True" and ready.last_transition is None
    if is_undated_failure and names.INITIALIZED in meta.labels:
        return msgspec.structs.replace(ready, last_transition=meta.created_at)
    return ready


def _reports_problem(condition: WireCondition) -> bool:
    """Return whether a node condition reports a problem. The Ready condition itself never counts.

    A condition whose type ends in "Ready", such as StorageReady, is a problem when False. Any other, such as
    KernelDeadlock, is a problem when True.
    """
    condition_type = condition.type or ""
    if condition_type == "Ready":
        return False
    bad_status = "False" if condition_type.endswith("Ready") else "True"
    return condition.status == bad_status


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


class _Template(msgspec.Struct, gc=False):
    metadata: WireMeta | None = None
    spec: WirePodSpec | None = None


class _DaemonSpec(msgspec.Struct, gc=False):
    template: _Template | None = None


class WireDaemonSet(msgspec.Struct, gc=False):
    """A DaemonSet."""

    metadata: WireMeta
    spec: _DaemonSpec | None = None


def daemonset_model(wire: WireDaemonSet) -> DaemonSet:
    """Convert a DaemonSet to its model. The pod template becomes a ``Pod`` that is owned by the DaemonSet."""
    template = (wire.spec or _DaemonSpec()).template or _Template()
    template_metadata = template.metadata or WireMeta()
    pod_metadata = WireMeta(
        name=wire.metadata.name,
        namespace=wire.metadata.namespace,
        labels=template_metadata.labels,
        annotations=template_metadata.annotations,
        owner_references=(OwnerReference(kind="DaemonSet", uid=wire.metadata.uid, controller=True),),
    )
    pod_spec = template.spec or WirePodSpec()
    containers = pod_spec.all_containers()
    return DaemonSet(
        meta=wire.metadata.model(keep=frozenset()),
        template=pod_model(WirePod(metadata=pod_metadata, spec=template.spec)),
        images=tuple(container.image for container in containers if container.image),
        host_network=bool(pod_spec.host_network),
    )


class _AttachmentSource(msgspec.Struct, gc=False, rename="camel"):
    persistent_volume_name: str | None = None


class _AttachmentSpec(msgspec.Struct, gc=False, rename="camel"):
    node_name: str | None = None
    source: _AttachmentSource | None = None


class WireAttachment(msgspec.Struct, gc=False):
    """A VolumeAttachment."""

    metadata: WireMeta
    spec: _AttachmentSpec | None = None


def attachment_model(wire: WireAttachment) -> VolumeAttachment:
    """Convert a VolumeAttachment to its model."""
    spec = wire.spec or _AttachmentSpec()
    source = spec.source or _AttachmentSource()
    return VolumeAttachment(
        meta=wire.metadata.model(keep=frozenset()),
        node_name=NodeName(spec.node_name or ""),
        volume=source.persistent_volume_name or "",
    )


class WireNamespace(msgspec.Struct, gc=False):
    """A Namespace."""

    metadata: WireMeta


def namespace_model(wire: WireNamespace) -> Namespace:
    """Convert a Namespace to its model.

    Its annotations can mark data as *disposable*, which allows Joinery to remove a node although that data is lost.
    One annotation covers the whole namespace. The others each cover one workload, whose name is part of their key.
    For example, ``disposable.joinery.sh/cart: "true"`` on the namespace shop gives the entry "shop/cart".
    """
    meta = wire.metadata.model(keep=frozenset())
    keys_set_to_true = [key for key, value in (wire.metadata.annotations or {}).items() if value == "true"]
    disposable = [meta.name] if names.DISPOSABLE in keys_set_to_true else []
    for key in keys_set_to_true:
        if key.startswith(names.DISPOSABLE_WORKLOAD_PREFIX):
            workload_name = key.partition("/")[2]
            disposable.append(f"{meta.name}/{workload_name}")
    return Namespace(meta, tuple(disposable))


class WirePriorityClass(msgspec.Struct, gc=False, rename="camel"):
    """A PriorityClass."""

    metadata: WireMeta
    value: int | None = None
    global_default: bool | None = None


def priority_class_model(wire: WirePriorityClass) -> PriorityClass:
    """Convert a PriorityClass to its model."""
    return PriorityClass(wire.metadata.model(keep=frozenset()), wire.value or 0, bool(wire.global_default))
