"""Decodes a Node's JSON into the model's ``Node``. Start reading at ``node_model``.

A kubelet updates its Node often, and most updates mean nothing to Joinery. So the model keeps only what decisions need,
without heartbeat times or unknown annotations. The structs' fields are Kubernetes' JSON keys.
"""

import msgspec

from agent.model import names
from agent.model.kubernetes import (
    Condition,
    Meta,
    Node,
)
from agent.model.names import ProviderId
from agent.wire.common_fields import (
    Quantities,
    WireCondition,
    WireMeta,
    WireTaint,
    parse_resource_list,
)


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
