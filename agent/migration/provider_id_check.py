"""Asks EC2 whether an instance is a Node's machine, before a command to terminate it is printed.

A kubelet reports its provider ID itself. One on a cloned disk may report that of another machine.
"""

from collections.abc import Iterable
from typing import Any, cast

from agent.aws.errors import AwsError, translate_errors
from agent.aws.session import AwsSession
from agent.model.kubernetes import Node


class UnconfirmedInstance(Exception):  # noqa: N818 - a state, not a fault
    """An instance is not known to be a node's machine; the text says why."""


def confirmed_instance(instance: str, node: Node, nodes: Iterable[Node], session: AwsSession | None) -> dict[str, Any]:
    """Return EC2's description of the instance, if it has an address of ``node`` and no other of ``nodes`` claims it.

    Raises ``UnconfirmedInstance`` otherwise, and if EC2 cannot be asked.
    """
    described = _describe(instance, session)
    addresses = _addresses(described)
    for other in nodes:
        is_named = (other.provider_id or "").rpartition("/")[2] == instance
        if other.name != node.name and (is_named or addresses.intersection(other.addresses)):
            raise UnconfirmedInstance(f"node {other.name} claims instance {instance} too")
    if not addresses.intersection(node.addresses):
        raise UnconfirmedInstance(f"instance {instance} has none of this node's addresses")
    return described


def _describe(instance: str, session: AwsSession | None) -> dict[str, Any]:
    """Return the description of an instance that runs or is stopped.

    Raises ``UnconfirmedInstance`` if there is none.
    """
    if session is None:
        raise UnconfirmedInstance(f"the region of instance {instance} is not known")
    try:
        with translate_errors("ec2:DescribeInstances"):
            answer = session.client("ec2").describe_instances(Filters=[{"Name": "instance-id", "Values": [instance]}])
    except AwsError as error:
        raise UnconfirmedInstance(f"EC2 cannot be asked about instance {instance}: {error}") from error
    for group in answer["Reservations"]:
        for one in group.get("Instances", ()):
            if one["State"]["Name"] in {"shutting-down", "terminated"}:
                raise UnconfirmedInstance(f"instance {instance} is terminated already")
            return cast(dict[str, Any], one)
    raise UnconfirmedInstance(f"EC2 lists no instance {instance} in {session.region}")


def _addresses(instance: dict[str, Any]) -> set[str]:
    """Return the instance's IP addresses and its private DNS name, which a kubelet may report as its host name."""
    found = {instance.get(key) for key in ("PrivateIpAddress", "PublicIpAddress", "PrivateDnsName")}
    for interface in instance.get("NetworkInterfaces", ()):
        found.update(one.get("PrivateIpAddress") for one in interface.get("PrivateIpAddresses", ()))
        found.update(one.get("Ipv6Address") for one in interface.get("Ipv6Addresses", ()))
    return set(filter(None, found))
