"""Reads CapacityBuffers and resolves their references to a PodTemplate or a workload of the same namespace."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from agent import wire
from agent.manifests import YamlDocument
from agent.manifests.kinds.capacitybuffer import (
    ACTIVE,
    CapacityBufferManifest,
    CapacityBufferSpec,
    CapacityBufferStatus,
)
from agent.manifests.kinds.nodepool_to_model import conditions_of, fault_lines, meta_of
from agent.manifests.validation.validator import examine, read
from agent.model.capacity_buffers import BufferStatus, CapacityBuffer
from agent.model.kubernetes import Pod
from agent.model.names import BUFFERS_GROUP
from agent.model.quantity import QuantityError, parse_resources
from agent.model.reasons import Reason
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE, mapping
from agent.snapshot.resource_quotas import within_quotas
from agent.snapshot.server_defaults import encoded, inside_namespace
from agent.wire import WireDecodeError

CAPACITY_BUFFER: Final = (BUFFERS_GROUP, "CapacityBuffer")
QUOTA: Final = ("", "ResourceQuota")
BUILT_IN: Final = {
    "PodTemplate": "",
    "ReplicationController": "",
    "Deployment": "apps",
    "ReplicaSet": "apps",
    "StatefulSet": "apps",
    "Job": "batch",
}
"""The kinds of Kubernetes itself that a buffer may refer to, with their API groups."""
KINDS: Final = frozenset({CAPACITY_BUFFER, QUOTA, ("", "PodTemplate")})
"""Kinds that matter to a plan only because of buffers."""
_GROUP: Final = re.compile(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?")
FAILED: Final = "ResolutionFailed"
MOST_PODS: Final = 10_000
"""The most pods for one buffer, so that a typo cannot exhaust memory or launch nodes up to the pools' limits."""


class BufferReference(NamedTuple):
    """The object that a buffer refers to."""

    group: str
    kind: str
    namespace: str
    name: str

    def __str__(self) -> str:
        """Return ``Kind namespace/name``, for messages."""
        return f"{self.kind} {self.namespace}/{self.name}"


Find = Callable[[BufferReference], Mapping[str, Any] | None]
"""Returns the object, or None if there is none. May raise ``UnresolvedBuffer``."""


def capacity_buffers(documents: Iterable[YamlDocument]) -> Iterator[CapacityBuffer]:
    """Yield the CapacityBuffers among the documents, resolved and cut down to their quotas.

    The referenced objects and the ResourceQuotas are looked up in the same documents.
    """
    by_kind = dict[tuple[str, str], list[YamlDocument]]()
    for document in documents:
        by_kind.setdefault((document.group, document.kind), []).append(document)

    def objects(kind: tuple[str, str]) -> Iterator[Mapping[str, Any]]:
        return (inside_namespace(document.obj) for document in by_kind.get(kind, ()))

    def find(wanted: BufferReference) -> Mapping[str, Any] | None:
        named = (inside_namespace(d.obj) for d in by_kind.get((wanted.group, wanted.kind), ()) if d.name == wanted.name)
        return {meta_of(obj).namespace: obj for obj in named}.get(wanted.namespace)

    found = (capacity_buffer(obj, find) for obj in objects(CAPACITY_BUFFER))
    return within_quotas([buffer for buffer in found if buffer is not None], objects(QUOTA))


class UnresolvedBuffer(ValueError):  # noqa: N818 - describes the buffer
    """A buffer's pods cannot be determined. ``code`` is the reason code, named as in Karpenter."""

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


def capacity_buffer(obj: Mapping[str, Any], find: Find) -> CapacityBuffer | None:
    """Parse a CapacityBuffer, and work out its placeholder pod and number of replicas.

    ``find`` looks up the object that the buffer refers to. A buffer that is invalid or cannot be resolved is returned
    with its ``fault`` set. Returns None if the buffer's strategy belongs to another autoscaler.
    """
    examined = read(CapacityBufferManifest, obj)
    buffer = CapacityBuffer(
        meta_of(obj), status=_current_status(obj), version=str(obj["apiVersion"]).rpartition("/")[2]
    )
    if examined.value is None or examined.faults:
        sentence = "; ".join(fault_lines(examined.faults)) or "it cannot be read"
        return msgspec.structs.replace(buffer, fault=Reason(FAILED, sentence))
    spec = examined.value.spec
    try:
        return _resolve_buffer(buffer, spec, find) if spec.provisioning_strategy == ACTIVE else None
    except UnresolvedBuffer as error:
        return msgspec.structs.replace(buffer, fault=Reason(error.code, str(error)))


def _resolve_buffer(buffer: CapacityBuffer, spec: CapacityBufferSpec, find: Find) -> CapacityBuffer:
    """Return a copy of the buffer with its placeholder pod and replicas filled in. Raises ``UnresolvedBuffer``.

    The pod comes from the PodTemplate or workload that the buffer refers to.
    """
    named = spec.pod_template_ref is not None
    wanted = _reference(spec, buffer.meta.namespace or DEFAULT_NAMESPACE)
    if (found := find(wanted)) is None:
        raise UnresolvedBuffer("PodTemplateNotFound" if named else "ScalableRefNotFound", f"there is no {wanted}")
    template = mapping(found if named else mapping(found, "spec"), "template")
    if not template:
        raise UnresolvedBuffer(FAILED, f"{wanted} has no pod or pod template that shows what its pods are like")
    try:
        pod = _placeholder_pod(template, wanted.namespace)
        replicas = _buffer_replicas(spec, pod, 0 if named else _workload_replicas(found))
    except (WireDecodeError, QuantityError) as error:
        raise UnresolvedBuffer(FAILED, f"{wanted}: {error}") from error
    if replicas > MOST_PODS:
        sentence = f"it asks for room for {replicas:,} pods, and at most {MOST_PODS:,} are possible"
        raise UnresolvedBuffer(FAILED, sentence)
    return msgspec.structs.replace(
        buffer,
        pod=pod,
        replicas=replicas,
        pod_template=wanted.name if named else "",
        pod_template_generation=meta_of(found).generation if named else 0,
    )


def _reference(spec: CapacityBufferSpec, namespace: str) -> BufferReference:
    """Return the PodTemplate or workload that the spec refers to.

    Raises ``UnresolvedBuffer`` for an invalid API group.
    """
    if spec.pod_template_ref is not None:
        return BufferReference("", "PodTemplate", namespace, spec.pod_template_ref.name)
    assert spec.scalable_ref is not None, "a rule of the model"
    kind, group = spec.scalable_ref.kind, spec.scalable_ref.api_group
    if group in {"", "core"} and kind in BUILT_IN:
        group = BUILT_IN[kind]
    elif not _GROUP.fullmatch(group):
        raise UnresolvedBuffer(
            FAILED, f"spec.scalableRef.apiGroup must be the API group of {kind}, such as argoproj.io"
        )
    return BufferReference(group, kind, namespace, spec.scalable_ref.name)


def _workload_replicas(workload: Mapping[str, Any]) -> int:
    """Return a workload's replicas, or a Job's parallelism; 1 if unset. Raises ``WireDecodeError`` if it is invalid."""
    field = "parallelism" if workload.get("kind") == "Job" else "replicas"
    wanted = mapping(workload, "spec").get(field)
    if wanted is not None and (not isinstance(wanted, int) or wanted < 0):
        raise WireDecodeError(f"spec.{field} must be a whole number, 0 or more")
    return 1 if wanted is None else wanted


def _placeholder_pod(template: Mapping[str, Any], namespace: str) -> Pod:
    """Return a placeholder pod for the template. It has no node name and no volume claims; only real pods get those."""
    labels = mapping(template, "metadata").get("labels")
    about = {"name": "capacity-buffer", "namespace": namespace, "labels": labels}
    pod = wire.pod(encoded({"metadata": about, "spec": template.get("spec")}))
    return msgspec.structs.replace(pod, claims=(), node_name=None)


def _buffer_replicas(spec: CapacityBufferSpec, pod: Pod, running: int) -> int:
    """Return how many pods the buffer keeps room for. ``running`` is the workload's number of replicas.

    The buffer can ask for a fixed number or for a percentage of ``running``, and the larger one counts. ``spec.limits``
    caps the result. A buffer with only limits gets as many pods as they allow. A buffer with none of these gets 0.
    """
    wanted = [] if spec.replicas is None else [spec.replicas]
    if spec.percentage is not None and spec.scalable_ref is not None:
        wanted.append(-(-running * spec.percentage // 100))
    limits = parse_resources(spec.limits)
    fitting = [limits.amount(name) // amount for name, amount in pod.requests.items() if name in spec.limits and amount]
    return min([max(wanted), *fitting]) if wanted else min(fitting, default=0)


def _current_status(obj: Mapping[str, Any]) -> BufferStatus:
    """Return the buffer's current status. Unreadable parts count as unset, so that they are written anew."""
    status = examine(CapacityBufferStatus, mapping(obj, "status")).value
    if status is None:
        return BufferStatus()
    return BufferStatus(
        conditions=conditions_of(status.conditions),
        replicas=status.replicas or 0,
        pod_template=status.pod_template_ref.name if status.pod_template_ref is not None else "",
        pod_template_generation=status.pod_template_generation or 0,
    )
