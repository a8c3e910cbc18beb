"""The NodePool annotation joinery.sh/headroom: room that the pool keeps for pods that do not exist yet."""

from typing import Annotated

from pydantic import Field

from agent.manifests.validation.base_models import CrossFieldRule, SpecModel
from agent.manifests.validation.cron_schedules import Schedule
from agent.manifests.validation.error_messages import path_text
from agent.manifests.validation.string_formats import Between, BudgetDuration, Quantity, Whole
from agent.manifests.validation.validator import examine
from agent.manifests.validation.yaml_parser import YamlSyntaxError, parse_documents
from agent.model import names
from agent.model.durations import parse_duration
from agent.model.kubernetes import Headroom
from agent.model.quantity import parse_resources


class Room(SpecModel):
    """Room for pods of one size, always or within a window."""

    replicas: Annotated[Whole, Between(0, 1000)]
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
            holds=lambda room: (room.schedule is None) == (room.duration is None),
            reads=("schedule", "duration"),
        ),
    )


class _Annotation(SpecModel):
    rooms: Annotated[tuple[Room, ...], Field(max_length=20)]


def parse_headroom(text: str) -> tuple[tuple[Headroom, ...], tuple[str, ...]]:
    """Parse the text of the headroom annotation. Returns its entries and the error messages.

    If there is any error, no entries are returned, so the pool keeps no headroom.
    """
    if not text:
        return (), ()
    at = f"metadata.annotations[{names.HEADROOM}]"
    try:
        examined = examine(_Annotation, {"rooms": next(iter(parse_documents(text)), None)})
    except YamlSyntaxError as error:
        return (), (f"{at}: {error}; no room is kept",)
    if examined.value is None or examined.faults:
        return (), tuple(f"{at}{path_text(place[1:])}: {what}; no room is kept" for place, what in examined.faults)
    return tuple(map(_headroom, examined.value.rooms)), ()


def _headroom(room: Room) -> Headroom:
    return Headroom(
        replicas=room.replicas,
        requests=parse_resources({**room.requests, "pods": "1"}),
        schedule=room.schedule,
        duration_seconds=parse_duration(room.duration) if room.duration is not None else None,
    )
