"""Applies patches: JSON merge patch (RFC 7386), JSON patch (RFC 6902) and strategic merge patch.

Strategic merge patch is Kubernetes' own. It merges lists of objects by a key that depends on the field
(kubernetes.io/docs/tasks/manage-kubernetes-objects/update-api-object-kubectl-patch). The real API server takes the keys
from its Go types; here they are in a table.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any, Final

from agent.sim.apiserver.status_errors import bad_request, unprocessable

MERGE: Final = "application/merge-patch+json"
JSON_PATCH: Final = "application/json-patch+json"
STRATEGIC: Final = "application/strategic-merge-patch+json"

_MERGE_KEYS: Final[Mapping[str, str]] = {
    "containers": "name",
    "initContainers": "name",
    "ephemeralContainers": "name",
    "env": "name",
    "volumes": "name",
    "volumeMounts": "mountPath",
    "volumeDevices": "devicePath",
    "imagePullSecrets": "name",
    "secrets": "name",
    "hostAliases": "ip",
    "topologySpreadConstraints": "topologyKey",
    "resourceClaims": "name",
    "ownerReferences": "uid",
    "conditions": "type",
    "addresses": "type",
    "podIPs": "ip",
}
_PRIMITIVE: Final = frozenset({"finalizers"})
"""Lists of plain values that are merged rather than replaced."""
_DIRECTIVE: Final = "$patch"


def merge(target: Any, patch: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Return the target with a JSON merge patch (RFC 7386) applied. The target itself is not changed."""
    if not isinstance(patch, dict):
        return patch
    merged = dict(target) if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = merge(merged.get(key), value)
    return merged


def strategic(target: Any, patch: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Return the target with a strategic merge patch applied. The target itself is not changed."""
    if not isinstance(patch, dict):
        return patch
    if patch.get(_DIRECTIVE) == "replace":
        return {k: v for k, v in patch.items() if k != _DIRECTIVE}
    merged = dict(target) if isinstance(target, dict) else {}
    if "$retainKeys" in patch:
        merged = {k: v for k, v in merged.items() if k in patch["$retainKeys"]}
    for key, value in patch.items():
        if key.startswith("$deleteFromPrimitiveList/"):
            field = key.partition("/")[2]
            merged[field] = [v for v in merged.get(field) or () if v not in value]
        elif key.startswith("$"):
            continue
        elif value is None:
            merged.pop(key, None)
        elif isinstance(value, list):
            merged[key] = _merge_list(key, merged.get(key), value, patch)
        else:
            merged[key] = strategic(merged.get(key), value)
    return merged


def _merge_list(field: str, target: Any, patch: list[Any], around: Mapping[str, Any]) -> list[Any]:  # noqa: ANN401
    """Return a list field with a strategic merge patch applied; a list that cannot be merged is replaced.

    ``around`` is the patch of the enclosing object, whose ``$setElementOrder`` may order the result.
    """
    if field in _PRIMITIVE:
        existing = list(target or ())
        return existing + [v for v in patch if v not in existing]
    key = _merge_key(field, patch, target or ())
    if not key:
        return patch
    if any(isinstance(v, dict) and v.get(_DIRECTIVE) == "replace" for v in patch):
        return [v for v in patch if _DIRECTIVE not in v]
    merged: dict[Any, Any] = {v.get(key): v for v in target or ()}
    for value in patch:
        name = value.get(key)
        if value.get(_DIRECTIVE) == "delete":
            merged.pop(name, None)
        else:
            merged[name] = strategic(merged.get(name), value)
    order = [o.get(key) for o in around.get(f"$setElementOrder/{field}") or ()]
    places = {name: place for place, name in enumerate(order)}
    return sorted(merged.values(), key=lambda v: places.get(v.get(key), len(places))) if order else [*merged.values()]


def _merge_key(field: str, patch: Sequence[Any], target: Sequence[Any]) -> str:
    """Return the merge key of a list field, or an empty string if it has none.

    The key of ``ports`` depends on whether they are a container's or a Service's.
    """
    elements = [*patch, *target]
    if not all(isinstance(v, dict) for v in elements):
        return ""
    if field == "ports":
        return "containerPort" if any("containerPort" in v for v in elements) else "port"
    return _MERGE_KEYS.get(field, "")


def json_patch(target: Any, operations: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Return a copy of the target with a JSON patch (RFC 6902) applied.

    Raises a refusal (422) if an operation cannot be applied or a ``test`` fails.
    """
    if not isinstance(operations, list):
        raise bad_request("a JSON patch is a list of operations")
    document = copy.deepcopy(target)
    for operation in operations:
        try:
            document = _apply_operation(document, operation)
        except (KeyError, IndexError, ValueError, TypeError) as error:
            raise unprocessable(f"the JSON patch operation {operation} cannot be carried out: {error}") from error
    return document


def _apply_operation(document: Any, operation: dict[str, Any]) -> Any:  # noqa: ANN401 - any JSON value
    """Apply one JSON patch operation, in place where possible, and return the resulting document."""
    kind, path = operation["op"], _parse_pointer(operation["path"])
    if kind == "test":
        if _value_at(document, path) != operation.get("value"):
            raise ValueError("the test failed")
        return document
    if kind == "remove":
        _pop_at(document, path)
        return document
    if kind in {"move", "copy"}:
        source = _parse_pointer(operation["from"])
        value = _pop_at(document, source) if kind == "move" else copy.deepcopy(_value_at(document, source))
        return _insert_at(document, path, value)
    if kind == "replace":
        if not path:
            return operation["value"]
        # Unlike RFC 6902, Kubernetes allows replacing a member that does not exist.
        parent = _value_at(document, path[:-1])
        parent[_index(parent, path[-1])] = operation["value"]
        return document
    if kind == "add":
        return _insert_at(document, path, operation["value"])
    raise ValueError(f"{kind!r} is no operation")


def _parse_pointer(text: str) -> list[str]:
    if text and not text.startswith("/"):
        raise ValueError(f"{text!r} does not begin with a slash")
    return [part.replace("~1", "/").replace("~0", "~") for part in text.split("/")[1:]]


def _index(parent: Any, step: str) -> str | int:  # noqa: ANN401 - any JSON value
    return int(step) if isinstance(parent, list) else step


def _value_at(document: Any, path: list[str]) -> Any:  # noqa: ANN401 - any JSON value
    for step in path:
        document = document[_index(document, step)]
    return document


def _pop_at(document: Any, path: list[str]) -> Any:  # noqa: ANN401 - any JSON value
    parent = _value_at(document, path[:-1])
    return parent.pop(_index(parent, path[-1]))


def _insert_at(document: Any, path: list[str], value: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Insert the value at the path and return the document. With an empty path the value replaces the document."""
    if not path:
        return value
    parent = _value_at(document, path[:-1])
    if isinstance(parent, list):
        parent.insert(len(parent) if path[-1] == "-" else int(path[-1]), value)
    else:
        parent[path[-1]] = value
    return document
