"""Simulates the states of a load balancer's targets over time.

Moto shows a registered target as healthy at once, and forgets a deregistered one at once. That would hide whether
Joinery waits for connections to drain before it terminates a node. Here a target goes through the states of AWS::

    RegisterTargets -> initial -> healthy -> DeregisterTargets -> draining -> (no longer listed)

Moto still stores the target groups and their registered targets. This module only adds the two deadlines.
"""

import time
from collections.abc import Callable, Iterable
from typing import Final
from xml.etree import ElementTree as ET

from agent.sim.aws import moto_backends
from agent.sim.aws.instance_states import Delays
from agent.sim.aws.moto_backends import MotoObject
from agent.sim.aws.query_protocol import AwsCall, AwsResponse, element, list_items, query_error, xml_response

_DEREGISTRATION_DELAY_ATTRIBUTE: Final = "deregistration_delay.timeout_seconds"


class SimulatedLoadBalancing:
    """Handles the calls about targets. Not thread-safe: callers hold the lock of ``SimulatedAws``."""

    def __init__(self, region: str, get_delays: Callable[[], Delays]) -> None:
        self._region = region
        self._get_delays = get_delays
        # When a target stops being ``initial`` or ``draining``, in seconds of ``time.monotonic``.
        # Both are keyed by target group ARN and target ID.
        self._healthy_at: dict[tuple[str, str], float] = {}
        self._drained_at: dict[tuple[str, str], float] = {}

    def clear(self) -> None:
        self._healthy_at.clear()
        self._drained_at.clear()

    def handle(self, call: AwsCall) -> AwsResponse:
        """Handle RegisterTargets, DeregisterTargets or DescribeTargetHealth."""
        group = moto_backends.elb_backend(self._region).target_groups.get(call.form.get("TargetGroupArn", ""))
        if group is None:
            return query_error("TargetGroupNotFound", "One or more target groups not found")
        ports_by_target = {target["Id"]: target.get("Port") for target in list_items(call.form, "Targets.member")}

        if call.action == "DescribeTargetHealth":
            return self._describe_health(call, group)
        if call.action == "DeregisterTargets":
            self._deregister(group, ports_by_target)
        else:
            # Check all targets first, so that one invalid target registers none.
            for target_id in ports_by_target:
                if error := self._check_target(group, target_id):
                    return error
            self._register(group, ports_by_target)
        return xml_response(call.action, element(f"{call.action}Result"))

    def _check_target(self, group: MotoObject, target_id: str) -> AwsResponse | None:
        """Return the error for a target that cannot be registered in the group, else None."""
        if group.target_type != "instance":
            if target_id.startswith("i-"):
                return query_error("ValidationError", f"The IP address '{target_id}' is not a valid IPv4 address")
            return None
        instance = moto_backends.find_instance(self._region, target_id)
        if instance is None or instance.state != "running":
            return query_error("InvalidTarget", f"The following targets are not in a running state: '{target_id}'")
        if instance.vpc_id != group.vpc_id:
            return query_error("InvalidTarget", f"The following targets are not in the target group VPC: '{target_id}'")
        return None

    def _register(self, group: MotoObject, ports_by_target: dict[str, str | None]) -> None:
        """Register the targets that are not registered yet. A port of None means the group's own port."""
        for target_id in set(ports_by_target) - group.targets.keys():
            group.register([{"Id": target_id, "Port": ports_by_target[target_id] or group.port}])
            self._drained_at.pop((group.arn, target_id), None)
            self._healthy_at[group.arn, target_id] = time.monotonic() + self._get_delays().target

    def _deregister(self, group: MotoObject, target_ids: Iterable[str]) -> None:
        for target_id in target_ids:
            # Only a registered target starts to drain, so a repeated call does not extend the delay.
            if group.targets.pop(target_id, None):
                delay_seconds = float(group.attributes[_DEREGISTRATION_DELAY_ATTRIBUTE])
                self._drained_at[group.arn, target_id] = time.monotonic() + delay_seconds

    def _describe_health(self, call: AwsCall, group: MotoObject) -> AwsResponse:
        """List all draining and registered targets of the group, even if the call names particular ones."""
        now = time.monotonic()
        states_by_target = {}
        for (group_arn, target_id), drained_at in self._drained_at.items():
            if group_arn == group.arn and now < drained_at:
                states_by_target[target_id] = "draining"
        for target_id in group.targets:
            healthy_at = self._healthy_at.get((group.arn, target_id), now)
            states_by_target[target_id] = "initial" if now < healthy_at else "healthy"

        members = [_health_member(group, target_id, state) for target_id, state in states_by_target.items()]
        result = element(f"{call.action}Result", element("TargetHealthDescriptions", *members))
        return xml_response(call.action, result)


def _health_member(group: MotoObject, target_id: str, state: str) -> ET.Element:
    # Moto has already forgotten a draining target, so that is shown with the group's port.
    port = group.targets.get(target_id, {}).get("Port", group.port)
    return element(
        "member",
        element("Target", element("Id", text=target_id), element("Port", text=str(port))),
        element("TargetHealth", element("State", text=state)),
    )
