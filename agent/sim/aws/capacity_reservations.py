"""Simulates capacity reservations, which moto lacks: how many instances they hold, and which run in them.

As in EC2, an instance that targets a reservation runs there or not at all. One without a preference takes a place in
an open reservation of its type and zone, if there is one. One with the preference ``none`` never does.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final
from xml.etree import ElementTree as ET

import msgspec

from agent.sim.aws import moto_backends
from agent.sim.aws.query_protocol import AwsResponse, Form, document, element, local_name, numbered, query_error

OK = 200
_SPECIFICATION: Final = "CapacityReservationSpecification."
PREFERENCE: Final = f"{_SPECIFICATION}CapacityReservationPreference"
TARGET: Final = f"{_SPECIFICATION}CapacityReservationTarget.CapacityReservationId"
MARKET: Final = "InstanceMarketOptions.MarketType"
BLOCK: Final = "capacity-block"
INTERRUPTIBLE: Final = "interruptible-capacity-reservation"
_FIELDS: Final = {
    "owner-id": "owner",
    "state": "state",
    "instance-match-criteria": "criteria",
    "instance-type": "type",
    "availability-zone": "zone",
}
"""Maps each filter of DescribeCapacityReservations to the field of ``Reservation`` that it tests."""


class Reservation(msgspec.Struct, rename="camel"):
    """A capacity reservation, as tests define it."""

    id: str
    type: str
    zone: str
    count: int
    tags: dict[str, str] = {}
    owner: str = "123456789012"
    criteria: str = "targeted"
    state: str = "active"
    kind: str = "default"
    platform: str = "Linux/UNIX"
    end_date: str = ""
    interruptible: bool = False
    launch_status: str = ""
    """Only reservations of UltraServers have a launch status."""
    shown: int | None = None
    """The available count to report instead of the true one, because EC2's count can be slightly out of date."""

    @property
    def market(self) -> str:
        """The market type that a launch into this reservation must specify; empty for an ordinary one."""
        return BLOCK if self.kind == BLOCK else INTERRUPTIBLE if self.interruptible else ""


class SimulatedReservations:
    """The capacity reservations of a region. Every method is called with the layer's lock held."""

    def __init__(self, region: str) -> None:
        self._region = region
        self._reservations: dict[str, Reservation] = {}
        self._reservation_of: dict[str, str] = {}
        """The ID of the reservation that each instance runs in, by instance ID."""
        self._specifications: dict[str, Form] = {}
        """The CapacityReservationSpecification parameters that each instance was launched with, by instance ID."""

    def make(self, wanted: dict[str, Any]) -> None:
        """Add a reservation, or replace the one with the same ID."""
        made = msgspec.convert(wanted, Reservation)
        self._reservations[made.id] = made

    def clear(self) -> None:
        """Forget all reservations and their instances."""
        self._reservations.clear()
        self._reservation_of.clear()
        self._specifications.clear()

    def refusal(self, form: Form) -> tuple[str, str] | None:
        """Return EC2's error code and message if the launch's target reservation cannot take it, else None."""
        name = form.get(TARGET, "")
        if not name:
            return None
        made = self._reservations.get(name)
        if made is None:
            return "InvalidCapacityReservationId.NotFound", f"The capacity reservation '{name}' does not exist"
        if (form.get("InstanceType"), form.get("Placement.AvailabilityZone", made.zone)) != (made.type, made.zone):
            message = "The specified capacity reservation does not match the instance type and Availability Zone."
            return "InvalidParameterCombination", message
        if form.get(MARKET, "") != made.market:
            message = "The market type (purchasing) option is not valid. Choose a different market type and try again."
            return "InvalidParameterValue", message
        if made.state != "active" or self._available_count(made) < int(form.get("MaxCount", "1")):
            code = "InsufficientInstanceCapacity" if made.kind == BLOCK else "ReservationCapacityExceeded"
            return code, f"The capacity reservation '{name}' has no capacity left."
        return None

    def launched(self, instances: Iterable[str], form: Form) -> None:
        """Record new instances in the reservation that their launch targets, or else in a matching open one, if any."""
        for instance in instances:
            self._specifications[instance] = {k: v for k, v in form.items() if k.startswith(_SPECIFICATION)}
            name = form.get(TARGET) or self._matching_open_reservation(instance, form.get(PREFERENCE, "open"))
            if name:
                self._reservation_of[instance] = name

    def described(self, form: Form) -> AwsResponse:
        """Answer DescribeCapacityReservations with all reservations that match its IDs and filters, unpaged."""
        wanted = [v for k, v in sorted(form.items()) if k.startswith("CapacityReservationId.")]
        if unknown := [name for name in wanted if name not in self._reservations]:
            message = f"The capacity reservation '{unknown[0]}' does not exist"
            return query_error("InvalidCapacityReservationId.NotFound", message)
        filters = {f.get("Name", ""): _filter_values(f) for f in numbered(form, "Filter")}
        found = (
            made
            for name, made in sorted(self._reservations.items())
            if (not wanted or name in wanted) and all(_passes_filter(made, *one) for one in filters.items())
        )
        items = (self._reservation_item(made) for made in found)
        return document("DescribeCapacityReservations", element("capacityReservationSet", *items))

    def shown(self, answer: AwsResponse) -> AwsResponse:
        """Return a DescribeInstances answer with each instance's requested and actual reservation added."""
        if answer.status != OK or not self._specifications:
            return answer
        root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
        for item in (e for e in root.iter() if local_name(e) == "item"):
            instance = next((c.text or "" for c in item if local_name(c) == "instanceId"), "")
            if instance in self._specifications and any(local_name(c) == "imageId" for c in item):
                item.extend(self._instance_elements(instance))
        return AwsResponse(OK, ET.tostring(root, encoding="utf-8"), answer.content_type)

    def _instance_elements(self, instance: str) -> Iterator[ET.Element]:
        """Yield the XML elements for an instance's reservation specification, and for its active reservation if any."""
        asked = self._specifications[instance]
        target = [element("capacityReservationId", text=asked[TARGET])] if TARGET in asked else []
        yield element(
            "capacityReservationSpecification",
            element("capacityReservationPreference", text=asked.get(PREFERENCE, "open")),
            *([element("capacityReservationTarget", *target)] if target else []),
        )
        if (name := self._reservation_of.get(instance)) and self._reservations[name].state == "active":
            yield element("capacityReservationId", text=name)

    def _matching_open_reservation(self, instance: str, preference: str) -> str:
        """Return the ID of an open reservation that an instance without a target falls into, or an empty string."""
        found = next(i for i in moto_backends.instances_of(self._region) if i.id == instance)
        if preference != "open" or found.lifecycle == "spot":
            return ""
        place = (found.instance_type, found.placement.zone)
        fitting = (m for m in self._reservations.values() if m.criteria == "open" and (m.type, m.zone) == place)
        return next((m.id for m in fitting if m.state == "active" and self._available_count(m) > 0), "")

    def _available_count(self, made: Reservation) -> int:
        states = {i.id: i.state for i in moto_backends.instances_of(self._region)}
        live = {i for i, state in states.items() if state not in {"shutting-down", "terminated"}}
        return made.count - sum(name == made.id and i in live for i, name in self._reservation_of.items())

    def _reservation_item(self, made: Reservation) -> ET.Element:
        """Return a reservation as an XML item of DescribeCapacityReservations."""
        fields = {
            "capacityReservationId": made.id,
            "ownerId": made.owner,
            "instanceType": made.type,
            "instancePlatform": made.platform,
            "availabilityZone": made.zone,
            "tenancy": "default",
            "totalInstanceCount": str(made.count),
            "availableInstanceCount": str(max(self._available_count(made), 0) if made.shown is None else made.shown),
            "state": made.state,
            "instanceMatchCriteria": made.criteria,
            "endDateType": "limited" if made.end_date else "unlimited",
            "endDate": made.end_date,
            "reservationType": made.kind,
            "interruptible": "true" if made.interruptible else "false",
            "launchStatus": made.launch_status,
        }
        tags = (element("item", element("key", text=k), element("value", text=v)) for k, v in made.tags.items())
        return element("item", *(element(k, text=v) for k, v in fields.items() if v), element("tagSet", *tags))


def _filter_values(form: Form) -> set[str]:
    return {v for k, v in form.items() if k.startswith("Value.")}


def _passes_filter(made: Reservation, name: str, values: set[str]) -> bool:
    """Return whether a reservation passes the filter with this name and these values."""
    if name == "tag-key":
        return bool(values & made.tags.keys())
    if name.startswith("tag:"):
        return made.tags.get(name.removeprefix("tag:")) in values
    return getattr(made, _FIELDS[name]) in values
