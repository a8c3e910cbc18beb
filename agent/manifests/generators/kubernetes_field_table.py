"""Generates a table of the fields of Kubernetes' own objects, so that a plan need not import the Kubernetes client.

``make generate`` builds it from the models of the package ``kubernetes``, which follow the API's own description.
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
_LISTED: Final = re.compile(r"[Ll]ist\[(\w+)\]")
_AMOUNTS: Final = "ResourceList"


def api_fields() -> str:
    """Return the table as JSON, with one line for each type.

    Each field maps to the type of the object in it (``[]`` marks a list), or to null if its content is not checked.
    """
    from kubernetes.client import models  # noqa: PLC0415 - takes a second, and only `make generate` wants it

    types: dict[str, dict[str, str | None]] = {_AMOUNTS: dict.fromkeys(("cpu", "ephemeral-storage", "memory"))}
    waiting = [f"V1{kind}" for kind in KINDS]
    while waiting:
        name = waiting.pop()
        if name in types:
            continue
        model: Any = getattr(models, name)
        types[name] = {}
        for attribute, kind in model.openapi_types.items():
            listed = _LISTED.fullmatch(kind)
            inner = listed[1] if listed is not None else kind
            known = hasattr(models, inner) and attribute not in {"status", "managed_fields"}
            types[name][model.attribute_map[attribute]] = inner + "[]" * (listed is not None) if known else None
            if known:
                waiting.append(inner)
        if name.endswith("ResourceRequirements"):
            amounts: dict[str, str | None] = dict.fromkeys(("requests", "limits"), _AMOUNTS)
            types[name] = amounts | types[name] | amounts  # first, so that a misplaced cpu suggests requests
    lines = (f" {_json(name)}: {_json(types[name])}" for name in sorted(types))
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()
