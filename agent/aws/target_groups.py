"""Registers and deregisters instances in load balancers' target groups, and reads the state of the targets.

An Auto Scaling group does this for its own instances. Joinery's instances belong to no such group, so Joinery registers
them in the target groups that their EC2NodeClass names.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from agent.aws.errors import Gone, translate_errors
from agent.aws.session import AwsSession
from agent.model.names import InstanceId
from agent.model.target_groups import TargetGroup

WRITE_ACTIONS: Final = ("elasticloadbalancing:DeregisterTargets", "elasticloadbalancing:RegisterTargets")
"""The IAM actions that change a target group. A policy can limit them to certain groups."""
READ_ACTIONS: Final = tuple(
    f"elasticloadbalancing:Describe{subject}" for subject in ("LoadBalancers", "TargetGroups", "TargetHealth")
)
"""The IAM actions that only read. A policy cannot limit them to certain groups."""


class TargetGroups:
    """A client for target groups. Every method is safe to repeat, and raises ``AwsError`` on failure."""

    def __init__(self, session: AwsSession) -> None:
        self._session = session

    def targets(self, arn: str) -> TargetGroup:
        """Return the IDs of a target group's instances by state, and the ports on which they are registered."""
        with translate_errors("elasticloadbalancing:DescribeTargetHealth"):
            response = self._session.client("elbv2").describe_target_health(TargetGroupArn=arn)

        # An instance is listed once for each port on which it is registered, so it can be in several of these sets.
        registered = set()
        draining = set()
        healthy = set()
        unhealthy = set()
        ports = set()
        for description in response["TargetHealthDescriptions"]:
            target = description["Target"]
            state = description["TargetHealth"]["State"]
            # Only "draining" means deregistered. A target that is "unhealthy.draining" is still registered.
            if state == "draining":
                draining.add(target["Id"])
            else:
                registered.add(target["Id"])
            if state == "healthy":
                healthy.add(target["Id"])
            elif state == "unhealthy":
                unhealthy.add(target["Id"])
            if "Port" in target:
                ports.add(target["Port"])

        return TargetGroup(
            registered=tuple(sorted(registered)),
            draining=tuple(sorted(draining)),
            healthy=tuple(sorted(healthy)),
            ports=tuple(sorted(ports)),
            unhealthy=tuple(sorted(unhealthy)),
        )

    def describe(self, arn: str) -> dict[str, Any]:
        """Return a target group's settings as AWS describes them, such as ``TargetType`` and ``VpcId``."""
        with translate_errors("elasticloadbalancing:DescribeTargetGroups"):
            response = self._session.client("elbv2").describe_target_groups(TargetGroupArns=[arn])
        description: dict[str, Any] = response["TargetGroups"][0]
        return description

    def zones(self, load_balancers: Sequence[str]) -> set[str]:
        """Return the zones in which the load balancers with these ARNs have subnets.

        Targets in any other zone get no requests.
        """
        with translate_errors("elasticloadbalancing:DescribeLoadBalancers"):
            response = self._session.client("elbv2").describe_load_balancers(LoadBalancerArns=list(load_balancers))
        zone_names: set[str] = set()
        for load_balancer in response["LoadBalancers"]:
            zone_names.update(zone["ZoneName"] for zone in load_balancer["AvailabilityZones"])
        return zone_names

    def register(self, arn: str, instance: InstanceId) -> None:
        """Register a running instance, on the group's own port."""
        with translate_errors("elasticloadbalancing:RegisterTargets"):
            self._session.client("elbv2").register_targets(TargetGroupArn=arn, Targets=[{"Id": instance}])

    def deregister(self, arn: str, instance: InstanceId) -> None:
        """Deregister an instance. Does nothing if the group is gone, or the instance is not in it."""
        with suppress(Gone), translate_errors("elasticloadbalancing:DeregisterTargets"):
            self._session.client("elbv2").deregister_targets(TargetGroupArn=arn, Targets=[{"Id": instance}])
