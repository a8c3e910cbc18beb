"""Converts Events between their two API versions, which have different names for some fields.

Kubernetes serves the same Events under ``v1`` and under ``events.k8s.io/v1``. The simulated API server stores them all
in the ``v1`` form, and converts them when a client reads or writes the other version.
"""

from typing import Final

from agent.sim.apiserver.resources import Object, Resource

_EVENTS_API_FIELD_NAMES: Final = {
    "involvedObject": "regarding",
    "message": "note",
    "source": "deprecatedSource",
    "firstTimestamp": "deprecatedFirstTimestamp",
    "lastTimestamp": "deprecatedLastTimestamp",
    "count": "deprecatedCount",
    "reportingComponent": "reportingController",
}
"""Maps a field's name in ``v1`` to its name in ``events.k8s.io/v1``."""
_CORE_FIELD_NAMES: Final = {events_name: core_name for core_name, events_name in _EVENTS_API_FIELD_NAMES.items()}


def is_alternate_version(resource: Resource) -> bool:
    """Return whether the resource is ``events.k8s.io/v1``, the only one that is stored in another's collection."""
    return bool(resource.stored_as)


def from_stored_form(resource: Resource, event: Object) -> Object:
    """Return a stored ``v1`` Event in the form of ``resource``, the alternate version. The copy is shallow."""
    return _rename_fields(event, _EVENTS_API_FIELD_NAMES) | {"apiVersion": resource.api_version}


def to_stored_form(event: Object) -> Object:
    """Return an Event from ``events.k8s.io/v1`` in the ``v1`` form. The copy is shallow."""
    return _rename_fields(event, _CORE_FIELD_NAMES) | {"apiVersion": "v1"}


def _rename_fields(event: Object, new_names: dict[str, str]) -> Object:
    return {new_names.get(field, field): value for field, value in event.items()}
