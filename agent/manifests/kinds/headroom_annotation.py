"""Parses the NodePool annotation joinery.sh/headroom.

*Headroom* is free capacity that a pool keeps for pods that do not exist yet, so that they need not wait for a launch:

    joinery.sh/headroom: '[{replicas: 2, requests: {cpu: 1, memory: 2Gi}}]'

The API server does not validate annotations, so errors are found only here.
"""

from typing import Annotated

from pydantic import Field

from agent.manifests.validation.base_models import CrossFieldRule, SpecModel
from agent.manifests.validation.cron_schedules import Schedule
from agent.manifests.validation.error_messages import format_field_path
from agent.manifests.validation.string_formats import Between, BudgetDuration, Integer, Quantity
from agent.manifests.validation.validator import validate_object
from agent.manifests.validation.yaml_parser import YamlSyntaxError, parse_documents
from agent.model import names
from agent.model.durations import parse_duration
from agent.model.kubernetes import Headroom
from agent.model.quantity import parse_resources


class HeadroomEntry(SpecModel):
    """Room for pods of one size, always or within a window."""

    replicas: Annotated[Integer, Between(0, 1000)]
    """How many pods."""
    requests: dict[str, Quantity]
    """What each of them requests."""
    schedule: Schedule | None = None
    """When the window opens, as in a disruption budget."""
    duration: BudgetDuration | None = None
    """How long it stays open."""

    RULES = (
        CrossFieldRule(
            "schedule and duration must be set together",
            is_valid=lambda entry: (entry.schedule is None) == (entry.duration is None),
            reads=("schedule", "duration"),
        ),
    )


class _Annotation(SpecModel):
    # The annotation is a bare list, but the validator needs a model. ``path[1:]`` drops this field's name from errors.
    rooms: Annotated[tuple[HeadroomEntry, ...], Field(max_length=20)]


def parse_headroom(text: str) -> tuple[tuple[Headroom, ...], tuple[str, ...]]:
    """Parse the annotation's text, which is "" if it is absent. Return its entries and its error messages.

    If there is any error, no entries are returned, so the pool keeps no headroom.
    """
    if not text:
        return (), ()
    annotation_path = f"metadata.annotations[{names.HEADROOM}]"
    try:
        first_document = next(parse_documents(text), None)
    except YamlSyntaxError as error:
        return (), (f"{annotation_path}: {error}; no headroom is reserved",)

    result = validate_object(_Annotation, {"rooms": first_document})
    if result.value is None or result.errors:
        errors = tuple(
            f"{annotation_path}{format_field_path(path[1:])}: {message}; no headroom is reserved"
            for path, message in result.errors
        )
        return (), errors
    return tuple(map(_to_headroom, result.value.rooms)), ()


def _to_headroom(entry: HeadroomEntry) -> Headroom:
    return Headroom(
        replicas=entry.replicas,
        requests=parse_resources({**entry.requests, "pods": "1"}),  # each replica also counts against maxPods
        schedule=entry.schedule,
        duration_seconds=parse_duration(entry.duration) if entry.duration is not None else None,
    )
