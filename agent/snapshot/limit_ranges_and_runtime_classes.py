"""Adds to a pod template what the API server adds to its pods: the defaults of LimitRanges, and a RuntimeClass.

Rules: kubernetes.io/docs/concepts/policy/limit-range, and kubernetes.io/docs/concepts/containers/runtime-class.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from agent import wire
from agent.manifests.kinds.nodepool_to_model import meta_of
from agent.model.kubernetes import Meta
from agent.snapshot.pod_templates import mapping
from agent.snapshot.server_defaults import encoded

_Json = Mapping[str, Any]


class LimitRange(msgspec.Struct, frozen=True):
    """A LimitRange, reduced to what a container requests if it names neither a request nor a limit."""

    meta: Meta
    requests: _Json


class RuntimeClass(msgspec.Struct, frozen=True):
    """A RuntimeClass, as the fields ``overhead``, ``nodeSelector`` and ``tolerations`` that it adds to a pod's spec."""

    meta: Meta
    spec: _Json


def limit_range(obj: _Json) -> LimitRange:
    """Parse a LimitRange. Raises ``WireFault`` if an amount cannot be read."""
    requests = dict[str, Any]()
    for item in _items(mapping(obj, "spec"), "limits"):
        # The API server fills a missing defaultRequest from the default limit, else the maximum, else the minimum.
        for field in ("min", "max", "default", "defaultRequest") if item.get("type") == "Container" else ():
            requests |= mapping(item, field)
    _check({"containers": [{"resources": {"requests": requests}}]})
    return LimitRange(meta_of(obj), requests)


def runtime_class(obj: _Json) -> RuntimeClass:
    """Parse a RuntimeClass. Raises ``WireFault`` if a pod could not have what it adds."""
    spec = {**mapping(obj, "scheduling"), "overhead": mapping(mapping(obj, "overhead"), "podFixed")}
    _check(spec)
    return RuntimeClass(meta_of(obj), spec)


def admitted(spec: _Json, namespace: str, ranges: Iterable[LimitRange], classes: Iterable[RuntimeClass]) -> _Json:
    """Return the spec that a pod in the namespace has after admission. Of several LimitRanges, the first counts."""
    defaults, added = dict[str, Any](), dict[str, Any]()
    for one in sorted((one for one in ranges if one.meta.namespace == namespace), key=lambda one: one.meta.name):
        defaults = {**one.requests, **defaults}
    for field in ("containers", "initContainers"):
        if defaults and (containers := _items(spec, field)):
            added[field] = [_with_default_requests(container, defaults) for container in containers]
    for runtime in (one.spec for one in classes if one.meta.name == spec.get("runtimeClassName")):
        added["overhead"] = runtime["overhead"]
        added["nodeSelector"] = {**mapping(runtime, "nodeSelector"), **mapping(spec, "nodeSelector")}
        added["tolerations"] = [*_items(spec, "tolerations"), *_items(runtime, "tolerations")]
    return {**spec, **added}


def _with_default_requests(container: _Json, defaults: _Json) -> _Json:
    """Return the container with the default of each resource for which it has neither a request nor a limit."""
    resources = mapping(container, "resources")
    missing = {name: amount for name, amount in defaults.items() if name not in mapping(resources, "limits")}
    return {**container, "resources": {**resources, "requests": {**missing, **mapping(resources, "requests")}}}


def _items(obj: _Json, field: str) -> list[_Json]:
    found = obj.get(field)
    return [item for item in found if isinstance(item, Mapping)] if isinstance(found, list) else []


def _check(spec: _Json) -> None:
    wire.pod(encoded({"metadata": {"name": "sample"}, "spec": spec}))
