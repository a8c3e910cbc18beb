"""Adds to a pod template what admission would add to its pods: LimitRange defaults, and a RuntimeClass's settings.

A pod that exists has been through admission. A pod that Joinery derives from a template has not, so without this step
it could be planned with too small requests, or for the wrong nodes.

Rules: kubernetes.io/docs/concepts/policy/limit-range, and kubernetes.io/docs/concepts/containers/runtime-class.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from agent import wire
from agent.manifests.kinds.shared_conversions import meta_of
from agent.model.kubernetes import Meta
from agent.snapshot.pod_templates import mapping_field
from agent.snapshot.server_defaults import encode_json

_Json = Mapping[str, Any]

_DEFAULT_REQUEST_FIELDS: Final = ("min", "max", "default", "defaultRequest")
"""The fields of a LimitRange that can supply a default request. Later ones take precedence, as in the API server."""


class LimitRange(msgspec.Struct, frozen=True):
    """A LimitRange, reduced to the requests that a container gets if it sets neither a request nor a limit."""

    meta: Meta
    requests: _Json
    """The quantities as they were written, by resource."""


class RuntimeClass(msgspec.Struct, frozen=True):
    """A RuntimeClass, as the fields ``overhead``, ``nodeSelector`` and ``tolerations`` that it adds to a pod's spec."""

    meta: Meta
    spec: _Json


def parse_limit_range(obj: _Json) -> LimitRange:
    """Parse a LimitRange. Raises ``WireDecodeError`` for an invalid quantity."""
    requests: dict[str, Any] = {}
    for limit in _mappings_in_list(mapping_field(obj, "spec"), "limits"):
        if limit.get("type") != "Container":
            continue
        for field in _DEFAULT_REQUEST_FIELDS:
            requests |= mapping_field(limit, field)
    _validate_pod_spec({"containers": [{"resources": {"requests": requests}}]})
    return LimitRange(meta_of(obj), requests)


def runtime_class(obj: _Json) -> RuntimeClass:
    """Parse a RuntimeClass. Raises ``WireDecodeError`` if what it adds would make a pod invalid."""
    overhead = mapping_field(mapping_field(obj, "overhead"), "podFixed")
    pod_spec = {**mapping_field(obj, "scheduling"), "overhead": overhead}
    _validate_pod_spec(pod_spec)
    return RuntimeClass(meta_of(obj), pod_spec)


def apply_admission(
    spec: _Json, namespace: str, limit_ranges: Iterable[LimitRange], runtime_classes: Iterable[RuntimeClass]
) -> _Json:
    """Return the spec that a pod in the namespace has after admission. The input is not changed."""
    admitted_spec = dict(spec)

    default_requests = _default_requests(limit_ranges, namespace)
    if default_requests:
        for field in ("containers", "initContainers"):
            if containers := _mappings_in_list(spec, field):
                admitted_spec[field] = [_with_default_requests(container, default_requests) for container in containers]

    for runtime in runtime_classes:
        if runtime.meta.name != spec.get("runtimeClassName"):
            continue
        admitted_spec["overhead"] = runtime.spec["overhead"]
        admitted_spec["nodeSelector"] = {
            **mapping_field(runtime.spec, "nodeSelector"),
            **mapping_field(spec, "nodeSelector"),
        }
        admitted_spec["tolerations"] = [
            *_mappings_in_list(spec, "tolerations"),
            *_mappings_in_list(runtime.spec, "tolerations"),
        ]
    return admitted_spec


def _default_requests(limit_ranges: Iterable[LimitRange], namespace: str) -> _Json:
    """Return the namespace's default request for each resource. Of several LimitRanges, the first by name wins."""
    in_namespace = (limits for limits in limit_ranges if limits.meta.namespace == namespace)
    defaults: dict[str, Any] = {}
    for limits in sorted(in_namespace, key=lambda limits: limits.meta.name):
        defaults = {**limits.requests, **defaults}
    return defaults


def _with_default_requests(container: _Json, defaults: _Json) -> _Json:
    """Return the container with the default of each resource for which it has neither a request nor a limit."""
    resources = mapping_field(container, "resources")
    limits = mapping_field(resources, "limits")
    # If a container sets only a limit, Kubernetes uses that as its request, and not the LimitRange's default.
    applicable_defaults = {resource: amount for resource, amount in defaults.items() if resource not in limits}
    requests = {**applicable_defaults, **mapping_field(resources, "requests")}
    return {**container, "resources": {**resources, "requests": requests}}


def _mappings_in_list(obj: _Json, field: str) -> list[_Json]:
    """Return those items of a list field that are mappings. A field that is not a list has none."""
    items = obj.get(field)
    if not isinstance(items, list):
        return []
    return [item for item in items if isinstance(item, Mapping)]


def _validate_pod_spec(spec: _Json) -> None:
    """Raise ``WireDecodeError`` if a pod with this spec could not be decoded."""
    wire.pod(encode_json({"metadata": {"name": "sample"}, "spec": spec}))
