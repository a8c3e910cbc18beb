"""Makes simulated instances change state gradually, as they do in EC2.

Moto applies every change at once: an instance is running as soon as it is launched, and terminated as soon as that is
requested. Joinery has to cope with the time in between, so here an instance goes through these states::

    (not yet listed) -> pending -> running -> shutting-down -> terminated -> (no longer listed)
                                   running -> stopping -> stopped

There is no timer: the server calls ``tick`` before and after each call. ``tick`` notes when it first saw an instance's
new state in moto, and overwrites that state with the intermediate one until the delay has passed.

This module also simulates failed status checks and console output, and corrects details of DescribeInstances.
"""

import base64
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Final
from xml.etree import ElementTree as ET

import msgspec

from agent.sim.aws import moto_backends
from agent.sim.aws.moto_backends import MotoObject
from agent.sim.aws.query_protocol import (
    OK,
    AwsCall,
    AwsResponse,
    Form,
    child_text,
    descendants,
    element,
    filter_values,
    list_items,
    local_name,
    parse_xml,
    query_error,
    remove_children,
    text_elements,
    with_xml_body,
    xml_response,
)

_STATE_CODES: Final = {
    "pending": 0,
    "running": 16,
    "shutting-down": 32,
    "terminated": 48,
    "stopping": 64,
    "stopped": 80,
}
_DEFAULT_REASON_BY_TERMINATING_ACTION: Final = {
    "terminate": "Client.UserInitiatedShutdown",
    "interrupt": "Server.SpotInstanceTermination",
}
_STATUS_CHECKS: Final = ("instance", "system")
STATUS_CHECK_BY_FILTER: Final = {f"{check}-status.status": check for check in _STATUS_CHECKS}
"""Filters of DescribeInstanceStatus that moto does not support. They must be removed before moto gets the call."""

# How the fields of a terminated instance look in EC2's DescribeInstances
_ABSENT_WHEN_TERMINATED: Final = {
    "subnetId",
    "vpcId",
    "privateIpAddress",
    "ipAddress",
    "ipv6Address",
    "sourceDestCheck",
}
_EMPTY_WHEN_TERMINATED: Final = {"privateDnsName", "dnsName", "groupSet", "networkInterfaceSet", "blockDeviceMapping"}


class Delays(msgspec.Struct):
    """How long changes take in the simulated AWS, in seconds. The field names are the keys of ``POST /_delays``."""

    hidden: float = 0.0
    """How long a new instance is missing from Describe calls. It runs concurrently with ``pending``."""
    pending: float = 0.2
    stopping: float = 0.2
    shutting_down: float = 0.2
    forgotten: float = 3600.0
    """How long an instance is still listed after its termination began."""
    image: float = 1.0
    """How long a new image is pending. In EC2 that takes minutes."""
    template: float = 0.0
    """How long it takes until fleets can find a new launch template."""
    target: float = 1.0
    """How long a new target of a load balancer is ``initial``. In AWS that takes minutes."""
    message: float = 0.0
    """The delay of every second message in an SQS queue. Such a message arrives twice, and after later ones."""


class InstanceStateMachine:
    """Moves moto's instances through their states. Not thread-safe: callers hold the lock of ``SimulatedAws``."""

    def __init__(self, region: str) -> None:
        self._region = region
        self.delays = Delays()
        """``clear`` replaces this object, so do not keep a reference to it."""
        # When ``tick`` first saw each change, by instance ID, in seconds of ``time.monotonic``.
        self._launched_at: dict[str, float] = {}
        self._stopped_at: dict[str, float] = {}
        self._terminated_at: dict[str, float] = {}
        self.failed_checks: dict[str, dict[str, datetime]] = {}
        """By instance ID: the status checks that the instance fails, each with the time when that began."""
        self._console_outputs: dict[str, str] = {}

    def clear(self) -> None:
        """Reset the delays and forget everything recorded about instances."""
        self.delays = Delays()
        self._launched_at.clear()
        self._stopped_at.clear()
        self._terminated_at.clear()
        self.failed_checks.clear()
        self._console_outputs.clear()

    def tick(self) -> None:
        """Put every instance into the state that is due by now, according to the delays."""
        now = time.monotonic()
        for instance in moto_backends.all_instances(self._region):
            launched_at = self._launched_at.setdefault(instance.id, now)
            state = _get_state(instance)
            if state in {"running", "pending"}:
                _set_state(instance, "pending" if now - launched_at < self.delays.pending else "running")
                self._stopped_at.pop(instance.id, None)  # it may have been started again
            elif state in {"stopping", "stopped"}:
                stopped_at = self._stopped_at.setdefault(instance.id, now)
                _set_state(instance, "stopping" if now - stopped_at < self.delays.stopping else "stopped")
            elif state in {"shutting-down", "terminated"}:
                self._advance_termination(instance, now)

    def _advance_termination(self, instance: MotoObject, now: float) -> None:
        """Keep an instance in shutting-down until the delay is over, then terminate it and free its addresses."""
        terminated_at = self._terminated_at.setdefault(instance.id, now)
        if now - terminated_at < self.delays.shutting_down:
            _set_state(instance, "shutting-down")
            return
        _set_state(instance, "terminated")
        # Moto never releases the addresses. Pop them, so that later ticks do not look up a subnet that may be deleted.
        addresses = instance._private_ips  # noqa: SLF001 - moto has no public access to them
        while addresses:
            instance.ec2_backend.get_subnet(instance.subnet_id).del_subnet_ip(addresses.pop())
        for interface in instance.nics.values():
            instance.ec2_backend.enis.pop(interface.id, None)

    def is_terminated(self, instance_id: str) -> bool:
        """Return whether an instance is shutting down, terminated or unknown. Advances all states first."""
        self.tick()
        instance = moto_backends.find_instance(self._region, instance_id)
        return instance is None or _get_state(instance) in {"shutting-down", "terminated"}

    @contextmanager
    def hiding_unlisted_instances(self) -> Iterator[None]:
        """Temporarily remove from moto the instances that EC2 would not list yet, or would no longer list.

        Do not launch instances within this context: they would be lost when the previous ones are restored.
        """
        self.tick()
        now = time.monotonic()
        backend = moto_backends.ec2_backend(self._region)
        # Moto keeps instances in reservations, which here means the instances of one RunInstances call.
        all_reservations = dict(backend.reservations)
        all_instances = {key: list(reservation.instances) for key, reservation in all_reservations.items()}
        for key, reservation in all_reservations.items():
            reservation.instances = [instance for instance in all_instances[key] if self._is_listed(instance.id, now)]
            if not reservation.instances:
                del backend.reservations[key]
        try:
            yield
        finally:
            for key, reservation in all_reservations.items():
                reservation.instances = all_instances[key]
            backend.reservations.clear()  # so that the original order is restored too
            backend.reservations.update(all_reservations)

    def _is_listed(self, instance_id: str, now: float) -> bool:
        seconds_since_termination = now - self._terminated_at.get(instance_id, now)
        seconds_since_launch = now - self._launched_at.get(instance_id, now)
        return seconds_since_termination < self.delays.forgotten and seconds_since_launch >= self.delays.hidden

    def apply_action(self, request: dict[str, str]) -> None:
        """Do something to the instance ``request["id"]``, as a user or AWS would. ``request["do"]`` is the action.

        * ``impair``: fail the status check ``check``, as if since ``seconds`` ago. ``recover`` undoes that.
        * ``console``: set the console output to ``text``.
        * ``stop``, ``terminate``: as through the API. ``interrupt``: terminate it as the spot market does.
          For ``terminate`` and ``interrupt``, ``reason`` overrides the state reason.
        * ``poweroff``: shut it down from inside, which stops or terminates it, depending on its shutdown behavior.

        Raises ``LookupError`` for an unknown instance or action.
        """
        backend = moto_backends.ec2_backend(self._region)
        instance_id = request["id"]
        action = request["do"]
        if instance_id not in {instance.id for instance in moto_backends.all_instances(self._region)}:
            raise LookupError(f"there is no instance {instance_id!r}")

        if action == "impair":
            self._fail_check(instance_id, request.get("check", "instance"), float(request.get("seconds", 0)))
        elif action == "recover":
            self.failed_checks.pop(instance_id, None)
        elif action == "console":
            self._console_outputs[instance_id] = request.get("text", "")
        elif action == "stop":
            backend.stop_instances([instance_id])
            _set_state_reason(backend.get_instance(instance_id), "Client.UserInitiatedShutdown")
        elif action == "poweroff":
            _power_off(backend, instance_id)
        elif action in _DEFAULT_REASON_BY_TERMINATING_ACTION:
            backend.terminate_instances([instance_id])
            reason = request.get("reason", _DEFAULT_REASON_BY_TERMINATING_ACTION[action])
            _set_state_reason(backend.get_instance(instance_id), reason)
        else:
            raise LookupError(f"there is no action {action!r}")
        self.tick()

    def _fail_check(self, instance_id: str, check: str, seconds_ago: float) -> None:
        if check not in _STATUS_CHECKS:
            raise LookupError(f"there is no check {check!r}; there are {', '.join(_STATUS_CHECKS)}")
        failing_since = datetime.now(UTC) - timedelta(seconds=seconds_ago)
        self.failed_checks.setdefault(instance_id, {})[check] = failing_since

    def get_console_output(self, call: AwsCall) -> AwsResponse | None:
        """Handle GetConsoleOutput if ``apply_action`` has set the instance's output; else return None."""
        text = self._console_outputs.get(call.form.get("InstanceId", ""))
        if text is None:
            return None
        return xml_response(
            "GetConsoleOutput",
            element("instanceId", text=call.form["InstanceId"]),
            element("timestamp", text="2026-01-01T00:00:00.000Z"),
            element("output", text=base64.b64encode(text.encode()).decode()),
        )

    def check_device_names(self, form: Form) -> AwsResponse | None:
        """Return EC2's error if ModifyInstanceAttribute names a device that the instance does not have, else None."""
        instance = moto_backends.find_instance(self._region, form.get("InstanceId"))
        if instance is None:
            return None  # moto rejects an unknown instance itself
        for mapping in list_items(form, "BlockDeviceMapping"):
            device = mapping.get("DeviceName")
            if device not in instance.block_device_mapping:
                return query_error("InvalidInstanceAttributeValue", f"No device is currently mapped at {device}")
        return None

    def with_status_checks(self, response: AwsResponse, form: Form) -> AwsResponse:
        """Return a DescribeInstanceStatus response with failed checks added, and the filters on checks applied.

        ``form`` must be the original request, which still has the filters of ``STATUS_CHECK_BY_FILTER``.
        """
        filters = [
            (STATUS_CHECK_BY_FILTER[ec2_filter["Name"]], filter_values(ec2_filter))
            for ec2_filter in list_items(form, "Filter")
            if ec2_filter.get("Name") in STATUS_CHECK_BY_FILTER
        ]
        if response.status != OK or not (self.failed_checks or filters):
            return response

        root = parse_xml(response)
        for status_set in list(descendants(root, "instanceStatusSet")):
            for item in list(status_set):
                failed_checks = self.failed_checks.get(child_text(item, "instanceId"), {})
                for check, failing_since in failed_checks.items():
                    _mark_check_failed(item, check, failing_since)
                if not all(_check_status(check, failed_checks) in accepted for check, accepted in filters):
                    status_set.remove(item)
        return with_xml_body(response, root)


def without_released_resources(response: AwsResponse) -> AwsResponse:
    """Return a DescribeInstances response in which terminated instances have no network and no volumes, as in EC2."""
    root = parse_xml(response)
    for item in root.findall(".//{*}instancesSet/{*}item"):
        if item.findtext("{*}instanceState/{*}name") != "terminated":
            continue
        for field in list(item):
            if local_name(field) in _ABSENT_WHEN_TERMINATED:
                item.remove(field)
            elif local_name(field) in _EMPTY_WHEN_TERMINATED:
                field.clear()
    return with_xml_body(response, root)


def spot_request_id_of(instance_id: str) -> str:
    """Return the ID of a spot instance's request. Moto creates no requests, so it is derived from the instance ID."""
    return f"sir-{instance_id[2:10]}"


def with_spot_requests(response: AwsResponse) -> AwsResponse:
    """Return a DescribeInstances response in which each spot instance names its request, as in EC2."""
    root = parse_xml(response)
    for item in root.findall(".//{*}instancesSet/{*}item"):
        if item.findtext("{*}instanceLifecycle") == "spot":
            request_id = spot_request_id_of(item.findtext("{*}instanceId", ""))
            item.append(element("spotInstanceRequestId", text=request_id))
    return with_xml_body(response, root)


def with_address_owners(response: AwsResponse, region: str) -> AwsResponse:
    """Return a DescribeInstances response in which Amazon owns all public addresses but the Elastic IPs, as in EC2."""
    elastic_ips = {address.public_ip for address in moto_backends.ec2_backend(region).addresses}
    root = parse_xml(response)
    for association in root.findall(".//{*}association"):
        owner = association.find("{*}ipOwnerId")
        if owner is not None and association.findtext("{*}publicIp") not in elastic_ips:
            owner.text = "amazon"
    return with_xml_body(response, root)


def _check_status(check: str, failed_checks: dict[str, datetime]) -> str:
    return "impaired" if check in failed_checks else "ok"


def _mark_check_failed(item: ET.Element, check: str, failing_since: datetime) -> None:
    """Replace the passed status check in an instance's XML item with a failed one."""
    tag = f"{check}Status"
    remove_children(item, tag)
    fields = {"name": "reachability", "status": "failed", "impairedSince": f"{failing_since:%Y-%m-%dT%H:%M:%S}.000Z"}
    details = element("details", element("item", *text_elements(fields)))
    item.append(element(tag, element("status", text="impaired"), details))


def _power_off(backend: MotoObject, instance_id: str) -> None:
    instance = backend.get_instance(instance_id)
    if instance.state not in {"pending", "running"}:
        return
    if instance.instance_initiated_shutdown_behavior == "stop":
        backend.stop_instances([instance_id])
    else:
        backend.terminate_instances([instance_id])
    _set_state_reason(instance, "Client.InstanceInitiatedShutdown")


def _set_state_reason(instance: MotoObject, code: str) -> None:
    instance.state_reason.code = code
    instance.state_reason.message = f"{code}: by hand"


def _get_state(instance: MotoObject) -> str:
    return str(instance._state.name)  # noqa: SLF001 - the field that _set_state writes


def _set_state(instance: MotoObject, name: str) -> None:
    state = instance._state  # noqa: SLF001 - moto has no other way to set it
    state.name = name
    state.code = _STATE_CODES[name]
