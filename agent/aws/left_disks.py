"""Lists the EBS volumes that Joinery's instances left behind when they were terminated.

Joinery turns off DeleteOnTermination for disks that hold data, so that the data survives if EC2 terminates the
instance. Such a volume costs money until the user deletes it, so Joinery reports it. It is found by the tags that it
got at the launch.
"""

from collections.abc import Mapping
from typing import Any

from agent.aws.ebs_and_ipv4_prices import estimate_ebs_and_ipv4_cost
from agent.aws.errors import translate_errors
from agent.aws.session import AwsSession
from agent.aws.tags import parse_tags, tag_filters
from agent.model import names
from agent.model.ec2 import RetainedVolume
from agent.model.names import Zone


def list_retained_volumes(session: AwsSession, cluster: str) -> tuple[RetainedVolume, ...]:
    """Return the unattached volumes that Joinery launched for any cluster of this name, newest first.

    Raises ``AwsError``.
    """
    filters = tag_filters({names.TAG_CLUSTER: cluster, names.TAG_MANAGED: "true"})
    filters.append({"Name": "status", "Values": ["available"]})  # "available" means not attached
    volumes = []
    with translate_errors("ec2:DescribeVolumes"):
        paginator = session.client("ec2").get_paginator("describe_volumes")
        for page in paginator.paginate(Filters=filters):
            volumes += page["Volumes"]
    volumes.sort(key=lambda volume: (volume["CreateTime"], volume["VolumeId"]), reverse=True)
    return tuple(_parse_volume(volume, session.region) for volume in volumes)


def _parse_volume(volume: Mapping[str, Any], region: str) -> RetainedVolume:
    tags = parse_tags(volume.get("Tags", ()))
    return RetainedVolume(
        id=volume["VolumeId"],
        zone=Zone(volume["AvailabilityZone"]),
        size_gib=volume["Size"],
        price_nano_usd=estimate_ebs_and_ipv4_cost(region, [volume], addresses=0).disks,
        claim=tags.get(names.TAG_CLAIM, ""),
        cluster_uid=tags.get(names.TAG_CLUSTER_UID, ""),
    )
