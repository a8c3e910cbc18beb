"""The documents in which the simulated API server describes itself: groups, resources, version and OpenAPI.

kubectl does not work without them. It uses the discovery documents to map a name such as ``po`` to a path, and learns
from OpenAPI that the server validates fields. The documents are built for each request from the resources that are
served at that moment, so they include those of new CRDs.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from agent.sim.apiserver.resources import Object, Resource, singular

_RESOURCE_VERBS: Final = ("create", "delete", "deletecollection", "get", "list", "patch", "update", "watch")
_READ_AND_UPDATE_VERBS: Final = ("get", "patch", "update")
EMPTY_OPENAPI_V2: Final = b"\x0a\x032.0"
"""A protobuf document with only ``swagger: "2.0"``. kubectl applies no ``kind: List`` unless it can download this."""


class _Subresource(NamedTuple):
    name: str
    kind: str
    """The kind of the object that a client sends to the subresource."""
    verbs: tuple[str, ...]
    group: str = ""
    version: str = ""
    """If it is empty, discovery names neither group nor version, which means those of the parent resource."""


_SCALE: Final = _Subresource("scale", "Scale", _READ_AND_UPDATE_VERBS, "autoscaling", "v1")
_SUBRESOURCES_BY_KIND: Final[Mapping[str, tuple[_Subresource, ...]]] = {
    "Pod": (
        _Subresource("eviction", "Eviction", ("create",), "policy", "v1"),
        _Subresource("binding", "Binding", ("create",), "", "v1"),
    ),
    "ServiceAccount": (_Subresource("token", "TokenRequest", ("create",), "authentication.k8s.io", "v1"),),
    "CertificateSigningRequest": (_Subresource("approval", "CertificateSigningRequest", _READ_AND_UPDATE_VERBS),),
}
"""The subresources of built-in kinds, besides status and scale. The router serves only those that are listed here."""


class ReviewResource(NamedTuple):
    """A resource in version v1 whose objects are never stored. A client creates one only to read the response."""

    group: str
    plural: str
    kind: str


REVIEWS: Final = (
    ReviewResource("authentication.k8s.io", "selfsubjectreviews", "SelfSubjectReview"),
    ReviewResource("authorization.k8s.io", "selfsubjectaccessreviews", "SelfSubjectAccessReview"),
    ReviewResource("authorization.k8s.io", "subjectaccessreviews", "SubjectAccessReview"),
)


def api_versions(address: str) -> Object:
    """Return the document for /api. ``address`` is the server's ``host:port``."""
    return {
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": address}],
    }


def api_group_list(resources: Iterable[Resource]) -> Object:
    """Return the document for /apis, which lists every API group with its versions."""
    group_versions = [(resource.group, resource.version) for resource in resources]
    group_versions += [(review.group, "v1") for review in REVIEWS]

    versions_by_group: dict[str, list[str]] = {}
    for group, version in group_versions:
        if not group:
            continue  # the core group is described under /api
        versions = versions_by_group.setdefault(group, [])
        if version not in versions:
            versions.append(version)

    entries = [_group_entry(group, versions) for group, versions in versions_by_group.items()]
    return {"kind": "APIGroupList", "apiVersion": "v1", "groups": entries}


def _group_entry(group: str, versions: list[str]) -> Object:
    version_entries = [{"groupVersion": f"{group}/{version}", "version": version} for version in versions]
    return {"name": group, "versions": version_entries, "preferredVersion": version_entries[0]}


def api_group(resources: Iterable[Resource], group: str) -> Object | None:
    """Return the document for /apis/GROUP, or None if there is no such group."""
    entries: list[Object] = api_group_list(resources)["groups"]
    for entry in entries:
        if entry["name"] == group:
            return {"kind": "APIGroup", "apiVersion": "v1"} | entry
    return None


def api_resource_list(resources: Iterable[Resource], group: str, version: str) -> Object | None:
    """Return the document for /api/v1 or /apis/GROUP/VERSION, or None if no resource is served there."""
    entries: list[Object] = []
    for resource in resources:
        if resource.group == group and resource.version == version:
            entries.append(_resource_entry(resource))
            entries += [_subresource_entry(resource, subresource) for subresource in _subresources_of(resource)]
    for review in REVIEWS:
        if review.group == group and version == "v1":
            entries.append(_review_entry(review))
    if not entries:
        return None
    group_version = f"{group}/{version}" if group else version
    return {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": entries}


def _resource_entry(resource: Resource) -> Object:
    entry: Object = {
        "name": resource.plural,
        "singularName": singular(resource),
        "namespaced": resource.namespaced,
        "kind": resource.kind,
        "verbs": list(_RESOURCE_VERBS),
    }
    if resource.short_names:
        entry["shortNames"] = list(resource.short_names)
    if resource.categories:
        entry["categories"] = list(resource.categories)
    return entry


def has_subresource(resource: Resource, name: str) -> bool:
    """Return whether the resource has a subresource of this name, such as ``status``."""
    return any(subresource.name == name for subresource in _subresources_of(resource))


def _subresources_of(resource: Resource) -> list[_Subresource]:
    subresources = []
    if resource.has_status:
        subresources.append(_Subresource("status", resource.kind, _READ_AND_UPDATE_VERBS))
    if resource.scale is not None:
        subresources.append(_SCALE)
    # A CRD may reuse the name of a built-in kind.
    if not resource.is_custom:
        subresources += _SUBRESOURCES_BY_KIND.get(resource.kind, ())
    return subresources


def _subresource_entry(resource: Resource, subresource: _Subresource) -> Object:
    entry: Object = {
        "name": f"{resource.plural}/{subresource.name}",
        "singularName": "",
        "namespaced": resource.namespaced,
        "kind": subresource.kind,
        "verbs": list(subresource.verbs),
    }
    if subresource.version:
        entry["group"] = subresource.group
        entry["version"] = subresource.version
    return entry


def _review_entry(review: ReviewResource) -> Object:
    return {
        "name": review.plural,
        "singularName": review.kind.lower(),
        "namespaced": False,
        "kind": review.kind,
        "verbs": ["create"],
    }


def version_info(git_version: str) -> Object:
    """Return the document for /version. ``git_version`` is a Kubernetes version such as ``v1.36.3``."""
    major, minor, _ = git_version.removeprefix("v").split(".", 2)
    return {
        "major": major,
        "minor": minor,
        "gitVersion": git_version,
        "gitCommit": "0" * 40,
        "gitTreeState": "clean",
        "buildDate": "2026-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "none",
        "platform": "linux/amd64",
    }


def openapi_index(resources: Iterable[Resource]) -> Object:
    """Return the document for /openapi/v3, which links to the document of each group and version."""
    links = {}
    for resource in resources:
        prefix = resource.path_prefix
        links[prefix.lstrip("/")] = {"serverRelativeURL": f"/openapi/v3{prefix}?hash=0"}
    return {"paths": links}


def openapi_document(resources: Iterable[Resource], prefix: str) -> Object | None:
    """Return the OpenAPI document for a prefix such as ``/apis/apps/v1``, or None if no resource is served there.

    It declares that each resource's PATCH accepts ``fieldValidation``, and has the schemas of custom resources for
    `kubectl explain`. Built-in kinds have no schema here; kubectl knows their merge keys itself.
    """
    paths: dict[str, Any] = {}
    schemas: dict[str, Any] = {}
    for resource in resources:
        if resource.path_prefix != prefix:
            continue
        scope = "/namespaces/{namespace}" if resource.namespaced else ""
        paths[f"{prefix}{scope}/{resource.plural}/{{name}}"] = _openapi_operations(resource)
        schema: Mapping[str, Any] = resource.schema or {"type": "object"}
        schemas[_schema_name(resource)] = {**schema, "x-kubernetes-group-version-kind": [_group_version_kind(resource)]}
    if not paths:
        return None
    info = {"title": "Kubernetes", "version": "sandbox"}
    return {"openapi": "3.0.0", "info": info, "paths": paths, "components": {"schemas": schemas}}


def _schema_name(resource: Resource) -> str:
    return f"{resource.group or 'core'}.{resource.version}.{resource.kind}"


def _group_version_kind(resource: Resource) -> dict[str, str]:
    return {"group": resource.group, "version": resource.version, "kind": resource.kind}


def _openapi_operations(resource: Resource) -> Object:
    """Return the OpenAPI description of GET and PATCH on one object of the resource."""
    schema_reference = {"$ref": f"#/components/schemas/{_schema_name(resource)}"}
    responses = {"200": {"description": "OK", "content": {"application/json": {"schema": schema_reference}}}}
    shared_fields = {"x-kubernetes-group-version-kind": _group_version_kind(resource), "responses": responses}

    parameter_names = ("fieldManager", "fieldValidation", "dryRun")
    parameters = [{"name": name, "in": "query", "schema": {"type": "string"}} for name in parameter_names]
    patch_bodies = {
        f"application/{patch_type}-patch+json": {"schema": {"type": "object"}} for patch_type in ("json", "merge")
    }
    patch_fields = {"x-kubernetes-action": "patch", "parameters": parameters, "requestBody": {"content": patch_bodies}}
    return {"get": shared_fields | {"x-kubernetes-action": "get"}, "patch": shared_fields | patch_fields}
