"""Simulates the notices with which EC2 and AWS Health announce that an instance is about to be lost.

Joinery learns of spot interruptions, rebalance recommendations, scheduled maintenance and state changes in two ways:
from EventBridge events in an SQS queue, and by polling EC2's Describe calls. Moto produces neither. A test triggers a
notice with ``POST /_instances/<id>/<notice>``, and this module makes it visible to both.

Every queue gets every event, just as the rules of Joinery's Terraform module forward the events of all instances in
the account.
"""

import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from typing import Any, Final
from uuid import uuid4
from xml.etree import ElementTree as ET

import msgspec

from agent.sim.aws import moto_backends
from agent.sim.aws.instance_states import STATUS_CHECK_BY_FILTER, spot_request_id_of
from agent.sim.aws.query_protocol import (
    OK,
    AwsResponse,
    Form,
    child_text,
    descendants,
    element,
    filter_values,
    list_items,
    parse_xml,
    query_error,
    text_elements,
    with_xml_body,
    xml_response,
)

ACCOUNT: Final = "123456789012"
"""The ID of the simulated account, which is moto's default."""
_SPOT_WARNING_SECONDS: Final = 120.0
_MAINTENANCE_DURATION: Final = timedelta(hours=2)
_EVENT_CODE_FILTER: Final = "event.code"
"""A filter of DescribeInstanceStatus that moto does not support."""


class NoticeOptions(msgspec.Struct, forbid_unknown_fields=True):
    """The JSON body of a request for a notice."""

    seconds: float = _SPOT_WARNING_SECONDS
    """For ``interrupt`` and ``reclaim``: the time until the instance is terminated."""
    code: str = "instance-retirement"
    """For ``schedule``: the code of the event."""
    days: float = 14.0
    """For ``schedule``: the time until the event starts. It is only announced; nothing happens at that time."""


class ScheduledEvent(msgspec.Struct, frozen=True):
    """Scheduled maintenance of an instance, as DescribeInstanceStatus reports it."""

    code: str
    starts_at: datetime


class NoticeSender:
    """Sends notices to the SQS queues, and terminates interrupted instances when their time is up.

    Not thread-safe: callers hold the lock of ``SimulatedAws``.
    """

    def __init__(
        self, region: str, terminate: Callable[[str], None], get_message_delay_seconds: Callable[[], float]
    ) -> None:
        self._region = region
        self._terminate = terminate
        self._get_message_delay_seconds = get_message_delay_seconds
        self._event_count = 0
        # These three are keyed by instance ID.
        self._announced_states: dict[str, str] = {}  # the state in the instance's last state-change event
        self._terminate_at: dict[str, float] = {}  # in seconds of time.monotonic
        self._scheduled_events: dict[str, ScheduledEvent] = {}
        self._senders_by_notice: dict[str, Callable[[str, NoticeOptions], None]] = {
            "interrupt": self._send_spot_interruption,
            "rebalance": self._send_rebalance_recommendation,
            "reclaim": self._send_reservation_interruption,
            "schedule": self._send_scheduled_event,
        }

    def clear(self) -> None:
        self._announced_states.clear()
        self._terminate_at.clear()
        self._scheduled_events.clear()

    def tick(self) -> None:
        """Terminate the running instances whose warning period has ended, and send an event for every change of state.

        An instance that is not running when its warning period ends is left alone for good.
        There is no timer: the server calls this after each call, and repeatedly while a ReceiveMessage call waits.
        """
        due_ids = [instance_id for instance_id, due_at in self._terminate_at.items() if due_at <= time.monotonic()]
        for instance_id in due_ids:
            del self._terminate_at[instance_id]
            if self._announced_states.get(instance_id) == "running":
                self._terminate(instance_id)

        for instance in moto_backends.all_instances(self._region):
            if self._announced_states.get(instance.id) != instance.state:
                self._announced_states[instance.id] = instance.state
                self._send_ec2_event("EC2 Instance State-change Notification", instance.id, {"state": instance.state})

    def send(self, instance_id: str, notice: str, options: dict[str, Any]) -> None:
        """Send the notice ``interrupt``, ``rebalance``, ``reclaim`` or ``schedule``, with ``NoticeOptions`` as JSON.

        Raises ``LookupError`` for an unknown instance or notice.
        """
        if moto_backends.find_instance(self._region, instance_id) is None:
            raise LookupError(f"there is no instance {instance_id!r}")
        if notice not in self._senders_by_notice:
            raise LookupError(f"there is no notice {notice!r}; there are {', '.join(self._senders_by_notice)}")
        self._senders_by_notice[notice](instance_id, msgspec.convert(options, NoticeOptions))

    def describe_instance_status(self, form: Form, call_moto: Callable[[Form], AwsResponse]) -> AwsResponse:
        """Return moto's DescribeInstanceStatus response with the scheduled events added, and their filter applied.

        The filters on status checks are not applied. That is left to ``InstanceStateMachine.with_status_checks``.
        """
        accepted_codes = _values_of_filter(form, _EVENT_CODE_FILTER)
        response = call_moto(_without_filters(form, {_EVENT_CODE_FILTER, *STATUS_CHECK_BY_FILTER}))
        if response.status != OK or not (accepted_codes or self._scheduled_events):
            return response

        root = parse_xml(response)
        for status_set in list(descendants(root, "instanceStatusSet")):
            for item in list(status_set):
                event = self._scheduled_events.get(child_text(item, "instanceId"))
                has_accepted_event = event is not None and event.code in accepted_codes
                if accepted_codes and not has_accepted_event:
                    status_set.remove(item)
                elif event is not None:
                    item.append(element("eventsSet", _event_item(event)))
        return with_xml_body(response, root)

    def describe_spot_requests(self, form: Form) -> AwsResponse:
        """List one request for each live spot instance; moto creates none. Only ``status-code`` is filtered on."""
        accepted_codes = _values_of_filter(form, "status-code")
        items = [
            _spot_request_item(instance_id, status_code)
            for instance_id, status_code in self._spot_statuses()
            if not accepted_codes or status_code in accepted_codes
        ]
        return xml_response("DescribeSpotInstanceRequests", element("spotInstanceRequestSet", *items))

    def cancel_spot_requests(self, form: Form) -> AwsResponse:
        """Report the requests as canceled, but change nothing. In EC2, too, the instances keep running."""
        request_ids = [value for key, value in form.items() if key.startswith("SpotInstanceRequestId.")]
        known_ids = {spot_request_id_of(instance_id) for instance_id, _ in self._spot_statuses()}
        if unknown_ids := set(request_ids) - known_ids:
            message = f"The request '{min(unknown_ids)}' does not exist"
            return query_error("InvalidSpotInstanceRequestID.NotFound", message)
        items = [
            element("item", element("spotInstanceRequestId", text=request_id), element("state", text="cancelled"))
            for request_id in request_ids
        ]
        return xml_response("CancelSpotInstanceRequests", element("spotInstanceRequestSet", *items))

    def _spot_statuses(self) -> Iterator[tuple[str, str]]:
        """Yield the ID of each pending or running spot instance, with the status code of its request."""
        for instance in moto_backends.all_instances(self._region):
            if instance.lifecycle == "spot" and instance.state in {"pending", "running"}:
                status_code = "marked-for-termination" if instance.id in self._terminate_at else "fulfilled"
                yield instance.id, status_code

    def _send_spot_interruption(self, instance_id: str, options: NoticeOptions) -> None:
        """Send a spot interruption warning, and schedule the instance's termination."""
        self._terminate_at[instance_id] = time.monotonic() + options.seconds
        self._send_ec2_event("EC2 Spot Instance Interruption Warning", instance_id, {"instance-action": "terminate"})

    def _send_rebalance_recommendation(self, instance_id: str, _options: NoticeOptions) -> None:
        self._send_ec2_event("EC2 Instance Rebalance Recommendation", instance_id, {})

    def _send_reservation_interruption(self, instance_id: str, options: NoticeOptions) -> None:
        """Warn that an interruptible capacity reservation is reclaimed, and schedule the instance's termination."""
        self._terminate_at[instance_id] = time.monotonic() + options.seconds
        detail = {
            "instance-action": "terminate",
            "instance-termination-time": _timestamp(datetime.now(UTC) + timedelta(seconds=options.seconds)),
            "azId": "apne2-az1",
        }
        detail_type = "EC2 Interruptible Capacity Reservation Instance Interruption Warning"
        self._send_ec2_event(detail_type, instance_id, detail)

    def _send_scheduled_event(self, instance_id: str, options: NoticeOptions) -> None:
        """Record a scheduled event for an instance, such as its retirement, and send the AWS Health event for it."""
        now = datetime.now(UTC)
        starts_at = now + timedelta(days=options.days)
        self._scheduled_events[instance_id] = ScheduledEvent(options.code, starts_at)
        event_type = f"AWS_EC2_{options.code.replace('-', '_').upper()}_SCHEDULED"
        detail = {
            "eventArn": f"arn:aws:health:{self._region}::event/EC2/{event_type}/{event_type}_{uuid4().hex[:12]}",
            "service": "EC2",
            "eventTypeCode": event_type,
            "eventTypeCategory": "scheduledChange",
            "eventScopeCode": "ACCOUNT_SPECIFIC",
            "communicationId": uuid4().hex,
            "startTime": format_datetime(starts_at, usegmt=True),
            "endTime": format_datetime(starts_at + _MAINTENANCE_DURATION, usegmt=True),
            "lastUpdatedTime": format_datetime(now, usegmt=True),
            "statusCode": "upcoming",
            "eventRegion": self._region,
            "eventDescription": [{"language": "en_US", "latestDescription": "An instance has a scheduled event."}],
            "affectedEntities": [{"entityValue": instance_id, "status": "PENDING"}],
            "affectedAccount": ACCOUNT,
            "page": "1",
            "totalPages": "1",
        }
        self._send_event("aws.health", "AWS Health Event", instance_id, detail)

    def _send_ec2_event(self, detail_type: str, instance_id: str, detail: dict[str, str]) -> None:
        self._send_event("aws.ec2", detail_type, instance_id, {"instance-id": instance_id, **detail})

    def _send_event(self, source: str, detail_type: str, instance_id: str, detail: dict[str, Any]) -> None:
        """Send an event to every queue, in the format in which EventBridge delivers it."""
        event = {
            "version": "0",
            "id": str(uuid4()),
            "detail-type": detail_type,
            "source": source,
            "account": ACCOUNT,
            "time": _timestamp(datetime.now(UTC)),
            "region": self._region,
            "resources": [f"arn:aws:ec2:{self._region}:{ACCOUNT}:instance/{instance_id}"],
            "detail": detail,
        }
        backend = moto_backends.sqs_backend(self._region)
        delay_seconds = self._get_message_delay_seconds()
        self._event_count += 1
        # SQS may deliver a message more than once and out of order. If a delay is set, every second event does both.
        is_late_and_duplicated = delay_seconds != 0 and self._event_count % 2 == 0
        delivery_delays = [delay_seconds, delay_seconds] if is_late_and_duplicated else [0.0]
        for queue_name in backend.queues:
            for seconds in delivery_delays:
                message = backend.send_message(queue_name, msgspec.json.encode(event).decode())
                message.delayed_until += seconds * 1000  # moto counts in milliseconds


def _spot_request_item(instance_id: str, status_code: str) -> ET.Element:
    status = {"code": status_code, "updateTime": _timestamp(datetime.now(UTC))}
    return element(
        "item",
        element("spotInstanceRequestId", text=spot_request_id_of(instance_id)),
        element("instanceId", text=instance_id),
        element("state", text="active"),
        element("status", *text_elements(status)),
    )


def _event_item(event: ScheduledEvent) -> ET.Element:
    """Return a scheduled event as an XML item of DescribeInstanceStatus."""
    fields = {
        "instanceEventId": f"instance-event-{event.code}",
        "code": event.code,
        "description": "The instance is running on degraded hardware",
        "notBefore": _timestamp(event.starts_at),
        "notAfter": _timestamp(event.starts_at + _MAINTENANCE_DURATION),
    }
    return element("item", *text_elements(fields))


def _timestamp(moment: datetime) -> str:
    return f"{moment:%Y-%m-%dT%H:%M:%SZ}"


def _values_of_filter(form: Form, name: str) -> set[str]:
    """Return the values that the request's filter of this name accepts; empty if it has no such filter."""
    values: set[str] = set()
    for ec2_filter in list_items(form, "Filter"):
        if ec2_filter.get("Name") == name:
            values |= filter_values(ec2_filter)
    return values


def _without_filters(form: Form, names: set[str]) -> Form:
    """Return the form without the filters of these names. The other filters keep their numbers."""
    removed_numbers = set()
    for key, value in form.items():
        match key.split("."):
            case ["Filter", number, "Name"] if value in names:
                removed_numbers.add(number)

    def is_removed(key: str) -> bool:
        return key.startswith("Filter.") and key.split(".")[1] in removed_numbers

    return {key: value for key, value in form.items() if not is_removed(key)}
