"""Asks AWS which resources of a trial exist, and deletes single ones. Terraform's state plays no part in it.

The state lacks what the cluster created, and what AWS created while Terraform was killed or lost the answer.
"""

from typing import Any, Final, NamedTuple

from botocore import xform_name

from agent.aws.errors import translate_errors
from agent.aws.session import AwsSession, Service
from agent.aws.tags import parse_tags
from agent.aws_trial.instances import tag_filters
from agent.model import names


class ResourceKind(NamedTuple):
    """A kind of resource, in the words of AWS's API."""

    name: str
    service: Service
    list_action: str
    id_field: str
    delete_action: str
    ended_states: tuple[str, ...] = ("deleted", "failed")
    """EC2 still lists a resource in such a state for a while."""
    owner_field: str = ""
    """The argument that keeps other accounts' public resources out of the list."""


BAKED_KINDS: Final = (
    ResourceKind("image", "ec2", "DescribeImages", "ImageId", "DeregisterImage", ("deregistered",), "Owners"),
    ResourceKind("snapshot", "ec2", "DescribeSnapshots", "SnapshotId", "DeleteSnapshot", (), "OwnerIds"),
)
KINDS: Final = (
    *BAKED_KINDS,
    ResourceKind("NAT gateway", "ec2", "DescribeNatGateways", "NatGatewayId", "DeleteNatGateway"),
    ResourceKind("VPC endpoint", "ec2", "DescribeVpcEndpoints", "VpcEndpointId", "DeleteVpcEndpoints"),
    ResourceKind("address", "ec2", "DescribeAddresses", "AllocationId", "ReleaseAddress"),
    ResourceKind("volume", "ec2", "DescribeVolumes", "VolumeId", "DeleteVolume"),
    ResourceKind("launch template", "ec2", "DescribeLaunchTemplates", "LaunchTemplateId", "DeleteLaunchTemplate"),
    ResourceKind("internet gateway", "ec2", "DescribeInternetGateways", "InternetGatewayId", "DeleteInternetGateway"),
    ResourceKind("subnet", "ec2", "DescribeSubnets", "SubnetId", "DeleteSubnet"),
    ResourceKind("VPC", "ec2", "DescribeVpcs", "VpcId", "DeleteVpc"),
    ResourceKind("parameter", "ssm", "DescribeParameters", "Name", "DeleteParameter"),
    ResourceKind("bucket", "s3", "ListBuckets", "Name", "DeleteBucket"),
    ResourceKind("instance profile", "iam", "ListInstanceProfiles", "InstanceProfileName", "DeleteInstanceProfile"),
    ResourceKind("role", "iam", "ListRoles", "RoleName", "DeleteRole"),
)
"""All but instances, in the order of deletion. Route tables and security groups cannot outlive their VPC."""
_NAME_PREFIXES: Final = {"ssm": "/joinery/{cluster}/", "s3": "joinery-{cluster}-", "iam": "{cluster}-"}
"""These services list no tags, so a cluster's resources are known by their names."""


def list_resources(session: AwsSession, kind: ResourceKind, cluster: str, **tags: str) -> list[str]:
    """Return the IDs of the cluster's resources of one kind, in EC2 only those with ``tags``. Raises ``AwsError``."""
    if kind.service == "ec2":
        own = {kind.owner_field: ["self"]} if kind.owner_field else {}
        listed = _list_all(session, kind, Filters=tag_filters({names.TAG_CLUSTER: cluster, **tags}), **own)
        # The tag is compared again, because a deletion must not depend on a filter alone.
        tagged = [one for one in listed if parse_tags(one.get("Tags", ())).get(names.TAG_CLUSTER) == cluster]
        return [one[kind.id_field] for one in tagged if one.get("State", "").lower() not in kind.ended_states]
    prefix = _NAME_PREFIXES[kind.service].format(cluster=cluster)
    filters = {}
    if kind.service == "ssm":
        filters["ParameterFilters"] = [{"Key": "Name", "Option": "BeginsWith", "Values": [prefix]}]
    return [one[kind.id_field] for one in _list_all(session, kind, **filters) if one[kind.id_field].startswith(prefix)]


def delete_resource(session: AwsSession, kind: ResourceKind, resource: str) -> None:
    """Ask AWS to delete a resource. Raises ``AwsError``, also while another resource depends on it."""
    delete = getattr(session.client(kind.service), xform_name(kind.delete_action))
    arguments: dict[str, object] = {"Bucket" if kind.service == "s3" else kind.id_field: resource}
    if kind.delete_action == "DeleteVpcEndpoints":
        arguments = {"VpcEndpointIds": [resource]}  # it raises nothing for one that stays, but the next list has that
    with translate_errors(f"{kind.service}:{kind.delete_action}"):
        delete(**arguments)


def _list_all(session: AwsSession, kind: ResourceKind, **filters: object) -> list[dict[str, Any]]:
    """Return the items of all pages of the kind's list."""
    client: Any = session.client(kind.service)
    method = xform_name(kind.list_action)
    field = kind.list_action.removeprefix("Describe").removeprefix("List")
    with translate_errors(f"{kind.service}:{kind.list_action}"):
        if client.can_paginate(method):
            pages = client.get_paginator(method).paginate(**filters)
        else:
            pages = [getattr(client, method)(**filters)]
        return [item for page in pages for item in page.get(field, ())]
