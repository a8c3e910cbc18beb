"""Generates a table of the fields of Kubernetes' own kinds, with which `joinery plan` finds misspelled fields in files.

The table is built from the models of the package ``kubernetes``, which follow the API's own description. It is stored
as JSON, because that package is too slow to import for a plan. Each type maps its fields to their types:

    "V1PodSpec": {"affinity": "V1Affinity", "containers": "V1Container[]", "nodeName": null, ...}

``[]`` marks a list, and null a field whose content is not checked.
"""

import re
from typing import Any, Final

import msgspec

KINDS: Final = (
    "Pod",
    "Deployment",
    "ReplicaSet",
    "StatefulSet",
    "DaemonSet",
    "Job",
    "CronJob",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "PodDisruptionBudget",
    "StorageClass",
    "PriorityClass",
    "Namespace",
)
"""The kinds that a plan reads and that users write by hand."""
_LIST_TYPE: Final = re.compile(r"[Ll]ist\[(\w+)\]")
_UNCHECKED_ATTRIBUTES: Final = frozenset({"status", "managed_fields"})
"""Users do not write these."""
_RESOURCE_LIST: Final = "ResourceList"
"""A type that is added here for requests and limits. To the client, those are plain maps without known keys."""


def api_fields() -> str:
    """Return the table as JSON, with one line for each type that can be reached from ``KINDS``."""
    from kubernetes.client import models  # noqa: PLC0415 - takes a second, and only `make generate` needs it

    table: dict[str, dict[str, str | None]] = {_RESOURCE_LIST: dict.fromkeys(("cpu", "ephemeral-storage", "memory"))}
    unvisited_types = [f"V1{kind}" for kind in KINDS]
    while unvisited_types:
        type_name = unvisited_types.pop()
        if type_name in table:
            continue
        model: Any = getattr(models, type_name)
        fields: dict[str, str | None] = {}
        if type_name.endswith("ResourceRequirements"):
            # "requests" comes first, so that it is the suggestion for a misplaced cpu.
            fields = {"requests": _RESOURCE_LIST, "limits": _RESOURCE_LIST}
        for attribute, attribute_type in model.openapi_types.items():
            field_name = model.attribute_map[attribute]
            if field_name in fields:
                continue
            list_match = _LIST_TYPE.fullmatch(attribute_type)
            item_type = list_match[1] if list_match else attribute_type
            is_object = hasattr(models, item_type)
            if is_object and attribute not in _UNCHECKED_ATTRIBUTES:
                fields[field_name] = f"{item_type}[]" if list_match else item_type
                unvisited_types.append(item_type)
            else:
                fields[field_name] = None
        table[type_name] = fields

    lines = (f" {_json(type_name)}: {_json(table[type_name])}" for type_name in sorted(table))
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()
