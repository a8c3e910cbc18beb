"""Simulates the states of targets in Elastic Load Balancing over time.

Moto shows a target as healthy at once and forgets it at once. Here it is ``initial`` first, and ``draining`` for the
group's deregistration delay. Moto still keeps the groups, and which instances are registered in them.
"""

import time
from collections.abc import Callable
from typing import Any

from agent.sim.aws import moto_backends
from agent.sim.aws.instance_states import Delays
from agent.sim.aws.query_protocol import AwsCall, AwsResponse, document, element, numbered, query_error

_DELAY = "deregistration_delay.timeout_seconds"


class SimulatedLoadBalancing:
    """Answers the calls about targets. Every method is called with the layer's lock held."""

    def __init__(self, region: str, delays: Callable[[], Delays]) -> None:
        self._region = region
        self._delays = delays
        self._healthy_at: dict[tuple[str, str], float] = {}
        self._gone_at: dict[tuple[str, str], float] = {}

    def clear(self) -> None:
        """Forget all targets."""
        self._healthy_at.clear()
        self._gone_at.clear()

    def answer(self, call: AwsCall) -> AwsResponse:
        """Answer RegisterTargets, DeregisterTargets or DescribeTargetHealth."""
        group = moto_backends.elb_of(self._region).target_groups.get(call.form.get("TargetGroupArn", ""))
        if group is None:
            return query_error("TargetGroupNotFound", "One or more target groups not found")
        ports = {one["Id"]: one.get("Port") for one in numbered(call.form, "Targets.member")}
        names = list(ports)
        if call.action == "DescribeTargetHealth":
            return self._health(call, group)
        if call.action == "DeregisterTargets":
            for name in filter(lambda name: group.targets.pop(name, None), names):
                self._gone_at[group.arn, name] = time.monotonic() + float(group.attributes[_DELAY])
        elif refusal := next(filter(None, (self._refusal(group, name) for name in names)), None):
            return refusal
        else:
            for name in set(names) - group.targets.keys():
                group.register([{"Id": name, "Port": ports[name] or group.port}])
                self._gone_at.pop((group.arn, name), None)
                self._healthy_at[group.arn, name] = time.monotonic() + self._delays().target
        return document(call.action, element(f"{call.action}Result"))

    def _refusal(self, group: Any, name: str) -> AwsResponse | None:  # noqa: ANN401 - an object of moto
        """Return the error for a target that cannot be registered in the group, else None."""
        instance = next((one for one in moto_backends.instances_of(self._region) if one.id == name), None)
        if group.target_type != "instance":
            sentence = f"The IP address '{name}' is not a valid IPv4 address"
            return query_error("ValidationError", sentence) if name.startswith("i-") else None
        if instance is None or instance.state != "running":
            return query_error("InvalidTarget", f"The following targets are not in a running state: '{name}'")
        if instance.vpc_id != group.vpc_id:
            return query_error("InvalidTarget", f"The following targets are not in the target group VPC: '{name}'")
        return None

    def _health(self, call: AwsCall, group: Any) -> AwsResponse:  # noqa: ANN401 - as above
        now = time.monotonic()
        states = {name: "draining" for (arn, name), at in self._gone_at.items() if arn == group.arn and now < at}
        for name in group.targets:
            states[name] = "initial" if now < self._healthy_at.get((group.arn, name), now) else "healthy"
        members = (
            element(
                "member",
                element(
                    "Target",
                    element("Id", text=name),
                    element("Port", text=str(group.targets.get(name, {}).get("Port", group.port))),
                ),
                element("TargetHealth", element("State", text=state)),
            )
            for name, state in states.items()
        )
        return document(call.action, element(f"{call.action}Result", element("TargetHealthDescriptions", *members)))
