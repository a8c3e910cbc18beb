"""Works out how much spare capacity a CapacityBuffer asks for, as a placeholder pod and a number of replicas.

A buffer does not describe its pods itself. It refers to a PodTemplate (``podTemplateRef``) or to a workload
(``scalableRef``) in its own namespace. For example, ``percentage: 20`` of a Deployment with 12 replicas reserves
capacity for 3 more of its pods.

``resolve_capacity_buffer`` resolves one buffer, with a lookup function for the referenced object.
``capacity_buffers`` does so for all buffers in a user's files.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from agent import wire
from agent.manifests import YamlDocument
from agent.manifests.kinds.capacitybuffer import (
    ACTIVE_CAPACITY_STRATEGY,
    CapacityBufferManifest,
    CapacityBufferSpec,
    CapacityBufferStatus,
)
from agent.manifests.kinds.shared_conversions import conditions_of, format_validation_errors, meta_of
from agent.manifests.validation.validator import validate_manifest, validate_object
from agent.model.capacity_buffers import BufferStatus, CapacityBuffer
from agent.model.kubernetes import Pod
from agent.model.names import BUFFERS_GROUP
from agent.model.quantity import QuantityError, parse_resources
from agent.model.reasons import Reason
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE, mapping_field
from agent.snapshot.resource_quotas import within_quotas
from agent.snapshot.server_defaults import encode_json, with_default_namespace
from agent.wire import WireDecodeError

# Kinds are written as (API group, kind).
_CAPACITY_BUFFER: Final = (BUFFERS_GROUP, "CapacityBuffer")
_RESOURCE_QUOTA: Final = ("", "ResourceQuota")
BUFFER_KINDS: Final = frozenset({_CAPACITY_BUFFER, _RESOURCE_QUOTA, ("", "PodTemplate")})
"""The kinds that ``capacity_buffers`` reads from files, apart from workloads."""
BUILT_IN_API_GROUPS: Final = {
    "PodTemplate": "",
    "ReplicationController": "",
    "Deployment": "apps",
    "ReplicaSet": "apps",
    "StatefulSet": "apps",
    "Job": "batch",
}
"""The API group of each built-in kind that a buffer may refer to."""
_API_GROUP_PATTERN: Final = re.compile(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?")
RESOLUTION_FAILED: Final = "ResolutionFailed"
"""The reason code for a buffer that cannot be resolved, unless the referenced object is simply missing."""
MAX_PODS: Final = 10_000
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


FindObject = Callable[[BufferReference], Mapping[str, Any] | None]
"""Returns the referenced object, or None if there is none. May raise ``UnresolvedBuffer``."""


class UnresolvedBuffer(ValueError):  # noqa: N818 - describes the buffer
    """A buffer's pods cannot be determined. ``code`` is the reason code, named as in Karpenter."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def capacity_buffers(documents: Iterable[YamlDocument]) -> Iterator[CapacityBuffer]:
    """Yield the CapacityBuffers among the documents, resolved and reduced to what their ResourceQuotas allow.

    The referenced objects and the ResourceQuotas are looked up in the same documents.
    """
    documents_by_kind: dict[tuple[str, str], list[YamlDocument]] = {}
    for document in documents:
        documents_by_kind.setdefault((document.group, document.kind), []).append(document)

    def objects_of_kind(kind: tuple[str, str]) -> Iterator[Mapping[str, Any]]:
        return (with_default_namespace(document.obj) for document in documents_by_kind.get(kind, ()))

    def find(reference: BufferReference) -> Mapping[str, Any] | None:
        objects_by_namespace = {}
        for document in documents_by_kind.get((reference.group, reference.kind), ()):
            if document.name == reference.name:
                obj = with_default_namespace(document.obj)
                objects_by_namespace[meta_of(obj).namespace] = obj
        return objects_by_namespace.get(reference.namespace)

    parsed_buffers = (resolve_capacity_buffer(obj, find) for obj in objects_of_kind(_CAPACITY_BUFFER))
    own_buffers = [buffer for buffer in parsed_buffers if buffer is not None]
    return within_quotas(own_buffers, objects_of_kind(_RESOURCE_QUOTA))


def resolve_capacity_buffer(obj: Mapping[str, Any], find: FindObject) -> CapacityBuffer | None:
    """Parse a CapacityBuffer, and work out its placeholder pod and number of replicas.

    ``find`` looks up the object that the buffer refers to. A buffer that is invalid or cannot be resolved is returned
    with the reason in its field ``fault``. Returns None if the buffer's strategy belongs to another autoscaler.
    """
    validated = validate_manifest(CapacityBufferManifest, obj)
    buffer = CapacityBuffer(
        meta_of(obj),
        status=_current_status(obj),
        version=str(obj["apiVersion"]).rpartition("/")[2],  # without the API group
    )
    if validated.value is None or validated.errors:
        message = "; ".join(format_validation_errors(validated.errors)) or "it cannot be read"
        return replace(buffer, fault=Reason(RESOLUTION_FAILED, message))

    spec = validated.value.spec
    if spec.provisioning_strategy != ACTIVE_CAPACITY_STRATEGY:
        return None
    try:
        return _resolve_buffer(buffer, spec, find)
    except UnresolvedBuffer as error:
        return replace(buffer, fault=Reason(error.code, str(error)))


def _resolve_buffer(buffer: CapacityBuffer, spec: CapacityBufferSpec, find: FindObject) -> CapacityBuffer:
    """Return a copy of the buffer with its placeholder pod and replicas filled in. Raises ``UnresolvedBuffer``."""
    uses_pod_template = spec.pod_template_ref is not None
    reference = _reference(spec, buffer.meta.namespace or DEFAULT_NAMESPACE)
    referenced = find(reference)
    if referenced is None:
        code = "PodTemplateNotFound" if uses_pod_template else "ScalableRefNotFound"
        raise UnresolvedBuffer(code, f"there is no {reference}")

    # A PodTemplate has the field "template" at its top level, and a workload has it in its spec.
    template_parent = referenced if uses_pod_template else mapping_field(referenced, "spec")
    template = mapping_field(template_parent, "template")
    if not template:
        raise UnresolvedBuffer(
            RESOLUTION_FAILED,
            (f"{reference} has no pod or pod template, so Joinery cannot tell how much capacity to reserve"),
        )

    try:
        pod = _placeholder_pod(template, reference.namespace)
        workload_replicas = 0 if uses_pod_template else _workload_replicas(referenced)
        replicas = _buffer_replicas(spec, pod, workload_replicas)
    except (WireDecodeError, QuantityError) as error:
        raise UnresolvedBuffer(RESOLUTION_FAILED, f"{reference}: {error}") from error
    if replicas > MAX_PODS:
        message = f"it requests capacity for {replicas:,} pods, but Joinery supports at most {MAX_PODS:,}"
        raise UnresolvedBuffer(RESOLUTION_FAILED, message)

    return replace(
        buffer,
        pod=pod,
        replicas=replicas,
        pod_template=reference.name if uses_pod_template else "",
        pod_template_generation=meta_of(referenced).generation if uses_pod_template else 0,
    )


def _reference(spec: CapacityBufferSpec, namespace: str) -> BufferReference:
    """Return the PodTemplate or workload that the spec refers to. Raises ``UnresolvedBuffer`` for an invalid group."""
    if spec.pod_template_ref is not None:
        return BufferReference("", "PodTemplate", namespace, spec.pod_template_ref.name)

    # Validation of the spec has required one of the two references.
    assert spec.scalable_ref is not None, "a rule of the model"
    kind = spec.scalable_ref.kind
    group = spec.scalable_ref.api_group
    if group in {"", "core"} and kind in BUILT_IN_API_GROUPS:  # a built-in kind's group may be left out
        group = BUILT_IN_API_GROUPS[kind]
    elif not _API_GROUP_PATTERN.fullmatch(group):
        message = f"spec.scalableRef.apiGroup must be the API group of {kind}, such as argoproj.io"
        raise UnresolvedBuffer(RESOLUTION_FAILED, message)
    return BufferReference(group, kind, namespace, spec.scalable_ref.name)


def _workload_replicas(workload: Mapping[str, Any]) -> int:
    """Return a workload's replicas, or a Job's parallelism; 1 if unset. Raises ``WireDecodeError`` if it is invalid."""
    field = "parallelism" if workload.get("kind") == "Job" else "replicas"
    replicas = mapping_field(workload, "spec").get(field)
    if replicas is None:
        return 1
    if not isinstance(replicas, int) or replicas < 0:
        raise WireDecodeError(f"spec.{field} must be a whole number, 0 or more")
    return replicas


def _placeholder_pod(template: Mapping[str, Any], namespace: str) -> Pod:
    """Return a placeholder pod for the template. It has no node name and no PVCs, because only real pods get those."""
    labels = mapping_field(template, "metadata").get("labels")
    metadata = {"name": "capacity-buffer", "namespace": namespace, "labels": labels}
    pod = wire.pod(encode_json({"metadata": metadata, "spec": template.get("spec")}))
    return replace(pod, claims=(), node_name=None)


def _buffer_replicas(spec: CapacityBufferSpec, pod: Pod, workload_replicas: int) -> int:
    """Return how many pods the buffer reserves capacity for.

    The buffer can ask for a fixed number or for a percentage of the workload's replicas, and the larger one counts.
    ``spec.limits`` caps the result. A buffer with only limits gets as many pods as they allow. A buffer with none of
    these gets 0. For example, 5 replicas of a pod with 2 CPUs and a limit of 7 CPUs give 3.
    """
    requested_counts = []
    if spec.replicas is not None:
        requested_counts.append(spec.replicas)
    if spec.percentage is not None and spec.scalable_ref is not None:
        requested_counts.append(_divide_rounding_up(workload_replicas * spec.percentage, 100))

    limits = parse_resources(spec.limits)
    allowed_counts = []
    for resource, amount_per_pod in pod.requests.items():
        if resource in spec.limits and amount_per_pod:
            allowed_counts.append(limits.amount(resource) // amount_per_pod)

    if not requested_counts:
        return min(allowed_counts, default=0)
    return min([max(requested_counts), *allowed_counts])


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


def _current_status(obj: Mapping[str, Any]) -> BufferStatus:
    """Return the buffer's current status. Unreadable parts count as unset, so that the daemon rewrites them."""
    status = validate_object(CapacityBufferStatus, mapping_field(obj, "status")).value
    if status is None:
        return BufferStatus()
    return BufferStatus(
        conditions=conditions_of(status.conditions),
        replicas=status.replicas or 0,
        pod_template=status.pod_template_ref.name if status.pod_template_ref is not None else "",
        pod_template_generation=status.pod_template_generation or 0,
    )
