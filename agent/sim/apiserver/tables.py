"""Renders objects as the tables that ``kubectl get`` prints (meta.k8s.io/v1 Table).

kubectl does not choose the columns itself: it asks the API server for a table. A custom resource's columns come from
its CRD's ``additionalPrinterColumns``, and those of the common built-in kinds from ``_BUILT_IN_LAYOUTS``. Any other
kind shows only its name and age.
"""

import re
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple

from agent.model.times import parse_time
from agent.sim.apiserver.resources import Column, Object, Resource

_PATH_STEP: Final = re.compile(
    r"\.((?:[^.\[\\]|\\.)+)"  # .field, in which a backslash escapes the next character
    r'|\[\?\(@\.(\w+)\s*==\s*["\']([^"\']*)["\']\)\]'  # [?(@.field=="value")]
    r"|\[(\d+|\*)\]"  # [0] or [*]
)
"""One step of a JSONPath. Its groups are the field, the filter's field and value, and the index."""
_NONE: Final = "<none>"
_UNKNOWN_AGE: Final = "<unknown>"
_ROLE_LABEL_PREFIX: Final = "node-role.kubernetes.io/"
_NAME_COLUMN: Final = Column("Name", ".metadata.name")
_AGE_COLUMN: Final = Column("Age", ".metadata.creationTimestamp", "date")


class _Layout(NamedTuple):
    """A whole table. ``_layout_of`` builds it from JSONPaths, or from a ``_KindLayout``."""

    columns: tuple[Column, ...]
    cells: Callable[[Object, datetime], list[Any]]
    """Given an object and the current time, returns one value for each of ``columns``, in the same order."""


_Cells = dict[str, Any]
"""The values of one row, by the name of their column."""


class _KindLayout(NamedTuple):
    """The part of a built-in kind's table between the name and the age."""

    columns: tuple[Column, ...]
    cells_by_column: Callable[[Object, datetime], _Cells]
    """Must return a value for the name of each of ``columns``, whose ``path`` is not used."""


def is_requested(accept: str) -> bool:
    """Return whether an Accept header asks for a table."""
    return "as=Table" in accept


def partial_object_metadata(obj: Object) -> Object:
    """Return only the object's metadata, which is all that kubectl needs for the columns it adds itself."""
    return {"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": obj["metadata"]}


def render_table(
    resource: Resource,
    objects: Sequence[Object],
    resource_version: str,
    now: datetime,
    row_object: Callable[[Object], Object] = partial_object_metadata,
) -> Object:
    """Return a Table with one row for each object. ``row_object`` gives the form in which a row includes its object."""
    layout = _layout_of(resource)
    rows = [{"cells": layout.cells(obj, now), "object": row_object(obj)} for obj in objects]
    return {
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": {"resourceVersion": resource_version},
        "columnDefinitions": [_column_definition(column) for column in layout.columns],
        "rows": rows,
    }


def _column_definition(column: Column) -> Object:
    return {
        "name": column.name,
        "type": column.type,
        "format": "name" if column.name == "Name" else "",
        "priority": column.priority,
        "description": "",
    }


def _layout_of(resource: Resource) -> _Layout:
    """Return the layout of the resource's whole table, including the name and the age."""
    if resource.columns:
        # As in Kubernetes, a CRD that has printer columns has to list the age itself.
        return _json_path_layout((_NAME_COLUMN, *resource.columns))
    if resource.is_custom or resource.kind not in _BUILT_IN_LAYOUTS:
        return _json_path_layout((_NAME_COLUMN, _AGE_COLUMN))

    kind_layout = _BUILT_IN_LAYOUTS[resource.kind]

    def cells(obj: Object, now: datetime) -> list[Any]:
        cells_by_column = kind_layout.cells_by_column(obj, now)
        kind_cells = [cells_by_column[column.name] for column in kind_layout.columns]
        return [obj["metadata"]["name"], *kind_cells, _cell(obj, _AGE_COLUMN, now)]

    return _Layout((_NAME_COLUMN, *kind_layout.columns, _AGE_COLUMN), cells)


def _json_path_layout(columns: tuple[Column, ...]) -> _Layout:
    """Return a layout that reads each cell from its column's ``path``."""
    return _Layout(columns, lambda obj, now: [_cell(obj, column, now) for column in columns])


def _cell(obj: Object, column: Column, now: datetime) -> Any:  # noqa: ANN401 - any JSON value
    """Return the object's value for a column; a date is shown as an age."""
    value = _value_at(obj, column.path)
    if column.type == "date":
        return _format_age(value, now) if value else _UNKNOWN_AGE
    return value


def _value_at(obj: Any, json_path: str) -> Any:  # noqa: ANN401 - any JSON value
    """Return the value at a JSONPath of the kind that printer columns use, or None if there is none.

    A filter gives the first item that matches. The index ``*`` is not supported, and gives None.
    """
    value = obj
    for step in _PATH_STEP.finditer(json_path):
        field, filter_field, filter_value, index = step.groups()
        if field is not None:
            value = value.get(field.replace("\\", "")) if isinstance(value, dict) else None
        elif filter_field is not None:
            value = _first_item_with(value, filter_field, filter_value)
        elif isinstance(value, list):
            has_item = index != "*" and int(index) < len(value)
            value = value[int(index)] if has_item else None
    return value


def _first_item_with(items: object, field: str, value: str) -> Object | None:
    """Return the first item whose field has this value, or None if there is none or ``items`` is not a list."""
    if not isinstance(items, list):
        return None
    for item in items:
        if isinstance(item, dict) and item.get(field) == value:
            return item
    return None


def _format_age(timestamp: str | None, now: datetime) -> str:
    """Format the time since a timestamp as kubectl does: ``45s``, ``3m20s``, ``2d``, or ``<unknown>``."""
    moment = parse_time(timestamp or "")
    if moment is None:
        return _UNKNOWN_AGE
    seconds = max(0, int((now - moment).total_seconds()))
    minutes = seconds // 60
    hours = seconds // 3600
    if seconds < 2 * 60:
        return f"{seconds}s"
    if minutes < 10:  # noqa: PLR2004 - kubectl's own thresholds
        return f"{minutes}m{seconds % 60}s" if seconds % 60 else f"{minutes}m"
    if hours < 3:  # noqa: PLR2004
        return f"{minutes}m"
    if hours < 48:  # noqa: PLR2004
        return f"{hours}h"
    return f"{hours // 24}d"


# The cells of the built-in kinds


def _pod_cells(pod: Object, _: datetime) -> _Cells:
    spec = pod["spec"]
    status = pod.get("status") or {}
    container_statuses = status.get("containerStatuses") or ()
    ready_count = sum(1 for container in container_statuses if container.get("ready"))
    restart_count = sum(container.get("restartCount", 0) for container in container_statuses)
    container_count = len(spec.get("containers") or ())
    if "deletionTimestamp" in pod["metadata"]:
        status_text = "Terminating"
    else:
        status_text = status.get("reason") or status.get("phase", "")
    return {
        "Ready": f"{ready_count}/{container_count}",
        "Status": status_text,
        "Restarts": str(restart_count),
        "Ip": status.get("podIP") or _NONE,
        "Node": spec.get("nodeName") or _NONE,
    }


def _node_cells(node: Object, _: datetime) -> _Cells:
    status = node.get("status") or {}
    ready_status = _value_at(status, '.conditions[?(@.type=="Ready")].status')
    if ready_status:
        status_text = {"True": "Ready", "False": "NotReady"}.get(ready_status, "Unknown")
    else:
        status_text = "NotReady"
    if node["spec"].get("unschedulable"):
        status_text += ",SchedulingDisabled"

    labels = node["metadata"].get("labels") or {}
    roles = sorted(key.removeprefix(_ROLE_LABEL_PREFIX) for key in labels if key.startswith(_ROLE_LABEL_PREFIX))
    return {
        "Status": status_text,
        "Roles": ",".join(roles) or _NONE,
        "Version": _value_at(status, ".nodeInfo.kubeletVersion") or "",
        "Internal-Ip": _value_at(status, '.addresses[?(@.type=="InternalIP")].address') or _NONE,
    }


def _namespace_cells(namespace: Object, _: datetime) -> _Cells:
    return {"Status": namespace["status"]["phase"]}


def _secret_cells(secret: Object, _: datetime) -> _Cells:
    return {"Type": secret.get("type"), "Data": len(secret.get("data") or ())}


def _config_map_cells(config_map: Object, _: datetime) -> _Cells:
    return {"Data": len(config_map.get("data") or ())}


def _replica_cells(workload: Object, _: datetime) -> _Cells:
    status = workload.get("status") or {}
    return {
        "Desired": workload["spec"].get("replicas", 0),
        "Current": status.get("replicas", 0),
        "Ready": status.get("readyReplicas", 0),
    }


def _deployment_cells(deployment: Object, _: datetime) -> _Cells:
    status = deployment.get("status") or {}
    ready = f"{status.get('readyReplicas', 0)}/{deployment['spec'].get('replicas', 0)}"
    return {
        "Ready": ready,
        "Up-to-date": status.get("updatedReplicas", 0),
        "Available": status.get("availableReplicas", 0),
    }


def _daemon_set_cells(daemon_set: Object, _: datetime) -> _Cells:
    status = daemon_set.get("status") or {}
    return {
        "Desired": status.get("desiredNumberScheduled", 0),
        "Current": status.get("currentNumberScheduled", 0),
        "Ready": status.get("numberReady", 0),
    }


def _job_cells(job: Object, _: datetime) -> _Cells:
    status = job.get("status") or {}
    return {"Completions": f"{status.get('succeeded', 0)}/{job['spec'].get('completions', 1)}"}


def _pdb_cells(pdb: Object, _: datetime) -> _Cells:
    spec = pdb["spec"]
    status = pdb.get("status") or {}
    return {
        "Min Available": spec.get("minAvailable", "N/A"),
        "Max Unavailable": spec.get("maxUnavailable", "N/A"),
        "Allowed Disruptions": status.get("disruptionsAllowed", 0),
    }


def _lease_cells(lease: Object, _: datetime) -> _Cells:
    return {"Holder": (lease.get("spec") or {}).get("holderIdentity", "")}


def _csr_cells(csr: Object, _: datetime) -> _Cells:
    spec = csr["spec"]
    status = csr.get("status") or {}
    states = [condition["type"] for condition in status.get("conditions") or ()]
    if not states:
        states.append("Pending")
    if status.get("certificate"):
        states.append("Issued")
    return {"SignerName": spec["signerName"], "Requestor": spec.get("username", ""), "Condition": ",".join(states)}


def _event_cells(event: Object, now: datetime) -> _Cells:
    involved = event.get("involvedObject") or {}
    last_seen = event.get("lastTimestamp") or event.get("eventTime") or event["metadata"]["creationTimestamp"]
    return {
        "Last Seen": _format_age(last_seen, now),
        "Type": event.get("type", ""),
        "Reason": event.get("reason", ""),
        "Object": f"{involved.get('kind', '').lower()}/{involved.get('name', '')}",
        "Message": event.get("message", ""),
    }


def _columns(*names: str, wide: tuple[str, ...] = ()) -> tuple[Column, ...]:
    """Return text columns with these names, followed by the ``wide`` ones, which only ``-o wide`` shows."""
    default_columns = [Column(name, path="") for name in names]
    wide_columns = [Column(name, path="", priority=1) for name in wide]
    return (*default_columns, *wide_columns)


_BUILT_IN_LAYOUTS: Final[dict[str, _KindLayout]] = {
    "Pod": _KindLayout(_columns("Ready", "Status", "Restarts", wide=("Ip", "Node")), _pod_cells),
    "Node": _KindLayout(_columns("Status", "Roles", "Version", wide=("Internal-Ip",)), _node_cells),
    "Namespace": _KindLayout(_columns("Status"), _namespace_cells),
    "Secret": _KindLayout(_columns("Type", "Data"), _secret_cells),
    "ConfigMap": _KindLayout(_columns("Data"), _config_map_cells),
    "Deployment": _KindLayout(_columns("Ready", "Up-to-date", "Available"), _deployment_cells),
    "ReplicaSet": _KindLayout(_columns("Desired", "Current", "Ready"), _replica_cells),
    "StatefulSet": _KindLayout(_columns("Desired", "Current", "Ready"), _replica_cells),
    "DaemonSet": _KindLayout(_columns("Desired", "Current", "Ready"), _daemon_set_cells),
    "Job": _KindLayout(_columns("Completions"), _job_cells),
    "PodDisruptionBudget": _KindLayout(_columns("Min Available", "Max Unavailable", "Allowed Disruptions"), _pdb_cells),
    "Lease": _KindLayout(_columns("Holder"), _lease_cells),
    "CertificateSigningRequest": _KindLayout(_columns("SignerName", "Requestor", "Condition"), _csr_cells),
    "Event": _KindLayout(_columns("Last Seen", "Type", "Reason", "Object", "Message"), _event_cells),
}
"""The layouts of the common built-in kinds, by kind."""
