"""Lists the EBS volumes that Joinery's instances left behind when they were terminated.

Joinery turns off DeleteOnTermination for disks that hold data, so that the data survives if EC2 terminates the
instance. Such a volume costs money until the user deletes it, so Joinery reports it. It is found by the tags that it
got at the launch.
"""

from collections.abc import Mapping
from typing import Any

from agent.aws.ebs_and_ipv4_prices import extras
from agent.aws.errors import mapped
from agent.aws.session import AwsSession
from agent.aws.tags import tag_filters, tags_of
from agent.model import names
from agent.model.ec2 import LeftDisk
from agent.model.names import Zone


def list_left_disks(session: AwsSession, cluster: str) -> tuple[LeftDisk, ...]:
    """Return the unattached volumes that Joinery launched for any cluster of this name, newest first.

    Raises ``AwsError``.
    """
    filters = tag_filters({names.TAG_CLUSTER: cluster, names.TAG_MANAGED: "true"})
    filters.append({"Name": "status", "Values": ["available"]})  # "available" means not attached
    volumes = []
    with mapped("ec2:DescribeVolumes"):
        paginator = session.client("ec2").get_paginator("describe_volumes")
        for page in paginator.paginate(Filters=filters):
            volumes += page["Volumes"]
    volumes.sort(key=lambda volume: (volume["CreateTime"], volume["VolumeId"]), reverse=True)
    return tuple(_parse_volume(volume, session.region) for volume in volumes)


def _parse_volume(volume: Mapping[str, Any], region: str) -> LeftDisk:
    tags = tags_of(volume.get("Tags", ()))
    return LeftDisk(
        id=volume["VolumeId"],
        zone=Zone(volume["AvailabilityZone"]),
        size_gib=volume["Size"],
        price_nano_usd=extras(region, [volume], addresses=0).disks,
        claim=tags.get(names.TAG_CLAIM, ""),
        cluster_uid=tags.get(names.TAG_CLUSTER_UID, ""),
    )
