"""Fills in what a cluster would add to hand-written objects: namespaces, volume claims, priorities, status."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from agent import wire
from agent.core.disruption.pod_disruption_budgets import with_budget_status as count
from agent.manifests.cluster.workloads import DEFAULT_NAMESPACE
from agent.model.kubernetes import Node, Pod, PodDisruptionBudget, PriorityClass, Taint
from agent.model.volumes import Volume, VolumeClaim
from agent.wire import WireFault

_UNSET: Final = (None, "")
_NOT_READY: Final[dict[str, str]] = {
    "False": "node.kubernetes.io/not-ready",
    "Unknown": "node.kubernetes.io/unreachable",
}
"""The taint's key, by the status of the condition Ready."""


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
    """Decode a pod, marking it unschedulable if it has no node and no scheduler has seen it. Raises ``WireFault``."""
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
    """Decode a node, adding the not-ready or unreachable taint that a cluster would add. Raises ``WireFault``."""
    node = wire.node(raw)
    # A node without conditions is hand-written, and gets no taint.
    if node.ready == "True" or node.ready_since is None or any(node.has_taint(key) for key in _NOT_READY.values()):
        return node
    taint = Taint(_NOT_READY[node.ready], "NoSchedule")
    return msgspec.structs.replace(node, taints=(*node.taints, taint))


def as_volume_claim(raw: bytes | msgspec.Raw) -> VolumeClaim:
    """Decode a PersistentVolumeClaim. Raises ``WireFault``.

    A claim that names its volume counts as bound to it, unless its phase is Pending.
    """
    claim = wire.volume_claim(raw)
    return claim if claim.phase == "Pending" else msgspec.structs.replace(claim, is_binding=False)


def bound(claims: Iterable[VolumeClaim], volumes: Iterable[Volume]) -> Iterator[VolumeClaim]:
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
    listed = tuple(pods)
    return (budget if budget.is_counted else count(budget, listed) for budget in budgets)


def inside_namespace(obj: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the object, with the default namespace filled in if it names none."""
    metadata = obj.get("metadata")
    if not isinstance(metadata, Mapping) or metadata.get("namespace") not in _UNSET:
        return obj
    return {**obj, "metadata": {**metadata, "namespace": DEFAULT_NAMESPACE}}


def ephemeral_volume_claims(obj: Mapping[str, Any]) -> Iterator[VolumeClaim]:
    """Yield the claims that a cluster would create for a pod's ephemeral volumes. Raises ``WireFault``."""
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
    """Encode the object as JSON, as an API server would send it. Raises ``WireFault`` if that is impossible."""
    try:
        return msgspec.json.encode(obj)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise WireFault(f"cannot be said in JSON: {error}") from error
