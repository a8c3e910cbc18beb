"""Simulates instance states over time.

Moto shows every change at once. Here instances stay hidden, pending, stopping or shutting down for a while.
"""

import base64
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from xml.etree import ElementTree as ET

import msgspec

from agent.sim.aws import moto_backends
from agent.sim.aws.query_protocol import (
    AwsCall,
    AwsResponse,
    Form,
    document,
    element,
    local_name,
    numbered,
    query_error,
)

PENDING, RUNNING, SHUTTING_DOWN, TERMINATED = ("pending", 0), ("running", 16), ("shutting-down", 32), ("terminated", 48)
STOPPING, STOPPED = ("stopping", 64), ("stopped", 80)
OK = 200
CHECKS = ("instance", "system")
CHECK_FILTERS = {f"{check}-status.status": check for check in CHECKS}
"""Filters of DescribeInstanceStatus that moto does not have."""
_ABSENT_AFTER_END = {"subnetId", "vpcId", "privateIpAddress", "ipAddress", "ipv6Address", "sourceDestCheck"}
_EMPTY_AFTER_END = {"privateDnsName", "dnsName", "groupSet", "networkInterfaceSet", "blockDeviceMapping"}


class Delays(msgspec.Struct):
    """How long the simulated EC2's changes take, in seconds."""

    hidden: float = 0.0
    """How long a new instance is missing from all answers."""
    pending: float = 0.2
    stopping: float = 0.2
    shutting_down: float = 0.2
    forgotten: float = 3600.0
    """How long a terminated instance still appears in answers."""
    image: float = 1.0
    """How long a new image is pending. In EC2 that takes minutes."""
    template: float = 0.0
    """How long it takes until fleets can find a new launch template."""
    target: float = 1.0
    """How long a new target of a load balancer is ``initial``. In AWS that takes minutes."""
    message: float = 0.0
    """The delay of every second notice in a queue. Such a notice arrives twice, and after later ones."""


class InstanceStateMachine:
    """Moves moto's instances through their states. Every method is called with the layer's lock held."""

    def __init__(self, region: str) -> None:
        self._region = region
        self.delays = Delays()
        self._launched_at: dict[str, float] = {}
        self._stopped_at: dict[str, float] = {}
        self._terminated_at: dict[str, float] = {}
        self.impaired: dict[str, dict[str, datetime]] = {}
        """By instance ID: the status checks that the instance fails, each with the time since when."""
        self._consoles: dict[str, str] = {}

    def tick(self) -> None:
        """Advance every instance to the state that is due by now, according to the delays."""
        now = time.monotonic()
        for instance in moto_backends.instances_of(self._region):
            born = self._launched_at.setdefault(instance.id, now)
            state = instance._state.name  # noqa: SLF001 - moto has no other way to set it
            if state in {"running", "pending"}:
                _set_state(instance, PENDING if now - born < self.delays.pending else RUNNING)
                self._stopped_at.pop(instance.id, None)
            elif state in {"stopping", "stopped"}:
                since = self._stopped_at.setdefault(instance.id, now)
                _set_state(instance, STOPPING if now - since < self.delays.stopping else STOPPED)
            elif state in {"shutting-down", "terminated"}:
                self._advance_termination(instance, now)

    def ended(self, instance_id: str) -> bool:
        """Return whether an instance is shutting down, terminated or unknown."""
        self.tick()
        states = {i.id: i._state.name for i in moto_backends.instances_of(self._region)}  # noqa: SLF001 - as above
        return states.get(instance_id, "terminated") in {"shutting-down", "terminated"}

    @contextmanager
    def visible(self) -> Iterator[None]:
        """Hide from moto, within this context, the instances that are too new or were terminated too long ago."""
        self.tick()
        now, backend = time.monotonic(), moto_backends.ec2_of(self._region)
        held = {key: list(r.instances) for key, r in backend.reservations.items()}
        everything = dict(backend.reservations)
        for key, reservation in everything.items():
            reservation.instances = [i for i in held[key] if self._is_visible(i.id, now)]
            if not reservation.instances:
                del backend.reservations[key]
        try:
            yield
        finally:
            for key, reservation in everything.items():
                reservation.instances = held[key]
            backend.reservations.clear()
            backend.reservations.update(everything)

    def by_hand(self, wanted: dict[str, str]) -> None:
        """Apply the action ``wanted["do"]`` to the instance ``wanted["id"]``, as a user or AWS itself would.

        The actions are impair, recover, console (set its output), stop, terminate, interrupt (terminate it as the
        spot market does) and poweroff (from inside, which stops or terminates it as its launch has said). Raises
        ``LookupError`` for an unknown instance or action.
        """
        backend, instance_id, do = moto_backends.ec2_of(self._region), wanted["id"], wanted["do"]
        if instance_id not in {i.id for i in moto_backends.instances_of(self._region)}:
            raise LookupError(f"there is no instance {instance_id!r}")
        if do == "impair":
            self._impair(instance_id, wanted.get("check", "instance"), float(wanted.get("seconds", 0)))
        elif do == "recover":
            self.impaired.pop(instance_id, None)
        elif do == "console":
            self._consoles[instance_id] = wanted.get("text", "")
        elif do == "stop":
            backend.stop_instances([instance_id])
            _set_reason(backend.get_instance(instance_id), "Client.UserInitiatedShutdown")
        elif do == "poweroff":
            instance = backend.get_instance(instance_id)
            if instance.state in {"pending", "running"}:
                stops = instance.instance_initiated_shutdown_behavior == "stop"
                (backend.stop_instances if stops else backend.terminate_instances)([instance_id])
                _set_reason(instance, "Client.InstanceInitiatedShutdown")
        elif do not in {"terminate", "interrupt"}:
            raise LookupError(f"there is no action {do!r}")
        else:
            backend.terminate_instances([instance_id])
            default = "Server.SpotInstanceTermination" if do == "interrupt" else "Client.UserInitiatedShutdown"
            _set_reason(backend.get_instance(instance_id), wanted.get("reason", default))
        self.tick()

    def console(self, call: AwsCall) -> AwsResponse | None:
        """Answer GetConsoleOutput if the instance's output was set through ``by_hand``; else return None."""
        text = self._consoles.get(call.form.get("InstanceId", ""))
        if text is None:
            return None
        return document(
            "GetConsoleOutput",
            element("instanceId", text=call.form["InstanceId"]),
            element("timestamp", text="2026-01-01T00:00:00.000Z"),
            element("output", text=base64.b64encode(text.encode()).decode()),
        )

    def disk_refusal(self, form: Form) -> AwsResponse | None:
        """Return EC2's error if ModifyInstanceAttribute names a device that the instance does not have, else None."""
        instance = next((i for i in moto_backends.instances_of(self._region) if i.id == form.get("InstanceId")), None)
        if instance is None:
            return None  # moto refuses that
        for mapping in numbered(form, "BlockDeviceMapping"):
            if (device := mapping.get("DeviceName")) not in instance.block_device_mapping:
                return query_error("InvalidInstanceAttributeValue", f"No device is currently mapped at {device}")
        return None

    def status(self, answer: AwsResponse, form: Form) -> AwsResponse:
        """Return a DescribeInstanceStatus answer with failed status checks added and the filters on them applied."""
        filters = [
            (CHECK_FILTERS[one["Name"]], {value for key, value in one.items() if key.startswith("Value.")})
            for one in numbered(form, "Filter")
            if one.get("Name") in CHECK_FILTERS
        ]
        if answer.status != OK or not (self.impaired or filters):
            return answer
        root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
        for listed in [e for e in root.iter() if local_name(e) == "instanceStatusSet"]:
            for item in list(listed):
                failed = self.impaired.get(next(c.text or "" for c in item if local_name(c) == "instanceId"), {})
                for check, since in failed.items():
                    _show_failed(item, check, since)
                if any(("impaired" if check in failed else "ok") not in values for check, values in filters):
                    listed.remove(item)
        return AwsResponse(OK, ET.tostring(root, encoding="utf-8"), answer.content_type)

    def clear(self) -> None:
        """Reset the delays and forget everything recorded about instances."""
        self.delays = Delays()
        self._launched_at.clear()
        self._stopped_at.clear()
        self._terminated_at.clear()
        self.impaired.clear()
        self._consoles.clear()

    def _impair(self, instance_id: str, check: str, seconds: float) -> None:
        """Make an instance fail a status check, as if it had already been failing for ``seconds``."""
        if check not in CHECKS:
            raise LookupError(f"there is no check {check!r}; there are {', '.join(CHECKS)}")
        self.impaired.setdefault(instance_id, {})[check] = datetime.now(UTC) - timedelta(seconds=seconds)

    def _is_visible(self, instance_id: str, now: float) -> bool:
        old = now - self._terminated_at.get(instance_id, now) < self.delays.forgotten
        return old and now - self._launched_at.get(instance_id, now) >= self.delays.hidden

    def _advance_termination(self, instance: Any, now: float) -> None:  # noqa: ANN401 - moto's own
        """Keep an instance in shutting-down until the delay is over, then mark it terminated and free its addresses."""
        since = self._terminated_at.setdefault(instance.id, now)
        if now - since < self.delays.shutting_down:
            _set_state(instance, SHUTTING_DOWN)
            return
        _set_state(instance, TERMINATED)
        addresses = instance._private_ips  # noqa: SLF001 - moto never gives them back
        while addresses:  # only once: the subnet may be deleted after that
            instance.ec2_backend.get_subnet(instance.subnet_id).del_subnet_ip(addresses.pop())
        for card in instance.nics.values():
            instance.ec2_backend.enis.pop(card.id, None)


def without_released_networks(answer: AwsResponse) -> AwsResponse:
    """Return a DescribeInstances answer in which terminated instances have no network and no disks, as in EC2."""
    root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
    for item in root.findall(".//{*}instancesSet/{*}item"):
        if item.findtext("{*}instanceState/{*}name") != "terminated":
            continue
        for field in list(item):
            if local_name(field) in _ABSENT_AFTER_END:
                item.remove(field)
            elif local_name(field) in _EMPTY_AFTER_END:
                field.clear()
    return AwsResponse(OK, ET.tostring(root, encoding="utf-8"), answer.content_type)


def spot_request_of(instance_id: str) -> str:
    """Return the ID of the request that has launched a spot instance."""
    return f"sir-{instance_id[2:10]}"


def with_spot_requests(answer: AwsResponse) -> AwsResponse:
    """Return a DescribeInstances answer in which each spot instance names its request, as in EC2."""
    root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
    for item in root.findall(".//{*}instancesSet/{*}item"):
        if item.findtext("{*}instanceLifecycle") == "spot":
            item.append(element("spotInstanceRequestId", text=spot_request_of(item.findtext("{*}instanceId", ""))))
    return AwsResponse(OK, ET.tostring(root, encoding="utf-8"), answer.content_type)


def with_address_owners(answer: AwsResponse, region: str) -> AwsResponse:
    """Return a DescribeInstances answer in which Amazon owns all public addresses but the Elastic ones, as in EC2."""
    elastic = {address.public_ip for address in moto_backends.ec2_of(region).addresses}
    root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
    for association in root.findall(".//{*}association"):
        owner = association.find("{*}ipOwnerId")
        if owner is not None and association.findtext("{*}publicIp") not in elastic:
            owner.text = "amazon"
    return AwsResponse(OK, ET.tostring(root, encoding="utf-8"), answer.content_type)


def _show_failed(item: ET.Element, check: str, since: datetime) -> None:
    """Mark one status check as failed in an instance's XML item."""
    for passed in [child for child in item if local_name(child) == f"{check}Status"]:
        item.remove(passed)
    fields = {"name": "reachability", "status": "failed", "impairedSince": f"{since:%Y-%m-%dT%H:%M:%S}.000Z"}
    details = element("details", element("item", *(element(name, text=text) for name, text in fields.items())))
    item.append(element(f"{check}Status", element("status", text="impaired"), details))


def _set_reason(instance: Any, code: str) -> None:  # noqa: ANN401 - moto's own
    instance.state_reason.code, instance.state_reason.message = code, f"{code}: by hand"


def _set_state(instance: Any, state: tuple[str, int]) -> None:  # noqa: ANN401 - moto's own
    instance._state.name, instance._state.code = state  # noqa: SLF001 - moto has no other way to set it
