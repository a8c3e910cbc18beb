"""Completes the objects of Dynamic Resource Allocation (DRA) that are read from a user's files.

In a cluster, drivers and controllers create some of the objects that a pod needs to get a device such as a GPU. Files
lack those, so this module adds them:

* the DeviceClasses that well-known drivers install,
* the ResourceClaims that kube-controller-manager creates for PodGroups,
* the ResourceClaimTemplates that NVIDIA's driver creates for ComputeDomains.

It also converts objects of the API version v1beta1 to v1, which is the only form that the decoders understand.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent.core.devices.drivers import COMPUTE_DOMAIN_CLASS, DEFAULT_DEVICE_CLASSES
from agent.manifests.validation.error_messages import ManifestNote
from agent.model.devices import (
    DEVICE_CLASS_RESOURCE_PREFIX,
    DeviceObjects,
    DeviceRequest,
    ResourceClaim,
    ResourceClaimSpec,
    ResourceClaimTemplate,
)
from agent.model.kubernetes import GangSpec, Meta, Pod, PodResourceClaim
from agent.snapshot.pod_templates import mapping_field
from agent.wire.common_fields import WireMeta
from agent.wire.decoder_factory import make_decoder

DRA_V1BETA1: Final = "resource.k8s.io/v1beta1"
"""The last API version whose ResourceClaims and ResourceSlices differ from those of v1."""


def with_default_device_classes(
    objects: DeviceObjects, pods: Iterable[Pod]
) -> tuple[DeviceObjects, tuple[ManifestNote, ...]]:
    """Return the device objects with missing DeviceClasses added, and a note for each added class.

    A class is added if a ResourceClaim, template or pod uses it, and it belongs to a well-known driver.
    """
    defined_names = {device_class.meta.name for device_class in objects.classes}
    missing_names = _used_class_names(objects, pods) - defined_names
    added = tuple(device_class for device_class in DEFAULT_DEVICE_CLASSES if device_class.meta.name in missing_names)

    message = "not in the files; the plan assumes the default DeviceClass that the DRA driver installs"
    notes = tuple(ManifestNote("", "DeviceClass", device_class.meta.name, "", message) for device_class in added)
    return replace(objects, classes=(*objects.classes, *added)), notes


def _used_class_names(objects: DeviceObjects, pods: Iterable[Pod]) -> set[str]:
    class_names: set[str] = set()
    specs = [claim.spec for claim in objects.claims] + [template.spec for template in objects.templates]
    for spec in specs:
        for alternatives in spec.requests:
            class_names.update(request.device_class for request in alternatives)
        class_names.update(request.device_class for request in spec.admin_requests)

    # A pod can also ask for a device without a ResourceClaim, as an extended resource that is named after the class.
    for pod in pods:
        for resource, _ in pod.requests.extended:
            if resource.startswith(DEVICE_CLASS_RESOURCE_PREFIX):
                class_names.add(resource.removeprefix(DEVICE_CLASS_RESOURCE_PREFIX))
    return class_names


def with_group_claims(
    objects: DeviceObjects, pods: Iterable[Pod], pod_groups: Iterable[GangSpec]
) -> tuple[DeviceObjects, tuple[Pod, ...]]:
    """Create the ResourceClaims of PodGroups from their templates, as kube-controller-manager would.

    Returns the device objects with those ResourceClaims, and all pods. If a pod has the same entry in
    ``spec.resourceClaims`` as its group, that entry now names the group's ResourceClaim, which all its pods share.
    """
    template_specs = {(template.meta.namespace, template.meta.name): template.spec for template in objects.templates}
    claims = {(claim.meta.namespace, claim.meta.name): claim for claim in objects.claims}
    # Maps (namespace, group name, an entry as a pod has it) to that entry with the ResourceClaim's name filled in.
    resolved_entries: dict[tuple[str, str, PodResourceClaim], PodResourceClaim] = {}

    for group in pod_groups:
        namespace = group.meta.namespace
        for entry in group.device_claims:
            # No real name has a slash, so the made-up one cannot collide with a ResourceClaim in the files.
            claim_name = entry.claim or f"{group.meta.name}/{entry.name}"
            spec = template_specs.get((namespace, entry.template))
            if spec is not None:
                claims.setdefault((namespace, claim_name), ResourceClaim(Meta(claim_name, namespace), spec))
            if entry.template and (namespace, claim_name) in claims:
                unresolved_entry = replace(entry, claim="")
                resolved_entries[namespace, group.meta.name, unresolved_entry] = replace(entry, claim=claim_name)

    def with_shared_claims(pod: Pod) -> Pod:
        if not pod.gang or not pod.device_claims:  # ``gang`` is the name of its PodGroup
            return pod
        entries = (resolved_entries.get((pod.meta.namespace, pod.gang, entry), entry) for entry in pod.device_claims)
        return replace(pod, device_claims=tuple(entries))

    return replace(objects, claims=tuple(claims.values())), tuple(map(with_shared_claims, pods))


class ComputeDomain(msgspec.Struct, frozen=True):
    """A ComputeDomain of NVIDIA's driver, reduced to the name of the ResourceClaimTemplate that it gets."""

    meta: Meta
    template: str


class _Named(msgspec.Struct):
    name: str


class _Channel(msgspec.Struct, rename="camel"):
    resource_claim_template: _Named


class _DomainSpec(msgspec.Struct):
    channel: _Channel


class _WireComputeDomain(msgspec.Struct):
    metadata: WireMeta
    spec: _DomainSpec

    def model(self) -> ComputeDomain:
        meta = self.metadata.model(keep=frozenset())  # without annotations
        return ComputeDomain(meta, self.spec.channel.resource_claim_template.name)


decode_compute_domain: Final = make_decoder(_WireComputeDomain, _WireComputeDomain.model)


def channel_templates(domains: Iterable[ComputeDomain]) -> Sequence[ResourceClaimTemplate]:
    """Return the ResourceClaimTemplates that NVIDIA's driver would create for the ComputeDomains."""
    alternatives = (DeviceRequest("channel", COMPUTE_DOMAIN_CLASS),)
    spec = ResourceClaimSpec(requests=(alternatives,))
    return [ResourceClaimTemplate(Meta(domain.template, domain.meta.namespace), spec) for domain in domains]


def convert_to_v1(obj: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert a v1beta1 object to the form of v1. Malformed parts are left for the decoder to report."""
    spec = mapping_field(obj, "spec")
    if "spec" in spec:  # a ResourceClaimTemplate, whose spec has the form of a ResourceClaim
        return {**obj, "spec": convert_to_v1(spec)}

    devices = spec.get("devices")
    requests = mapping_field(spec, "devices").get("requests")
    if isinstance(devices, list):  # a ResourceSlice
        devices = [_convert_device(device) for device in devices]
    elif isinstance(requests, list):  # a ResourceClaim
        devices = {**spec["devices"], "requests": [_convert_request(request) for request in requests]}
    if not devices:
        return obj
    return {**obj, "spec": {**spec, "devices": devices}}


def _convert_device(device: object) -> object:
    """Copy the fields that v1beta1 has under ``basic`` into the device itself."""
    if not isinstance(device, Mapping):
        return device
    return {**device, **mapping_field(device, "basic")}


def _convert_request(request: object) -> object:
    """Copy the fields of a request for one DeviceClass to ``exactly``, where v1 has them."""
    if not isinstance(request, Mapping) or not request.get("deviceClassName"):
        return request
    return {**request, "exactly": {field: value for field, value in request.items() if field != "name"}}
