"""Converts the parts that all kinds of manifests share: metadata, validation errors, conditions and resources.

One invalid object must not stop the daemon, so nothing here raises for a user's mistake.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import msgspec

from agent.manifests.kinds.metadata import Condition as ManifestCondition
from agent.manifests.validation.error_messages import FieldPath, format_field_path
from agent.model.kubernetes import Condition, Meta
from agent.model.quantity import QuantityError, parse_resources
from agent.model.resources import ZERO, Resources


def meta_of(obj: Mapping[str, Any]) -> Meta:
    """Return the metadata of an unvalidated object. If any field is invalid, only name and UID are kept."""
    metadata = obj.get("metadata")
    raw: Mapping[str, Any] = metadata if isinstance(metadata, Mapping) else {}
    fields = {
        "name": raw.get("name"),
        "namespace": raw.get("namespace"),
        "uid": raw.get("uid"),
        "resource_version": raw.get("resourceVersion"),
        "generation": raw.get("generation"),
        "created_at": raw.get("creationTimestamp"),
        "deleted_at": raw.get("deletionTimestamp"),
        "labels": raw.get("labels"),
        "annotations": raw.get("annotations"),
        "finalizers": raw.get("finalizers"),
    }
    present_fields = {name: value for name, value in fields.items() if value is not None}
    try:
        return msgspec.convert(present_fields, Meta)
    except msgspec.ValidationError:
        return Meta(name=str(raw.get("name") or ""), uid=str(raw.get("uid") or ""))


def format_validation_errors(errors: tuple[tuple[FieldPath, str], ...]) -> tuple[str, ...]:
    """Format each validation error as ``path: message``, or as the message alone if it concerns the whole object."""
    return tuple(f"{format_field_path(path)}: {message}" if path else message for path, message in errors)


def conditions_of(conditions: tuple[ManifestCondition, ...]) -> tuple[Condition, ...]:
    """Convert the conditions of a status. An unset or negative observedGeneration becomes 0."""
    return tuple(
        Condition(
            condition.type,
            condition.status,
            condition.reason,
            condition.message,
            _parse_time(condition.last_transition_time),
            max(condition.observed_generation or 0, 0),
        )
        for condition in conditions
    )


def _parse_time(text: str | None) -> datetime | None:
    """Parse an RFC 3339 time. Returns None if it is absent or invalid."""
    try:
        return msgspec.convert(text, datetime | None)
    except msgspec.ValidationError:
        return None


def resources_of(amounts: Mapping[str, Any]) -> Resources:
    """Parse resource amounts. Returns ``ZERO`` if any is not a quantity; validation reports that error."""
    try:
        return parse_resources(dict(amounts))
    except QuantityError:
        return ZERO
