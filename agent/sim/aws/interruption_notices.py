"""Simulates the notices of EC2 and AWS Health about instances, both as queue messages and in Describe answers.

The events have the format in which EventBridge delivers them. Every queue gets every event, just as Terraform's rules
forward the events of all instances in the account.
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
from agent.sim.aws.instance_states import CHECK_FILTERS, spot_request_of
from agent.sim.aws.query_protocol import AwsResponse, Form, document, element, local_name, numbered, query_error

OK: Final = 200
ACCOUNT: Final = "123456789012"
TWO_MINUTES: Final = 120.0
EVENTS: Final = "event.code"
"""A filter of DescribeInstanceStatus that moto does not support."""


class NoticeOptions(msgspec.Struct, forbid_unknown_fields=True):
    """The options of a notice."""

    seconds: float = TWO_MINUTES
    """The time until an interrupted or reclaimed instance is terminated."""
    code: str = "instance-retirement"
    """The code of a scheduled event."""
    days: float = 14.0
    """The time until a scheduled event starts."""


class ScheduledEvent(msgspec.Struct, frozen=True):
    """A scheduled event, as DescribeInstanceStatus reports it."""

    code: str
    starts: datetime


class NoticeSender:
    """Sends notices about instances to the SQS queues, and terminates interrupted instances when their time is up.

    Every method is called with the layer's lock held.
    """

    def __init__(self, region: str, take_back: Callable[[str], None], late: Callable[[], float]) -> None:
        self._region = region
        self._terminate = take_back
        self._message_delay = late
        self._sent = 0
        self._states: dict[str, str] = {}
        self._termination_times: dict[str, float] = {}
        self._scheduled: dict[str, ScheduledEvent] = {}
        self._senders: dict[str, Callable[[str, NoticeOptions], None]] = {
            "interrupt": self._interrupt,
            "rebalance": lambda i, _: self._send_ec2_event("EC2 Instance Rebalance Recommendation", i),
            "reclaim": self._reclaim,
            "schedule": self._schedule,
        }

    def tick(self) -> None:
        """Terminate the instances whose notice period has ended, and send an event for every change of state."""
        for instance_id in [i for i, at in self._termination_times.items() if at <= time.monotonic()]:
            del self._termination_times[instance_id]
            if self._states.get(instance_id) == "running":
                self._terminate(instance_id)
        for instance in moto_backends.instances_of(self._region):
            if self._states.get(instance.id) != instance.state:
                self._states[instance.id] = instance.state
                self._send_ec2_event("EC2 Instance State-change Notification", instance.id, state=instance.state)

    def give(self, instance_id: str, what: str, wanted: dict[str, Any]) -> None:
        """Send a notice about an instance. ``what`` is ``interrupt``, ``rebalance``, ``reclaim`` or ``schedule``.

        Raises ``LookupError`` for an unknown instance or kind of notice.
        """
        if instance_id not in {i.id for i in moto_backends.instances_of(self._region)}:
            raise LookupError(f"there is no instance {instance_id!r}")
        if what not in self._senders:
            raise LookupError(f"there is no notice {what!r}; there are {', '.join(self._senders)}")
        self._senders[what](instance_id, msgspec.convert(wanted, NoticeOptions))

    def clear(self) -> None:
        """Forget all known states, pending terminations and scheduled events."""
        for held in (self._states, self._termination_times, self._scheduled):
            held.clear()

    def status(self, form: Form, ask: Callable[[Form], AwsResponse]) -> AwsResponse:
        """Answer DescribeInstanceStatus through ``ask``, then add the scheduled events and apply their filter."""
        codes = {v for f in numbered(form, "Filter") if f.get("Name") == EVENTS for v in _filter_values(f)}
        answer = ask(_without_filters(form, {EVENTS, *CHECK_FILTERS}))
        if answer.status != OK or not (codes or self._scheduled):
            return answer
        root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
        for listed in [e for e in root.iter() if local_name(e) == "instanceStatusSet"]:
            for item in list(listed):
                found = self._scheduled.get(next((c.text or "" for c in item if local_name(c) == "instanceId"), ""))
                if codes and (found is None or found.code not in codes):
                    listed.remove(item)
                elif found is not None:
                    item.append(element("eventsSet", _event_item(found)))
        return AwsResponse(OK, ET.tostring(root, encoding="utf-8"), answer.content_type)

    def spot_requests(self, form: Form) -> AwsResponse:
        """Answer DescribeSpotInstanceRequests with one request for each live spot instance; moto creates none."""
        wanted = {v for f in numbered(form, "Filter") if f.get("Name") == "status-code" for v in _filter_values(f)}
        items = (
            element(
                "item",
                element("spotInstanceRequestId", text=spot_request_of(instance_id)),
                element("instanceId", text=instance_id),
                element("state", text="active"),
                element(
                    "status", element("code", text=code), element("updateTime", text=_timestamp(datetime.now(UTC)))
                ),
            )
            for instance_id, code in self._spot_codes()
            if not wanted or code in wanted
        )
        return document("DescribeSpotInstanceRequests", element("spotInstanceRequestSet", *items))

    def cancel_spot_requests(self, form: Form) -> AwsResponse:
        """Answer CancelSpotInstanceRequests. As in EC2, the instances keep running."""
        asked = [value for key, value in form.items() if key.startswith("SpotInstanceRequestId.")]
        if unknown := set(asked) - {spot_request_of(instance_id) for instance_id, _ in self._spot_codes()}:
            return query_error("InvalidSpotInstanceRequestID.NotFound", f"The request '{min(unknown)}' does not exist")
        items = (
            element("item", element("spotInstanceRequestId", text=one), element("state", text="cancelled"))
            for one in asked
        )
        return document("CancelSpotInstanceRequests", element("spotInstanceRequestSet", *items))

    def _spot_codes(self) -> Iterator[tuple[str, str]]:
        for instance in moto_backends.instances_of(self._region):
            if instance.lifecycle == "spot" and instance.state in {"pending", "running"}:
                yield instance.id, "marked-for-termination" if instance.id in self._termination_times else "fulfilled"

    def _interrupt(self, instance_id: str, wanted: NoticeOptions) -> None:
        """Send a spot interruption warning, and schedule the instance's termination."""
        self._termination_times[instance_id] = time.monotonic() + wanted.seconds
        self._send_ec2_event("EC2 Spot Instance Interruption Warning", instance_id, **{"instance-action": "terminate"})

    def _reclaim(self, instance_id: str, wanted: NoticeOptions) -> None:
        """Send the warning that an interruptible reservation is reclaimed, and schedule the instance's termination."""
        self._termination_times[instance_id] = time.monotonic() + wanted.seconds
        ends = _timestamp(datetime.now(UTC) + timedelta(seconds=wanted.seconds))
        more = {"instance-action": "terminate", "instance-termination-time": ends, "azId": "apne2-az1"}
        self._send_ec2_event(
            "EC2 Interruptible Capacity Reservation Instance Interruption Warning", instance_id, **more
        )

    def _schedule(self, instance_id: str, wanted: NoticeOptions) -> None:
        """Record a scheduled event for an instance, such as its retirement, and send the AWS Health event for it."""
        now = datetime.now(UTC)
        starts = now + timedelta(days=wanted.days)
        self._scheduled[instance_id] = ScheduledEvent(wanted.code, starts)
        kind = f"AWS_EC2_{wanted.code.replace('-', '_').upper()}_SCHEDULED"
        detail = {
            "eventArn": f"arn:aws:health:{self._region}::event/EC2/{kind}/{kind}_{uuid4().hex[:12]}",
            "service": "EC2",
            "eventTypeCode": kind,
            "eventTypeCategory": "scheduledChange",
            "eventScopeCode": "ACCOUNT_SPECIFIC",
            "communicationId": uuid4().hex,
            "startTime": format_datetime(starts, usegmt=True),
            "endTime": format_datetime(starts + timedelta(hours=2), usegmt=True),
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

    def _send_ec2_event(self, detail_type: str, instance_id: str, **detail: str) -> None:
        self._send_event("aws.ec2", detail_type, instance_id, {"instance-id": instance_id, **detail})

    def _send_event(self, source: str, detail_type: str, instance_id: str, detail: dict[str, Any]) -> None:
        """Send an EventBridge event to every queue. With a message delay, every second event comes late and twice."""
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
        backend, late = moto_backends.sqs_of(self._region), self._message_delay()
        self._sent += 1
        times = [late, late] if late and self._sent % 2 == 0 else [0.0]
        for name in backend.queues:
            for seconds in times:
                message = backend.send_message(name, msgspec.json.encode(event).decode())
                message.delayed_until += seconds * 1000


def _event_item(found: ScheduledEvent) -> ET.Element:
    """Return a scheduled event as an XML item of DescribeInstanceStatus."""
    fields = {
        "instanceEventId": f"instance-event-{found.code}",
        "code": found.code,
        "description": "The instance is running on degraded hardware",
        "notBefore": _timestamp(found.starts),
        "notAfter": _timestamp(found.starts + timedelta(hours=2)),
    }
    return element("item", *(element(k, text=v) for k, v in fields.items()))


def _timestamp(moment: datetime) -> str:
    return f"{moment:%Y-%m-%dT%H:%M:%SZ}"


def _filter_values(filtered: Form) -> set[str]:
    return {v for k, v in filtered.items() if k.startswith("Value.")}


def _without_filters(form: Form, names: set[str]) -> Form:
    """Return the form without the filters of these names."""
    filters = [k.split(".") for k, v in form.items() if k.startswith("Filter.") and v in names]
    numbers = {parts[1] for parts in filters if parts[2:] == ["Name"]}
    return {k: v for k, v in form.items() if not (k.startswith("Filter.") and k.split(".")[1] in numbers)}
