"""Reads ProvisioningRequests, with which a queue such as Kueue asks for capacity before it creates the pods.

A request lists pod sets, and each names a PodTemplate and a count. To plan for pods that do not exist yet, Joinery
gives each set a *sample pod*, which stands for all its pods. That takes three steps, in this order:

1. ``provisioning_request`` parses the request, and ``pod_template`` parses each PodTemplate.
2. ``with_sample_pods`` copies the templates' sample pods into the request.
3. ``with_admitted_pods`` adds what LimitRanges and RuntimeClasses will add to the real pods.

A request that cannot be used raises no exception. It has the reason in its field ``fault``.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent import wire
from agent.manifests import YamlDocument
from agent.manifests.kinds.provisioningrequest import ProvisioningRequestManifest, ProvisioningRequestStatus
from agent.manifests.kinds.shared_conversions import conditions_of, format_validation_errors, meta_of
from agent.manifests.validation.validator import validate_manifest, validate_object
from agent.model.kubernetes import Pod
from agent.model.names import BUFFERS_GROUP
from agent.model.provisioning_requests import ACCEPTED, ATOMIC, CHECK_CAPACITY, PodSet, ProvisioningRequest
from agent.model.reasons import Reason
from agent.snapshot.capacity_buffers import MAX_PODS
from agent.snapshot.limit_ranges_and_runtime_classes import LimitRange, RuntimeClass, apply_admission
from agent.snapshot.pod_templates import mapping_field
from agent.snapshot.server_defaults import encode_json, with_default_namespace
from agent.wire import WireDecodeError

PROVISIONING_REQUEST: Final = (BUFFERS_GROUP, "ProvisioningRequest")
"""The API group and kind. CapacityBuffers are in the same group."""
_FAILED_TO_CREATE_PODS: Final = "FailedToCreatePods"
"""Cluster Autoscaler's reason for a request whose pods cannot be determined."""
_OTHER_AUTOSCALERS_CLASS: Final = ""
"""The ``provisioning_class`` of a request that Joinery leaves to another autoscaler."""
_SAMPLE_POD_NAME: Final = "provisioning-request:sample"
_SECONDS_PATTERN: Final = re.compile(r"[0-9]{1,9}")


class PodTemplate(msgspec.Struct, frozen=True):
    """A parsed PodTemplate."""

    pod: Pod | None = None
    """A sample of its pods, or None if the template is invalid."""
    error: str = ""
    """Why the template is invalid; "" if it is valid."""
    key: str = ""
    """``namespace/name``."""
    spec: Mapping[str, Any] = {}
    """The spec of its pods, as it was written."""


def pod_template(obj: Mapping[str, Any]) -> PodTemplate:
    """Parse a PodTemplate. An invalid pod spec is reported in the result's ``error``."""
    template = mapping_field(obj, "template")
    meta = meta_of(obj)
    key = f"{meta.namespace}/{meta.name}"
    labels = mapping_field(template, "metadata").get("labels")
    try:
        pod = _sample_pod(meta.namespace, labels, template.get("spec"))
    except WireDecodeError as error:
        return PodTemplate(error=str(error), key=key)
    return PodTemplate(pod, key=key, spec=mapping_field(template, "spec"))


def _sample_pod(namespace: str, labels: object, spec: object) -> Pod:
    """Return an unscheduled pod with these labels and this spec. Raises ``WireDecodeError``."""
    metadata = {"name": _SAMPLE_POD_NAME, "namespace": namespace, "labels": labels}
    pod = wire.pod(encode_json({"metadata": metadata, "spec": spec}))
    # The PVCs of ephemeral volumes are named after their pod, and exist only for real pods.
    shared_claims = tuple(claim for claim in pod.claims if not claim.startswith(_SAMPLE_POD_NAME))
    return replace(pod, claims=shared_claims, node_name=None)


def provisioning_request(obj: Mapping[str, Any]) -> ProvisioningRequest:
    """Parse a ProvisioningRequest, without looking up its templates. An invalid one has its ``fault`` set."""
    status = validate_object(ProvisioningRequestStatus, mapping_field(obj, "status")).value
    request = ProvisioningRequest(meta_of(obj), conditions=conditions_of(status.conditions) if status else ())

    # This comes before validation, so that another autoscaler's request is never reported as invalid.
    raw_spec = mapping_field(obj, "spec")
    class_name = raw_spec.get("provisioningClassName")
    names_other_processor = mapping_field(raw_spec, "parameters").get("processorInstance")
    if class_name not in (ATOMIC, CHECK_CAPACITY) or names_other_processor:
        return replace(request, provisioning_class=_OTHER_AUTOSCALERS_CLASS)

    validated = validate_manifest(ProvisioningRequestManifest, obj)
    if validated.value is None or validated.errors:
        return _with_error(request, "; ".join(format_validation_errors(validated.errors)) or "it cannot be read")
    spec = validated.value.spec
    request = replace(
        request,
        provisioning_class=spec.provisioning_class_name,
        pod_sets=tuple(PodSet(pod_set.pod_template_ref.name, pod_set.count) for pod_set in spec.pod_sets),
        no_retry=class_name == CHECK_CAPACITY and spec.parameters.get("noRetry") == "true",
    )

    seconds = spec.parameters.get("ValidUntilSeconds")
    if seconds is not None:
        if not _SECONDS_PATTERN.fullmatch(seconds):
            return _with_error(request, f'the parameter ValidUntilSeconds must be a number of seconds, not "{seconds}"')
        request = replace(request, valid_seconds=int(seconds))
    if request.count > MAX_PODS:
        return _with_error(request, f"it asks for {request.count:,} pods, but Joinery supports at most {MAX_PODS:,}")
    return request


def with_sample_pods(request: ProvisioningRequest, find: Callable[[str], PodTemplate | None]) -> ProvisioningRequest:
    """Return the request with a sample pod in each pod set, or with ``fault`` set if a template is missing or invalid.

    ``find`` returns the PodTemplate with the given ``namespace/name``, or None if there is none.
    """
    if request.fault is not None or request.is_finished:
        return request
    pod_sets = []
    for pod_set in request.pod_sets:
        key = f"{request.meta.namespace}/{pod_set.template}"
        template = find(key)
        if template is None:
            return _with_error(request, f"there is no PodTemplate {key}")
        if template.pod is None:
            return _with_error(request, f"PodTemplate {key} cannot be read: {template.error}")
        pod_sets.append(replace(pod_set, pod=template.pod))
    return replace(request, pod_sets=tuple(pod_sets))


def with_admitted_pods(
    request: ProvisioningRequest,
    templates_by_key: Mapping[str, PodTemplate],
    limit_ranges: Sequence[LimitRange],
    runtime_classes: Sequence[RuntimeClass],
) -> ProvisioningRequest:
    """Return the request with its sample pods as they will be after admission. Call ``with_sample_pods`` first."""
    namespace = request.meta.namespace
    pod_sets = []
    for pod_set in request.pod_sets:
        template = templates_by_key.get(f"{namespace}/{pod_set.template}")
        pod = pod_set.pod
        if template is not None and pod is not None:
            admitted_spec = apply_admission(template.spec, namespace, limit_ranges, runtime_classes)
            pod = _sample_pod(namespace, pod.meta.labels, admitted_spec)
        pod_sets.append(replace(pod_set, pod=pod))
    return replace(request, pod_sets=tuple(pod_sets))


def as_accepted(request: ProvisioningRequest) -> ProvisioningRequest:
    """Return the request with the condition Accepted if it is for Joinery and has no conditions yet, else unchanged.

    Normally the daemon sets the condition. This is for plans that are only shown, in which nothing ever would.
    """
    if request.provisioning_class == _OTHER_AUTOSCALERS_CLASS or request.conditions:
        return request
    return replace(request, conditions=(ACCEPTED,))


def provisioning_requests(documents: Iterable[YamlDocument]) -> Iterator[ProvisioningRequest]:
    """Yield the requests among the documents, with sample pods from the PodTemplates in the same documents."""
    all_documents = tuple(documents)
    templates_by_key = {template.key: template for template in pod_templates(all_documents)}
    for document in all_documents:
        if (document.group, document.kind) == PROVISIONING_REQUEST:
            request = provisioning_request(with_default_namespace(document.obj))
            yield as_accepted(with_sample_pods(request, templates_by_key.get))


def pod_templates(documents: Iterable[YamlDocument]) -> Iterator[PodTemplate]:
    """Yield the PodTemplates among the documents."""
    for document in documents:
        if (document.group, document.kind) == ("", "PodTemplate"):
            yield pod_template(with_default_namespace(document.obj))


def _with_error(request: ProvisioningRequest, message: str) -> ProvisioningRequest:
    return replace(request, fault=Reason(_FAILED_TO_CREATE_PODS, message))
