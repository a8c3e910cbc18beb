"""Decodes Nodes, NodeClaims, DaemonSets, PodDisruptionBudgets and smaller kinds, and builds NodeClaim manifests."""

import re
from datetime import datetime
from typing import Final

import msgspec

from agent.model import names
from agent.model.actions import ClaimDraft
from agent.model.durations import readable_duration
from agent.model.kubernetes import (
    Condition,
    DaemonSet,
    Meta,
    Namespace,
    Node,
    NodeClaim,
    PodDisruptionBudget,
    PriorityClass,
    VolumeAttachment,
)
from agent.model.names import ClassName, NodeName, PoolName, ProviderId
from agent.model.scheduling_constraints import PodCount
from agent.model.times import parse_time
from agent.wire.common_fields import (
    LabelSelector,
    Owner,
    Quantities,
    WireCondition,
    WireMeta,
    WireRequirement,
    WireTaint,
    quantities,
    requirements,
    resources,
    taints,
)
from agent.wire.pod_resource_requests import Container
from agent.wire.pods import WirePod, WirePodSpec, pod_model

_PERCENTAGE: Final = re.compile("0*([0-9]{1,3})%")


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
    spec, status = wire.spec or _NodeSpec(), wire.status or _NodeStatus()
    meta = wire.metadata.model(names.NODE_ANNOTATIONS)
    ready = _ready_condition(meta, status)
    return Node(
        meta=meta,
        provider_id=ProviderId(spec.provider_id) if spec.provider_id else None,
        unschedulable=bool(spec.unschedulable),
        taints=tuple(t.model() for t in spec.taints or () if t.key not in names.SOFT_TAINTS),
        is_idle=any(t.key == names.IDLE_TAINT for t in spec.taints or ()),
        is_full=any(t.key == names.MEMORY_TAINT for t in spec.taints or ()),
        has_move_taint=any(t.key == names.MOVE_TAINT for t in spec.taints or ()),
        addresses=tuple(one.address for one in status.addresses or () if one.address),
        capacity=resources(status.capacity),
        allocatable=resources(status.allocatable),
        network_available=any(c.type == "NetworkUnavailable" and c.status == "False" for c in status.conditions or ()),
        ready=ready.status,
        ready_since=ready.last_transition,
        kubelet_version=(status.node_info and status.node_info.kubelet_version) or "",
        problems=tuple(
            msgspec.structs.replace(c.model(), message="") for c in status.conditions or () if _reports_problem(c)
        ),
    )


def _ready_condition(meta: Meta, status: _NodeStatus) -> Condition:
    """Return a node's Ready condition. An initialized node's failure without a time counts from its creation.

    The node would otherwise never be due for repair, and use up its pool's disruption budget for ever.
    """
    ready = next((c.model() for c in status.conditions or () if c.type == "Ready"), None)
    if ready is None:
        return Condition("Ready", "Unknown")
    if ready.status != "True" and ready.last_transition is None and names.INITIALIZED in meta.labels:
        return msgspec.structs.replace(ready, last_transition=meta.created_at)
    return ready


def _reports_problem(condition: WireCondition) -> bool:
    """Return whether a node condition reports a problem. The Ready condition itself never counts.

    A condition whose type ends in "Ready", such as StorageReady, is a problem when False. Any other, such as
    KernelDeadlock, is a problem when True.
    """
    kind = condition.type or ""
    return kind != "Ready" and condition.status == ("False" if kind.endswith("Ready") else "True")


class _ClassRef(msgspec.Struct, gc=False):
    name: str | None = None


class _Requests(msgspec.Struct, gc=False):
    requests: Quantities | None = None


class _ClaimSpec(msgspec.Struct, gc=False, rename="camel"):
    node_class_ref: _ClassRef | None = None
    requirements: tuple[WireRequirement, ...] | None = None
    resources: _Requests | None = None
    taints: tuple[WireTaint, ...] | None = None
    startup_taints: tuple[WireTaint, ...] | None = None
    expire_after: str | None = None
    termination_grace_period: str | None = None


class _ClaimStatus(msgspec.Struct, gc=False, rename="camel"):
    provider_id: str | None = msgspec.field(default=None, name="providerID")
    node_name: str | None = None
    image_id: str | None = msgspec.field(default=None, name="imageID")
    capacity: Quantities | None = None
    allocatable: Quantities | None = None
    conditions: tuple[WireCondition, ...] | None = None
    last_pod_event_time: datetime | None = None


class WireClaim(msgspec.Struct, gc=False):
    """A NodeClaim."""

    metadata: WireMeta
    spec: _ClaimSpec | None = None
    status: _ClaimStatus | None = None


def claim_model(wire: WireClaim) -> NodeClaim:
    """Convert a NodeClaim to its model."""
    spec, status, meta = wire.spec or _ClaimSpec(), wire.status or _ClaimStatus(), wire.metadata.model()
    pool = meta.labels.get(names.NODEPOOL)
    owner = next((owner for owner in wire.metadata.owner_references or () if owner.kind == "NodePool"), Owner())
    return NodeClaim(
        meta=meta,
        node_class=ClassName((spec.node_class_ref and spec.node_class_ref.name) or ""),
        requirements=tuple(r.model() for r in spec.requirements or ()),
        requests=resources(spec.resources.requests if spec.resources is not None else None),
        taints=tuple(t.model() for t in spec.taints or ()),
        startup_taints=tuple(t.model() for t in spec.startup_taints or ()),
        expire_after_seconds=readable_duration(spec.expire_after),
        termination_grace_seconds=readable_duration(spec.termination_grace_period),
        provider_id=ProviderId(status.provider_id) if status.provider_id else None,
        node_name=NodeName(status.node_name) if status.node_name else None,
        image_id=status.image_id or None,
        capacity=resources(status.capacity),
        allocatable=resources(status.allocatable),
        conditions=tuple(c.model() for c in status.conditions or ()),
        last_pod_event_at=status.last_pod_event_time,
        pool=PoolName(pool) if pool else None,
        interruption=parse_time(meta.annotations.get(names.INTERRUPTION, "")),
        pool_uid=owner.uid or "",
        blocks_pool_deletion=bool(owner.block_owner_deletion),
    )


def pool_reference(name: str, uid: str, *, blocks_deletion: bool) -> dict[str, object]:
    """Return the owner reference from a NodeClaim to its NodePool."""
    version = f"{names.KARPENTER_GROUP}/v1"
    return {"apiVersion": version, "kind": "NodePool", "name": name, "uid": uid, "blockOwnerDeletion": blocks_deletion}


def claim_manifest(draft: ClaimDraft) -> dict[str, object]:
    """Return the manifest of a new NodeClaim.

    The NodePool is set as its owner. A finalizer keeps the claim until its instance is gone.
    """
    metadata: dict[str, object] = {
        "name": draft.name,
        "labels": draft.labels | {names.NODEPOOL: draft.pool, names.NODECLASS: draft.node_class},
        "annotations": draft.annotations,
        "finalizers": [names.TERMINATION_FINALIZER],
    }
    if draft.pool_uid:
        metadata["ownerReferences"] = [pool_reference(draft.pool, draft.pool_uid, blocks_deletion=True)]
    spec: dict[str, object] = {
        "nodeClassRef": {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": draft.node_class},
        "requirements": requirements(draft.requirements),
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


class _DaemonContainer(Container, gc=False):
    image: str | None = None


class _DaemonPodSpec(WirePodSpec, gc=False):
    """A pod's spec with the images of its containers, which are not read for other pods."""

    containers: tuple[_DaemonContainer, ...] | None = None
    init_containers: tuple[_DaemonContainer, ...] | None = None


class _Template(msgspec.Struct, gc=False):
    metadata: WireMeta | None = None
    spec: _DaemonPodSpec | None = None


class _DaemonSpec(msgspec.Struct, gc=False):
    template: _Template | None = None


class WireDaemonSet(msgspec.Struct, gc=False):
    """A DaemonSet."""

    metadata: WireMeta
    spec: _DaemonSpec | None = None


def daemonset_model(wire: WireDaemonSet) -> DaemonSet:
    """Convert a DaemonSet to its model. The pod template becomes a ``Pod`` that is owned by the DaemonSet."""
    template = (wire.spec and wire.spec.template) or _Template()
    own, labelled = wire.metadata, template.metadata or WireMeta()
    metadata = WireMeta(
        name=own.name,
        namespace=own.namespace,
        labels=labelled.labels,
        annotations=labelled.annotations,
        owner_references=(Owner(kind="DaemonSet", uid=own.uid, controller=True),),
    )
    spec = template.spec or _DaemonPodSpec()
    return DaemonSet(
        meta=own.model(frozenset()),
        template=pod_model(WirePod(metadata=metadata, spec=template.spec)),
        images=tuple(c.image for c in (*(spec.init_containers or ()), *(spec.containers or ())) if c.image),
        host_network=bool(spec.host_network),
    )


class _Source(msgspec.Struct, gc=False, rename="camel"):
    persistent_volume_name: str | None = None


class _AttachmentSpec(msgspec.Struct, gc=False, rename="camel"):
    node_name: str | None = None
    source: _Source | None = None


class WireAttachment(msgspec.Struct, gc=False):
    """A VolumeAttachment."""

    metadata: WireMeta
    spec: _AttachmentSpec | None = None


def attachment_model(wire: WireAttachment) -> VolumeAttachment:
    """Convert a VolumeAttachment to its model."""
    spec = wire.spec or _AttachmentSpec()
    return VolumeAttachment(
        meta=wire.metadata.model(frozenset()),
        node_name=NodeName(spec.node_name or ""),
        volume=(spec.source and spec.source.persistent_volume_name) or "",
    )


class WireNamespace(msgspec.Struct, gc=False):
    """A Namespace."""

    metadata: WireMeta


def namespace_model(wire: WireNamespace) -> Namespace:
    """Convert a Namespace to its model."""
    meta = wire.metadata.model(frozenset())
    marks = [key for key, value in (wire.metadata.annotations or {}).items() if value == "true"]
    workloads = (key.partition("/")[2] for key in marks if key.startswith(names.DISPOSABLE_WORKLOAD))
    whole = (meta.name,) if names.DISPOSABLE in marks else ()
    return Namespace(meta, (*whole, *(f"{meta.name}/{name}" for name in workloads)))


class WirePriorityClass(msgspec.Struct, gc=False, rename="camel"):
    """A PriorityClass."""

    metadata: WireMeta
    value: int | None = None
    global_default: bool | None = None


def priority_class_model(wire: WirePriorityClass) -> PriorityClass:
    """Convert a PriorityClass to its model."""
    return PriorityClass(wire.metadata.model(frozenset()), wire.value or 0, bool(wire.global_default))


class _BudgetSpec(msgspec.Struct, gc=False, rename="camel"):
    selector: LabelSelector | None = None
    min_available: int | str | None = None
    max_unavailable: int | str | None = None
    unhealthy_pod_eviction_policy: str | None = None


class _BudgetCondition(msgspec.Struct, gc=False):
    reason: str | None = None
    message: str | None = None


class _BudgetStatus(msgspec.Struct, gc=False, rename="camel"):
    conditions: tuple[_BudgetCondition, ...] | None = None
    disruptions_allowed: int | None = None
    current_healthy: int | None = None
    desired_healthy: int | None = None
    disrupted_pods: dict[str, str | None] | None = None
    observed_generation: int | None = None


class WireBudget(msgspec.Struct, gc=False):
    """A PodDisruptionBudget."""

    metadata: WireMeta
    spec: _BudgetSpec | None = None
    status: _BudgetStatus | None = None


def budget_model(wire: WireBudget) -> PodDisruptionBudget:
    """Convert a PodDisruptionBudget to its model.

    If the budget's status is older than its spec, the model allows no disruptions. The Eviction API follows the same
    rule.
    """
    spec, status = wire.spec or _BudgetSpec(), wire.status or _BudgetStatus()
    meta = wire.metadata.model(frozenset())
    desired = status.desired_healthy or 0
    counted = (status.observed_generation or 0) >= meta.generation
    # A controller that fails leaves its old counts: failSafe in Kubernetes' pkg/controller/disruption/disruption.go.
    failure = next((c.message or "SyncFailed" for c in status.conditions or () if c.reason == "SyncFailed"), "")
    healthy = status.current_healthy if counted and not failure else None
    return PodDisruptionBudget(
        meta=meta,
        selector=spec.selector.model() if spec.selector is not None else None,
        min_available=_parse_pod_count(spec.min_available),
        max_unavailable=_parse_pod_count(spec.max_unavailable),
        disruptions_allowed=(status.disruptions_allowed or 0) if counted else 0,
        is_counted=status.disruptions_allowed is not None,
        is_met=(status.current_healthy or 0) >= desired > 0,
        always_allow_unhealthy=spec.unhealthy_pod_eviction_policy == "AlwaysAllow",
        blocks=spec.max_unavailable in {0, "0", "0%"} or spec.min_available == "100%",
        is_owned=bool(wire.metadata.owner_references),
        healthy=None if healthy is None else healthy - len(status.disrupted_pods or ()),
        failure=failure,
    )


def _parse_pod_count(written: int | str | None) -> PodCount | None:
    """Parse a number or percentage of pods; return None if it is unset or the API server would reject it."""
    if written is None or isinstance(written, int):
        return None if written is None else PodCount(written)
    found = _PERCENTAGE.fullmatch(written)
    return PodCount(int(found[1]), is_percent=True) if found is not None else None
