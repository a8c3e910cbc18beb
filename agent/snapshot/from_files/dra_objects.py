"""Fills in the DRA objects that a cluster or a driver would add to those in files, and converts an older API."""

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
from agent.snapshot.pod_templates import mapping
from agent.wire.common_fields import WireMeta
from agent.wire.decoder_factory import make_decoder

OLD_API: Final = "resource.k8s.io/v1beta1"
"""The last API version whose claims and slices differ from those of v1."""


def with_usual_classes(objects: DeviceObjects, pods: Iterable[Pod]) -> tuple[DeviceObjects, tuple[ManifestNote, ...]]:
    """Return the device objects with missing DeviceClasses added, and a note for each added class.

    A class is added if a claim, template or pod uses it and it belongs to a well-known driver.
    """
    specs = (*(claim.spec for claim in objects.claims), *(template.spec for template in objects.templates))
    used = {one.device_class for spec in specs for request in (*spec.requests, spec.admin_requests) for one in request}
    resources = {
        name for pod in pods for name, _ in pod.requests.extended if name.startswith(DEVICE_CLASS_RESOURCE_PREFIX)
    }
    used |= {name.removeprefix(DEVICE_CLASS_RESOURCE_PREFIX) for name in resources}
    missing = used - {one.meta.name for one in objects.classes}
    added = tuple(one for one in DEFAULT_DEVICE_CLASSES if one.meta.name in missing)
    sentence = "not in the files; assumed to be as its driver installs it"
    notes = tuple(ManifestNote("", "DeviceClass", one.meta.name, "", sentence) for one in added)
    return replace(objects, classes=(*objects.classes, *added)), notes


def with_group_claims(
    objects: DeviceObjects, pods: Iterable[Pod], groups: Iterable[GangSpec]
) -> tuple[DeviceObjects, tuple[Pod, ...]]:
    """Create the ResourceClaims of PodGroups from their templates, as kube-controller-manager would.

    Returns the device objects with those claims, and all pods. A pod now names each claim that its group has too.
    """
    templates = {(one.meta.namespace, one.meta.name): one.spec for one in objects.templates}
    claims = {(one.meta.namespace, one.meta.name): one for one in objects.claims}
    shared = dict[tuple[str, str, PodResourceClaim], PodResourceClaim]()
    for group, entry in ((one.meta, entry) for one in groups for entry in one.device_claims):
        name, spec = entry.claim or f"{group.name}/{entry.name}", templates.get((group.namespace, entry.template))
        if spec is not None:
            claims.setdefault((group.namespace, name), ResourceClaim(Meta(name, group.namespace), spec))
        if entry.template and (group.namespace, name) in claims:
            shared[group.namespace, group.name, replace(entry, claim="")] = replace(entry, claim=name)

    def sharing(pod: Pod) -> Pod:
        entries = (shared.get((pod.meta.namespace, pod.gang, entry), entry) for entry in pod.device_claims)
        return replace(pod, device_claims=tuple(entries)) if pod.gang and pod.device_claims else pod

    return replace(objects, claims=tuple(claims.values())), tuple(map(sharing, pods))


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


class _Domain(msgspec.Struct):
    metadata: WireMeta
    spec: _DomainSpec

    def model(self) -> ComputeDomain:
        return ComputeDomain(self.metadata.model(frozenset()), self.spec.channel.resource_claim_template.name)


compute_domain: Final = make_decoder(_Domain, _Domain.model)


def channel_templates(domains: Iterable[ComputeDomain]) -> Sequence[ResourceClaimTemplate]:
    """Return the ResourceClaimTemplates that NVIDIA's driver would create for the ComputeDomains."""
    spec = ResourceClaimSpec(((DeviceRequest("channel", COMPUTE_DOMAIN_CLASS),),))
    return [ResourceClaimTemplate(Meta(domain.template, domain.meta.namespace), spec) for domain in domains]


def as_v1(obj: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert an object of ``OLD_API``: requests gain the field ``exactly``, and devices lose ``basic``."""
    spec = mapping(obj, "spec")
    if "spec" in spec:  # a template
        return {**obj, "spec": as_v1(spec)}
    if isinstance(devices := spec.get("devices"), list):  # a slice
        devices = [{**one, **mapping(one, "basic")} if isinstance(one, Mapping) else one for one in devices]
    elif isinstance(requests := mapping(spec, "devices").get("requests"), list):
        devices = {**spec["devices"], "requests": [_with_exactly(request) for request in requests]}
    return {**obj, "spec": {**spec, "devices": devices}} if devices else obj


def _with_exactly(request: object) -> object:
    if not isinstance(request, Mapping) or not request.get("deviceClassName"):
        return request
    return {**request, "exactly": {field: value for field, value in request.items() if field != "name"}}
