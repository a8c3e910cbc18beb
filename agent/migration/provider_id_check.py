"""Confirms with EC2 that an instance belongs to a Node, before a command to terminate the instance is printed.

A Node's provider ID is no proof, because the kubelet reports it itself. A kubelet on a cloned disk may report the ID of
the original instance, and the user would then terminate the wrong one. So the addresses must match too.
"""

from collections.abc import Iterable
from typing import Any, cast

from agent.aws.errors import AwsError, translate_errors
from agent.aws.session import AwsSession
from agent.model.kubernetes import Node


class UnconfirmedInstance(Exception):  # noqa: N818 - a state, not an error
    """An instance is not known to belong to a node. The message says why."""


def confirm_instance(
    instance_id: str, node: Node, all_nodes: Iterable[Node], session: AwsSession | None
) -> dict[str, Any]:
    """Return EC2's description of the instance, if it has an address of ``node`` and no other Node seems to be on it.

    Raises ``UnconfirmedInstance`` otherwise, and if EC2 cannot be asked. ``session`` is None if the region is unknown.
    """
    instance = _describe_instance(instance_id, session)
    addresses = _addresses_of(instance)
    for other_node in all_nodes:
        if other_node.name == node.name:
            continue
        has_same_id = (other_node.provider_id or "").rpartition("/")[2] == instance_id  # aws:///ZONE/INSTANCE_ID
        if has_same_id or addresses.intersection(other_node.addresses):
            raise UnconfirmedInstance(f"node {other_node.name} also appears to run on instance {instance_id}")
    if not addresses.intersection(node.addresses):
        raise UnconfirmedInstance(f"instance {instance_id} has none of this node's addresses")
    return instance


def _describe_instance(instance_id: str, session: AwsSession | None) -> dict[str, Any]:
    """Return the description of an instance. Raises ``UnconfirmedInstance`` if it is terminated or cannot be found."""
    if session is None:
        raise UnconfirmedInstance(f"the region of instance {instance_id} is not known")
    try:
        with translate_errors("ec2:DescribeInstances"):
            ec2 = session.client("ec2")
            response = ec2.describe_instances(Filters=[{"Name": "instance-id", "Values": [instance_id]}])
    except AwsError as error:
        raise UnconfirmedInstance(f"EC2 could not describe instance {instance_id}: {error}") from error

    for reservation in response["Reservations"]:
        for instance in reservation.get("Instances", ()):  # the filter matches at most one
            if instance["State"]["Name"] in {"shutting-down", "terminated"}:
                raise UnconfirmedInstance(f"instance {instance_id} is already terminated")
            return cast(dict[str, Any], instance)
    raise UnconfirmedInstance(f"EC2 lists no instance {instance_id} in {session.region}")


def _addresses_of(instance: dict[str, Any]) -> set[str]:
    """Return the instance's IP addresses and its private DNS name, which a kubelet may report as its host name."""
    addresses = {instance.get(field) for field in ("PrivateIpAddress", "PublicIpAddress", "PrivateDnsName")}
    for interface in instance.get("NetworkInterfaces", ()):
        addresses.update(entry.get("PrivateIpAddress") for entry in interface.get("PrivateIpAddresses", ()))
        addresses.update(entry.get("Ipv6Address") for entry in interface.get("Ipv6Addresses", ()))
    return {address for address in addresses if address}
