"""Applies the three kinds of patch that the simulated API server accepts.

* A JSON merge patch (RFC 7386) is a partial object. It replaces lists as a whole, and null deletes a field.
* A strategic merge patch is Kubernetes' extension of that. It merges some lists item by item, for example containers by
  their name, and has directives whose keys begin with ``$``. kube-apiserver takes the lists' merge keys from its Go
  types; here they are in ``_MERGE_KEY_BY_FIELD``.
* A JSON patch (RFC 6902) is a list of operations, each with a path.

Source: kubernetes.io/docs/tasks/manage-kubernetes-objects/update-api-object-kubectl-patch.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any, Final

from agent.sim.apiserver.status_errors import bad_request, patch_failed

# The content types of the three kinds of patch.
MERGE: Final = "application/merge-patch+json"
JSON_PATCH: Final = "application/json-patch+json"
STRATEGIC: Final = "application/strategic-merge-patch+json"

_MERGE_KEY_BY_FIELD: Final[Mapping[str, str]] = {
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
"""For each list of objects that is merged, the field that identifies an item. It applies in every kind."""
_MERGED_PRIMITIVE_LISTS: Final = frozenset({"finalizers"})
"""Lists of plain values that are merged rather than replaced."""
_PATCH_DIRECTIVE: Final = "$patch"
"""Its value ``replace`` replaces the enclosing object or list, and ``delete`` deletes the enclosing list item."""


def apply_merge_patch(target: Any, patch: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Return the target with a JSON merge patch applied. The result shares its unchanged parts with the target."""
    if not isinstance(patch, dict):
        return patch
    merged = dict(target) if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = apply_merge_patch(merged.get(key), value)
    return merged


def apply_strategic_merge_patch(target: Any, patch: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Return the target with a strategic merge patch applied. The result shares its unchanged parts with the target."""
    if not isinstance(patch, dict):
        return patch
    if patch.get(_PATCH_DIRECTIVE) == "replace":
        return {key: value for key, value in patch.items() if key != _PATCH_DIRECTIVE}

    merged = dict(target) if isinstance(target, dict) else {}
    if "$retainKeys" in patch:
        merged = {key: value for key, value in merged.items() if key in patch["$retainKeys"]}
    for key, value in patch.items():
        if key.startswith("$deleteFromPrimitiveList/"):
            _, _, field = key.partition("/")
            merged[field] = [item for item in merged.get(field) or () if item not in value]
        elif key.startswith("$"):
            continue  # the other directives are handled above, or in ``_merge_list``
        elif value is None:
            merged.pop(key, None)
        elif isinstance(value, list):
            merged[key] = _merge_list(key, merged.get(key) or (), value, parent_patch=patch)
        else:
            merged[key] = apply_strategic_merge_patch(merged.get(key), value)
    return merged


def _merge_list(
    field: str, target_items: Sequence[Any], patch_items: list[Any], parent_patch: Mapping[str, Any]
) -> list[Any]:
    """Return a list field with a strategic merge patch applied; a list that cannot be merged is replaced.

    ``parent_patch`` is the patch of the enclosing object, whose ``$setElementOrder`` may order the result.
    """
    if field in _MERGED_PRIMITIVE_LISTS:
        existing_items = list(target_items)
        return existing_items + [item for item in patch_items if item not in existing_items]
    merge_key = _merge_key(field, [*patch_items, *target_items])
    if merge_key is None:
        return patch_items

    # There is a merge key only if all items are objects.
    if any(item.get(_PATCH_DIRECTIVE) == "replace" for item in patch_items):
        return [item for item in patch_items if _PATCH_DIRECTIVE not in item]
    items_by_key: dict[Any, Any] = {item.get(merge_key): item for item in target_items}
    for item in patch_items:
        key = item.get(merge_key)
        if item.get(_PATCH_DIRECTIVE) == "delete":
            items_by_key.pop(key, None)
        else:
            items_by_key[key] = apply_strategic_merge_patch(items_by_key.get(key), item)

    merged_items = list(items_by_key.values())
    element_order = parent_patch.get(f"$setElementOrder/{field}")
    if element_order:
        positions = {item.get(merge_key): position for position, item in enumerate(element_order)}
        # Items that the directive does not list go to the end.
        merged_items.sort(key=lambda item: positions.get(item.get(merge_key), len(positions)))
    return merged_items


def _merge_key(field: str, items: Sequence[Any]) -> str | None:
    """Return the field that identifies the items of a list, or None if the list is not merged item by item."""
    if not all(isinstance(item, dict) for item in items):
        return None
    if field == "ports":
        # Both containers and Services have ports, with different keys.
        is_container = any("containerPort" in item for item in items)
        return "containerPort" if is_container else "port"
    return _MERGE_KEY_BY_FIELD.get(field)


def apply_json_patch(target: Any, operations: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Return a copy of the target with a JSON patch applied.

    Raises StatusError (422) if an operation cannot be applied or a ``test`` fails.
    """
    if not isinstance(operations, list):
        raise bad_request("a JSON patch is a list of operations")
    document = copy.deepcopy(target)
    for operation in operations:
        try:
            document = _apply_operation(document, operation)
        except (KeyError, IndexError, ValueError, TypeError) as error:
            raise patch_failed(f"the JSON patch operation {operation} cannot be carried out: {error}") from error
    return document


def _apply_operation(document: Any, operation: dict[str, Any]) -> Any:  # noqa: ANN401 - any JSON value
    """Apply one JSON patch operation, in place where possible, and return the resulting document.

    A missing field or a path that leads nowhere raises one of the built-in errors that ``apply_json_patch`` catches.
    """
    name = operation["op"]
    path = _parse_pointer(operation["path"])
    if name == "test":
        if _value_at(document, path) != operation.get("value"):
            raise ValueError("the test failed")
        return document
    if name == "remove":
        _pop_at(document, path)
        return document
    if name in {"move", "copy"}:
        source = _parse_pointer(operation["from"])
        if name == "move":
            value = _pop_at(document, source)
        else:
            value = copy.deepcopy(_value_at(document, source))
        return _insert_at(document, path, value)
    if name == "replace":
        return _replace_at(document, path, operation)
    if name == "add":
        return _insert_at(document, path, operation["value"])
    raise ValueError(f"{name!r} is no operation")


def _parse_pointer(pointer: str) -> list[str]:
    """Return the unescaped steps of a JSON pointer (RFC 6901). No steps means the whole document."""
    if pointer and not pointer.startswith("/"):
        raise ValueError(f"{pointer!r} does not begin with a slash")
    steps = pointer.split("/")[1:]
    # The RFC requires this order, so that ``~01`` becomes ``~1`` and not ``/``.
    return [step.replace("~1", "/").replace("~0", "~") for step in steps]


def _key_or_index(parent: object, step: str) -> str | int:
    return int(step) if isinstance(parent, list) else step


def _value_at(document: Any, path: list[str]) -> Any:  # noqa: ANN401 - any JSON value
    value = document
    for step in path:
        value = value[_key_or_index(value, step)]
    return value


def _pop_at(document: Any, path: list[str]) -> Any:  # noqa: ANN401 - any JSON value
    """Remove the value at the path from the document, and return that value."""
    parent = _value_at(document, path[:-1])
    return parent.pop(_key_or_index(parent, path[-1]))


def _replace_at(document: Any, path: list[str], operation: dict[str, Any]) -> Any:  # noqa: ANN401 - any JSON value
    """Put the operation's value at the path and return the document. With an empty path it replaces the document."""
    if not path:
        return operation["value"]
    # Unlike RFC 6902, Kubernetes allows replacing a member that does not exist.
    parent = _value_at(document, path[:-1])
    parent[_key_or_index(parent, path[-1])] = operation["value"]
    return document


def _insert_at(document: Any, path: list[str], value: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Insert the value at the path and return the document. With an empty path the value replaces the document."""
    if not path:
        return value
    parent = _value_at(document, path[:-1])
    last_step = path[-1]
    if not isinstance(parent, list):
        parent[last_step] = value
    elif last_step == "-":  # JSON pointer's name for the end of a list
        parent.append(value)
    else:
        parent.insert(int(last_step), value)
    return document
