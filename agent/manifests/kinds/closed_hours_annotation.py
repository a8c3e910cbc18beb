"""Parses the NodePool annotation joinery.sh/closed, which lists times at which the pool should cost nothing.

While a pool is *closed*, it launches no nodes and its existing ones are removed. For example, on weekends:

    joinery.sh/closed: '[{schedule: "0 0 * * 6", duration: 48h}]'

The API server does not validate annotations, so errors are found only here.
"""

from typing import Annotated

from pydantic import Field

from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.cron_schedules import Schedule
from agent.manifests.validation.error_messages import format_field_path
from agent.manifests.validation.string_formats import BudgetDuration
from agent.manifests.validation.validator import validate_object
from agent.manifests.validation.yaml_parser import YamlSyntaxError, parse_documents
from agent.model import names
from agent.model.durations import parse_duration
from agent.model.kubernetes import ClosedWindow


class _Window(SpecModel):
    """A time at which the pool is closed."""

    schedule: Schedule
    """When the window opens, as in a disruption budget."""
    duration: BudgetDuration
    """How long it stays open."""


class _Annotation(SpecModel):
    # The annotation is a bare list, but the validator needs a model. ``path[1:]`` drops this field's name from errors.
    windows: Annotated[tuple[_Window, ...], Field(max_length=20)]


def parse_closed_windows(text: str) -> tuple[tuple[ClosedWindow, ...], tuple[str, ...]]:
    """Parse the annotation's text, which is "" if it is absent. Return its time windows and its error messages.

    If there is any error, no windows are returned, so the pool stays open.
    """
    if not text:
        return (), ()
    annotation_path = f"metadata.annotations[{names.CLOSED_WINDOWS}]"
    try:
        first_document = next(parse_documents(text), None)
    except YamlSyntaxError as error:
        return (), (f"{annotation_path}: {error}; the NodePool is not shut down",)

    result = validate_object(_Annotation, {"windows": first_document})
    if result.value is None or result.errors:
        errors = tuple(
            f"{annotation_path}{format_field_path(path[1:])}: {message}; the NodePool is not shut down"
            for path, message in result.errors
        )
        return (), errors
    windows = tuple(ClosedWindow(window.schedule, parse_duration(window.duration)) for window in result.value.windows)
    return windows, ()
