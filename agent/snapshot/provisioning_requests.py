"""Reads ProvisioningRequests, and the PodTemplates that describe their pods."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent import wire
from agent.manifests import YamlDocument
from agent.manifests.kinds.nodepool_to_model import conditions_of, fault_lines, meta_of
from agent.manifests.kinds.provisioningrequest import ProvisioningRequestManifest, ProvisioningRequestStatus
from agent.manifests.validation.validator import examine, read
from agent.model.kubernetes import Pod
from agent.model.names import BUFFERS_GROUP
from agent.model.provisioning_requests import ACCEPTED, ATOMIC, CHECK_CAPACITY, PodSet, ProvisioningRequest
from agent.model.reasons import Reason
from agent.snapshot.capacity_buffers import MOST_PODS
from agent.snapshot.limit_ranges_and_runtime_classes import LimitRange, RuntimeClass, admitted
from agent.snapshot.pod_templates import mapping
from agent.snapshot.server_defaults import encoded, inside_namespace
from agent.wire import WireDecodeError

PROVISIONING_REQUEST: Final = (BUFFERS_GROUP, "ProvisioningRequest")
UNKNOWN_PODS: Final = "FailedToCreatePods"
"""Cluster Autoscaler's reason for a request whose pods cannot be determined."""
_SAMPLE: Final = "provisioning-request:sample"
_SECONDS: Final = re.compile(r"[0-9]{1,9}")


class PodTemplate(msgspec.Struct, frozen=True):
    """A PodTemplate: a sample of its pods, or why there is none."""

    pod: Pod | None = None
    fault: str = ""
    key: str = ""
    """``namespace/name``."""
    spec: Mapping[str, Any] = {}
    """The spec of its pods, as it was written."""


def pod_template(obj: Mapping[str, Any]) -> PodTemplate:
    """Parse a PodTemplate. The sample lacks the claims of ephemeral volumes, which exist only for real pods."""
    template, meta = mapping(obj, "template"), meta_of(obj)
    key = f"{meta.namespace}/{meta.name}"
    try:
        pod = _sample(meta.namespace, mapping(template, "metadata").get("labels"), template.get("spec"))
    except WireDecodeError as error:
        return PodTemplate(fault=str(error), key=key)
    return PodTemplate(pod, key=key, spec=mapping(template, "spec"))


def _sample(namespace: str, labels: object, spec: object) -> Pod:
    pod = wire.pod(encoded({"metadata": {"name": _SAMPLE, "namespace": namespace, "labels": labels}, "spec": spec}))
    return replace(pod, claims=tuple(c for c in pod.claims if not c.startswith(_SAMPLE)), node_name=None)


def with_admitted_pods(
    request: ProvisioningRequest,
    templates: Mapping[str, PodTemplate],
    ranges: Sequence[LimitRange],
    classes: Sequence[RuntimeClass],
) -> ProvisioningRequest:
    """Return the request with its sample pods as they will be after admission. ``templates`` is by key."""
    namespace, pod_sets = request.meta.namespace, []
    for pod_set in request.pod_sets:
        template, pod = templates.get(f"{namespace}/{pod_set.template}"), pod_set.pod
        if template is not None and pod is not None:
            pod = _sample(namespace, pod.meta.labels, admitted(template.spec, namespace, ranges, classes))
        pod_sets.append(replace(pod_set, pod=pod))
    return replace(request, pod_sets=tuple(pod_sets))


def provisioning_request(obj: Mapping[str, Any]) -> ProvisioningRequest:
    """Parse a ProvisioningRequest, without looking up its templates. An invalid one has its ``fault`` set."""
    status = examine(ProvisioningRequestStatus, mapping(obj, "status")).value
    request = ProvisioningRequest(meta_of(obj), conditions=conditions_of(status.conditions) if status else ())
    named = mapping(obj, "spec").get("provisioningClassName")
    if named not in (ATOMIC, CHECK_CAPACITY) or mapping(mapping(obj, "spec"), "parameters").get("processorInstance"):
        return replace(request, provisioning_class="")
    examined = read(ProvisioningRequestManifest, obj)
    if examined.value is None or examined.faults:
        return _with_fault(request, "; ".join(fault_lines(examined.faults)) or "it cannot be read")
    spec = examined.value.spec
    request = replace(
        request,
        provisioning_class=spec.provisioning_class_name,
        pod_sets=tuple(PodSet(pod_set.pod_template_ref.name, pod_set.count) for pod_set in spec.pod_sets),
        no_retry=named == CHECK_CAPACITY and spec.parameters.get("noRetry") == "true",
    )
    if (seconds := spec.parameters.get("ValidUntilSeconds")) is not None:
        if not _SECONDS.fullmatch(seconds):
            return _with_fault(request, f'the parameter ValidUntilSeconds must be a number of seconds, not "{seconds}"')
        request = replace(request, valid_seconds=int(seconds))
    if request.count > MOST_PODS:
        return _with_fault(request, f"it asks for {request.count:,} pods, and at most {MOST_PODS:,} are possible")
    return request


def with_pods(request: ProvisioningRequest, find: Callable[[str], PodTemplate | None]) -> ProvisioningRequest:
    """Return the request with a sample pod in each pod set, or with the fault that prevents it.

    ``find`` returns the PodTemplate with the given ``namespace/name``, or None if there is none.
    """
    if request.fault is not None or request.is_finished:
        return request
    pod_sets = []
    for pod_set in request.pod_sets:
        key = f"{request.meta.namespace}/{pod_set.template}"
        if (found := find(key)) is None:
            return _with_fault(request, f"there is no PodTemplate {key}")
        if found.pod is None:
            return _with_fault(request, f"PodTemplate {key} cannot be read: {found.fault}")
        pod_sets.append(replace(pod_set, pod=found.pod))
    return replace(request, pod_sets=tuple(pod_sets))


def as_accepted(request: ProvisioningRequest) -> ProvisioningRequest:
    """Return a new request as it is once the daemon has accepted it. This is for plans that nobody carries out."""
    return (
        replace(request, conditions=(ACCEPTED,)) if request.provisioning_class and not request.conditions else request
    )


def provisioning_requests(documents: Iterable[YamlDocument]) -> Iterator[ProvisioningRequest]:
    """Yield the requests among the documents, with their pods from the PodTemplates in the same documents."""
    listed = tuple(documents)
    templates = {template.key: template for template in pod_templates(listed)}
    written = (document for document in listed if (document.group, document.kind) == PROVISIONING_REQUEST)
    for request in (provisioning_request(inside_namespace(document.obj)) for document in written):
        yield as_accepted(with_pods(request, templates.get))


def pod_templates(documents: Iterable[YamlDocument]) -> Iterator[PodTemplate]:
    """Yield the PodTemplates among the documents."""
    written = (document for document in documents if (document.group, document.kind) == ("", "PodTemplate"))
    return (pod_template(inside_namespace(document.obj)) for document in written)


def _with_fault(request: ProvisioningRequest, sentence: str) -> ProvisioningRequest:
    return replace(request, fault=Reason(UNKNOWN_PODS, sentence))
