"""The NodePool annotation joinery.sh/closed: times at which the pool buys nothing and gives up its nodes."""

from typing import Annotated

from pydantic import Field

from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.cron_schedules import Schedule
from agent.manifests.validation.error_messages import path_text
from agent.manifests.validation.string_formats import BudgetDuration
from agent.manifests.validation.validator import examine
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
    windows: Annotated[tuple[_Window, ...], Field(max_length=20)]


def parse_closed(text: str) -> tuple[tuple[ClosedWindow, ...], tuple[str, ...]]:
    """Parse the annotation ``joinery.sh/closed``, and return its time windows and its error messages.

    If there is any error, no windows are returned, so the pool stays open.
    """
    if not text:
        return (), ()
    at = f"metadata.annotations[{names.CLOSED_WINDOWS}]"
    try:
        examined = examine(_Annotation, {"windows": next(iter(parse_documents(text)), None)})
    except YamlSyntaxError as error:
        return (), (f"{at}: {error}; the pool stays open",)
    if examined.value is None or examined.faults:
        return (), tuple(f"{at}{path_text(place[1:])}: {what}; the pool stays open" for place, what in examined.faults)
    return tuple(
        ClosedWindow(window.schedule, parse_duration(window.duration)) for window in examined.value.windows
    ), ()
