"""Builds the commands that terminate an instance that Joinery did not launch, and shrink its Auto Scaling group."""

from collections.abc import Collection
from typing import Any, cast

from agent.aws.errors import AwsError, mapped
from agent.aws.session import AwsSession
from agent.model.kubernetes import Node


def removal_commands(node: Node, session: AwsSession | None, before: Collection[str] = ()) -> list[str]:
    """Return the shell commands that terminate an empty node's instance and delete the node.

    The commands also shrink the instance's Auto Scaling group, so that it launches no replacement.

    Args:
        node: The empty node.
        session: Used to look up the instance's group. Without an answer from AWS, the instance is assumed to have a
            group.
        before: IDs of instances for which commands were printed earlier. The group's size may still include them.
    """
    instance = (node.provider_id or "").rpartition("/")[2]
    forget = f"kubectl delete node {node.name}"
    if not instance.startswith("i-"):
        return [forget]
    region = f" --region {session.region}" if session is not None else ""
    end = (
        f"aws autoscaling terminate-instance-in-auto-scaling-group{region} --instance-id {instance} "
        "--should-decrement-desired-capacity"
    )
    try:
        group = _describe_group_of(session, instance) if session is not None else {}
    except AwsError:
        return [end, forget]  # the user may be allowed to empty nodes but not to read groups
    if group is None:
        return [f"aws ec2 terminate-instances{region} --instance-ids {instance}", forget]
    going = {member.get("InstanceId") for member in group.get("Instances") or ()} & {instance, *before}
    left = int(group.get("DesiredCapacity") or 0) - len(going)
    if not group or left >= int(group.get("MinSize") or 0):
        return [end, forget]
    # AWS refuses to shrink a group below its minimum size.
    name = group["AutoScalingGroupName"]
    smaller = f"aws autoscaling update-auto-scaling-group{region} --auto-scaling-group-name {name}"
    return [f"{smaller} --min-size {max(0, left)}", end, forget]


def _describe_group_of(session: AwsSession, instance: str) -> dict[str, Any] | None:
    """Return the description of the instance's Auto Scaling group, or None if it is in no group."""
    scaling = cast(Any, session).client("autoscaling")
    with mapped("DescribeAutoScalingInstances"):
        members = scaling.describe_auto_scaling_instances(InstanceIds=[instance])["AutoScalingInstances"]
    if not members:
        return None
    with mapped("DescribeAutoScalingGroups"):
        names = [members[0]["AutoScalingGroupName"]]
        groups = scaling.describe_auto_scaling_groups(AutoScalingGroupNames=names)["AutoScalingGroups"]
    return dict(groups[0]) if groups else None
