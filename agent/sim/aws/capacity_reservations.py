"""Simulates EC2 capacity reservations, which moto lacks.

Tests create reservations through the admin path ``/_reservations``. This module rejects the launches that a reservation
cannot take, tracks which instance runs in which reservation, and adds that to EC2's responses. The rules are EC2's:

* An instance that targets a reservation runs in it, or is not launched.
* An on-demand instance without a target runs in an ``open`` reservation of its type and zone, if one has capacity.
* An instance with the preference ``none`` never runs in a reservation.

``run_instances`` calls ``check_launch`` before moto launches the instances, and ``record_launch`` afterward. A ``Form``
has the flat parameters of a request, such as ``Placement.AvailabilityZone``.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final
from xml.etree import ElementTree as ET

import msgspec

from agent.sim.aws import moto_backends
from agent.sim.aws.query_protocol import (
    OK,
    AwsResponse,
    Form,
    Rejection,
    child_text,
    descendants,
    element,
    filter_values,
    list_items,
    local_name,
    parse_xml,
    query_error,
    text_elements,
    with_xml_body,
    xml_response,
)

# Parameters of RunInstances
_SPECIFICATION_PREFIX: Final = "CapacityReservationSpecification."
_PREFERENCE_PARAMETER: Final = f"{_SPECIFICATION_PREFIX}CapacityReservationPreference"
TARGET_RESERVATION_PARAMETER: Final = f"{_SPECIFICATION_PREFIX}CapacityReservationTarget.CapacityReservationId"
MARKET_TYPE_PARAMETER: Final = "InstanceMarketOptions.MarketType"

# Values of the market type
CAPACITY_BLOCK: Final = "capacity-block"
INTERRUPTIBLE_RESERVATION: Final = "interruptible-capacity-reservation"

_FIELD_BY_FILTER: Final = {
    "owner-id": "owner",
    "state": "state",
    "instance-match-criteria": "criteria",
    "instance-type": "type",
    "availability-zone": "zone",
}
"""Maps each filter of DescribeCapacityReservations to the field of ``Reservation`` that it tests."""


class Reservation(msgspec.Struct, rename="camel"):
    """A capacity reservation, as tests post it. The field names are JSON keys."""

    id: str
    type: str
    """The instance type."""
    zone: str
    count: int
    """The total number of instances that it can hold."""
    tags: dict[str, str] = {}
    owner: str = "123456789012"
    criteria: str = "targeted"
    """EC2's InstanceMatchCriteria: ``targeted`` or ``open``."""
    state: str = "active"
    kind: str = "default"
    """EC2's ReservationType: ``default`` or ``capacity-block``."""
    platform: str = "Linux/UNIX"
    end_date: str = ""
    """Empty if it never ends. The date is only reported; the reservation does not expire by itself."""
    interruptible: bool = False
    launch_status: str = ""
    """Only reservations of UltraServers have a launch status."""
    shown: int | None = None
    """The available count to report instead of the true one, because EC2's count can be slightly out of date."""

    @property
    def market_type(self) -> str:
        """The market type that a launch into this reservation must specify; empty for an ordinary one."""
        if self.kind == CAPACITY_BLOCK:
            return CAPACITY_BLOCK
        return INTERRUPTIBLE_RESERVATION if self.interruptible else ""


class SimulatedReservations:
    """The capacity reservations of a region. Not thread-safe: callers hold the lock of ``SimulatedAws``."""

    def __init__(self, region: str) -> None:
        self._region = region
        self._reservations_by_id: dict[str, Reservation] = {}
        self._reservation_id_by_instance: dict[str, str] = {}
        """Terminated instances stay in here; ``_available_count`` skips them."""
        self._specification_by_instance: dict[str, Form] = {}
        """The CapacityReservationSpecification parameters of every launched instance, even if it had none."""

    def put(self, request: dict[str, Any]) -> None:
        """Add the ``Reservation`` in an admin request, or replace the one with the same ID."""
        reservation = msgspec.convert(request, Reservation)
        self._reservations_by_id[reservation.id] = reservation

    def clear(self) -> None:
        self._reservations_by_id.clear()
        self._reservation_id_by_instance.clear()
        self._specification_by_instance.clear()

    def check_launch(self, form: Form) -> Rejection | None:
        """Return EC2's error if a RunInstances request targets a reservation that cannot take it, else None."""
        reservation_id = form.get(TARGET_RESERVATION_PARAMETER, "")
        if not reservation_id:
            return None
        reservation = self._reservations_by_id.get(reservation_id)
        if reservation is None:
            return _not_found(reservation_id)

        zone = form.get("Placement.AvailabilityZone", reservation.zone)
        if form.get("InstanceType") != reservation.type or zone != reservation.zone:
            message = "The specified capacity reservation does not match the instance type and Availability Zone."
            return "InvalidParameterCombination", message
        if form.get(MARKET_TYPE_PARAMETER, "") != reservation.market_type:
            message = "The market type (purchasing) option is not valid. Choose a different market type and try again."
            return "InvalidParameterValue", message
        if reservation.state != "active" or self._available_count(reservation) < int(form.get("MaxCount", "1")):
            is_block = reservation.kind == CAPACITY_BLOCK
            code = "InsufficientInstanceCapacity" if is_block else "ReservationCapacityExceeded"
            return code, f"The capacity reservation '{reservation_id}' has no capacity left."
        return None

    def record_launch(self, instance_ids: Iterable[str], form: Form) -> None:
        """Put new instances into the reservation that their launch targets, or else into a matching open one.

        The instances must exist in moto, and the request must have passed ``check_launch``.
        """
        specification = {key: value for key, value in form.items() if key.startswith(_SPECIFICATION_PREFIX)}
        target_id = form.get(TARGET_RESERVATION_PARAMETER)
        preference = form.get(_PREFERENCE_PARAMETER, "open")
        for instance_id in instance_ids:
            self._specification_by_instance[instance_id] = specification
            reservation_id = target_id or self._find_open_reservation(instance_id, preference)
            if reservation_id:
                self._reservation_id_by_instance[instance_id] = reservation_id

    def describe(self, form: Form) -> AwsResponse:
        """Handle DescribeCapacityReservations. The response has all matches, and the server cuts it into pages."""
        requested_ids = [value for key, value in sorted(form.items()) if key.startswith("CapacityReservationId.")]
        for reservation_id in requested_ids:
            if reservation_id not in self._reservations_by_id:
                return query_error(*_not_found(reservation_id))

        filters = {ec2_filter.get("Name", ""): filter_values(ec2_filter) for ec2_filter in list_items(form, "Filter")}
        items = []
        for reservation_id, reservation in sorted(self._reservations_by_id.items()):
            if requested_ids and reservation_id not in requested_ids:
                continue
            if all(_passes_filter(reservation, name, values) for name, values in filters.items()):
                items.append(self._reservation_item(reservation))
        return xml_response("DescribeCapacityReservations", element("capacityReservationSet", *items))

    def with_reservations(self, response: AwsResponse) -> AwsResponse:
        """Return a DescribeInstances response with each instance's requested and actual reservation added."""
        if response.status != OK or not self._specification_by_instance:
            return response
        root = parse_xml(response)
        for item in descendants(root, "item"):
            instance_id = child_text(item, "instanceId")
            # Every list in the response consists of <item> elements. Only those of instances have an imageId.
            if instance_id in self._specification_by_instance and any(local_name(child) == "imageId" for child in item):
                item.extend(self._instance_elements(instance_id))
        return with_xml_body(response, root)

    def _instance_elements(self, instance_id: str) -> Iterator[ET.Element]:
        """Yield the XML for what the instance's launch requested, and for the active reservation that it runs in."""
        specification = self._specification_by_instance[instance_id]
        fields = [element("capacityReservationPreference", text=specification.get(_PREFERENCE_PARAMETER, "open"))]
        if TARGET_RESERVATION_PARAMETER in specification:
            target_id = element("capacityReservationId", text=specification[TARGET_RESERVATION_PARAMETER])
            fields.append(element("capacityReservationTarget", target_id))
        yield element("capacityReservationSpecification", *fields)

        reservation_id = self._reservation_id_by_instance.get(instance_id)
        if reservation_id and self._reservations_by_id[reservation_id].state == "active":
            yield element("capacityReservationId", text=reservation_id)

    def _find_open_reservation(self, instance_id: str, preference: str) -> str:
        """Return the ID of the open reservation that takes an instance without a target, or "" if none does."""
        instance = moto_backends.find_instance(self._region, instance_id)
        assert instance is not None
        if preference != "open" or instance.lifecycle == "spot":
            return ""
        for reservation in self._reservations_by_id.values():
            is_open = reservation.criteria == "open" and reservation.state == "active"
            matches = reservation.type == instance.instance_type and reservation.zone == instance.placement.zone
            if is_open and matches and self._available_count(reservation) > 0:
                return reservation.id
        return ""

    def _available_count(self, reservation: Reservation) -> int:
        """Return how many more instances fit. It is negative if a test has shrunk the reservation below its use."""
        live_ids = {
            instance.id
            for instance in moto_backends.all_instances(self._region)
            if instance.state not in {"shutting-down", "terminated"}
        }
        used_count = sum(
            reservation_id == reservation.id and instance_id in live_ids
            for instance_id, reservation_id in self._reservation_id_by_instance.items()
        )
        return reservation.count - used_count

    def _reservation_item(self, reservation: Reservation) -> ET.Element:
        """Return a reservation as an XML item of DescribeCapacityReservations. Empty fields are left out."""
        available_count = reservation.shown
        if available_count is None:
            available_count = max(self._available_count(reservation), 0)
        fields = {
            "capacityReservationId": reservation.id,
            "ownerId": reservation.owner,
            "instanceType": reservation.type,
            "instancePlatform": reservation.platform,
            "availabilityZone": reservation.zone,
            "tenancy": "default",
            "totalInstanceCount": str(reservation.count),
            "availableInstanceCount": str(available_count),
            "state": reservation.state,
            "instanceMatchCriteria": reservation.criteria,
            "endDateType": "limited" if reservation.end_date else "unlimited",
            "endDate": reservation.end_date,
            "reservationType": reservation.kind,
            "interruptible": "true" if reservation.interruptible else "false",
            "launchStatus": reservation.launch_status,
        }
        set_fields = {name: value for name, value in fields.items() if value}
        tags = [
            element("item", element("key", text=key), element("value", text=value))
            for key, value in reservation.tags.items()
        ]
        return element("item", *text_elements(set_fields), element("tagSet", *tags))


def _not_found(reservation_id: str) -> Rejection:
    return "InvalidCapacityReservationId.NotFound", f"The capacity reservation '{reservation_id}' does not exist"


def _passes_filter(reservation: Reservation, name: str, values: set[str]) -> bool:
    """Return whether the reservation passes one filter. Raises ``KeyError`` for a filter that is not simulated."""
    if name == "tag-key":
        return bool(values & reservation.tags.keys())
    if name.startswith("tag:"):
        return reservation.tags.get(name.removeprefix("tag:")) in values
    return getattr(reservation, _FIELD_BY_FILTER[name]) in values
