"""The target groups of Elastic Load Balancing in which Joinery registers its nodes.

An Auto Scaling group registers its instances in target groups by itself, but Joinery's nodes belong to no such group.
So an EC2NodeClass lists the ARNs in the annotation ``joinery.sh/target-groups``, and Joinery registers and deregisters
the nodes.
"""

import re
from typing import Final

import msgspec

from agent.model import names
from agent.model.kubernetes import Meta
from agent.model.names import InstanceId

TARGET_GROUP_ARN: Final = re.compile(
    r"arn:[a-z-]+:elasticloadbalancing:[a-z0-9-]+:[0-9]{12}:targetgroup/([A-Za-z0-9-]+)/[0-9a-f]+"
)
"""Matches the ARN of a target group, and captures the group's name."""


class TargetGroup(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The state of a target group, as Elastic Load Balancing last reported it."""

    registered: tuple[InstanceId, ...] = ()
    """The registered instances, whatever their health."""
    draining: tuple[InstanceId, ...] = ()
    """The instances that were deregistered, but may still have open connections."""
    fault: str = ""
    """The error, if the group has been unreadable for some time. Its instances are then unknown. Otherwise ""."""
    healthy: tuple[InstanceId, ...] = ()
    """The registered instances that receive requests."""
    is_gone: bool = False
    """Whether the error is that the group does not exist."""
    ports: tuple[int, ...] = ()
    """The ports on which its instances receive requests."""
    unhealthy: tuple[InstanceId, ...] = ()
    """The instances that fail its health check. While no instance is healthy, these all receive requests."""


def split_arns(text: str) -> tuple[str, ...]:
    """Split a list at commas and white space, and drop duplicates. The entries are not validated."""
    return tuple(dict.fromkeys(text.replace(",", " ").split()))


def target_groups_in(meta: Meta) -> tuple[str, ...]:
    """Return the valid ARNs in the object's annotation ``joinery.sh/target-groups``."""
    text = meta.annotations.get(names.TARGET_GROUPS)
    return tuple(filter(TARGET_GROUP_ARN.fullmatch, split_arns(text))) if text else ()


def group_name(arn: str) -> str:
    """Return the name of the target group with this ARN, or the text unchanged if it is not a valid ARN."""
    match = TARGET_GROUP_ARN.fullmatch(arn)
    return match[1] if match else arn
