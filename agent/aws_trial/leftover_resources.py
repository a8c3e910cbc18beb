"""Lists a cluster's AWS resources by their tags or names, and deletes them one at a time.

`terraform destroy` is not enough to remove a trial's test cluster. Terraform's state lacks what the cluster itself
created, and what AWS created while Terraform was killed or lost the response. So this module asks AWS directly.

Instances are handled in ``instances``. To cover another kind of resource, add it to ``KINDS_IN_DELETION_ORDER``.
"""

from typing import Any, Final, NamedTuple

from botocore import xform_name

from agent.aws.errors import translate_errors
from agent.aws.session import AwsSession, Service
from agent.aws.tags import parse_tags
from agent.aws_trial.instances import tag_filters
from agent.model import names


class ResourceKind(NamedTuple):
    """A kind of resource, and the API actions that list and delete it."""

    name: str
    """What it is called in messages."""
    service: Service
    list_action: str
    id_field: str
    """The field of a listed item that identifies it. Most delete actions have a parameter of the same name."""
    delete_action: str
    deleted_states: tuple[str, ...] = ("deleted", "failed")
    """A resource in such a state is gone, although EC2 still lists it for a while."""
    owner_parameter: str = ""
    """The parameter that keeps other accounts' public resources out of the list, or "" if none is needed."""


BAKED_IMAGE_KINDS: Final = (
    ResourceKind(
        "image",
        "ec2",
        "DescribeImages",
        "ImageId",
        "DeregisterImage",
        deleted_states=("deregistered",),
        owner_parameter="Owners",
    ),
    ResourceKind(
        "snapshot",
        "ec2",
        "DescribeSnapshots",
        "SnapshotId",
        "DeleteSnapshot",
        deleted_states=(),
        owner_parameter="OwnerIds",
    ),
)
"""The parts of a baked image, which is an AMI that Joinery has built. The image must be deleted before its snapshot."""
KINDS_IN_DELETION_ORDER: Final = (
    *BAKED_IMAGE_KINDS,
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
"""A kind comes before the kinds that it uses: a NAT gateway, for example, before its address and its subnet.

Route tables and security groups are left out: they cannot outlive their VPC.
"""
_NAME_PREFIXES: Final = {"ssm": "/joinery/{cluster}/", "s3": "joinery-{cluster}-", "iam": "{cluster}-"}
"""These services list no tags, so a cluster's resources are recognized by name. Every service but EC2 must be here.

A prefix is safe only for a trial, whose name is random: a cluster ``team`` would also match the roles of ``team-b``.
"""


def list_resources(session: AwsSession, kind: ResourceKind, cluster: str, **extra_tags: str) -> list[str]:
    """Return the IDs of the cluster's resources of one kind. Raises ``AwsError``.

    EC2 resources must also match ``extra_tags``, whose values may be wildcards. Other services ignore these.
    """
    if kind.service == "ec2":
        return _list_by_tags(session, kind, cluster, extra_tags)
    return _list_by_name(session, kind, cluster)


def _list_by_tags(session: AwsSession, kind: ResourceKind, cluster: str, extra_tags: dict[str, str]) -> list[str]:
    parameters: dict[str, object] = {"Filters": tag_filters({names.TAG_CLUSTER: cluster, **extra_tags})}
    if kind.owner_parameter:
        parameters[kind.owner_parameter] = ["self"]

    resource_ids = []
    for item in _list_all(session, kind, parameters):
        # The tag is compared again, because a deletion must not depend on a filter alone.
        if parse_tags(item.get("Tags", ())).get(names.TAG_CLUSTER) != cluster:
            continue
        if item.get("State", "").lower() not in kind.deleted_states:
            resource_ids.append(item[kind.id_field])
    return resource_ids


def _list_by_name(session: AwsSession, kind: ResourceKind, cluster: str) -> list[str]:
    prefix = _NAME_PREFIXES[kind.service].format(cluster=cluster)
    parameters: dict[str, object] = {}
    if kind.service == "ssm":
        parameters["ParameterFilters"] = [{"Key": "Name", "Option": "BeginsWith", "Values": [prefix]}]
    all_names = [item[kind.id_field] for item in _list_all(session, kind, parameters)]
    return [name for name in all_names if name.startswith(prefix)]


def delete_resource(session: AwsSession, kind: ResourceKind, resource_id: str) -> None:
    """Ask AWS to delete a resource. Raises ``AwsError``, for example while another resource depends on it."""
    delete = getattr(session.client(kind.service), xform_name(kind.delete_action))
    parameters: dict[str, object]
    if kind.delete_action == "DeleteVpcEndpoints":
        # This action raises no error for an endpoint that it cannot delete, but the next listing shows that.
        parameters = {"VpcEndpointIds": [resource_id]}
    elif kind.service == "s3":
        parameters = {"Bucket": resource_id}
    else:
        parameters = {kind.id_field: resource_id}
    with translate_errors(f"{kind.service}:{kind.delete_action}"):
        delete(**parameters)


def _list_all(session: AwsSession, kind: ResourceKind, parameters: dict[str, object]) -> list[dict[str, Any]]:
    """Call the kind's list action, and return the items of all pages."""
    client: Any = session.client(kind.service)
    method = xform_name(kind.list_action)  # DescribeVpcs becomes describe_vpcs
    # This assumes that the response's field is named after the action: DescribeVpcs returns Vpcs.
    items_field = kind.list_action.removeprefix("Describe").removeprefix("List")

    items: list[dict[str, Any]] = []
    with translate_errors(f"{kind.service}:{kind.list_action}"):
        if client.can_paginate(method):
            pages = client.get_paginator(method).paginate(**parameters)
        else:
            pages = [getattr(client, method)(**parameters)]
        for page in pages:
            items += page.get(items_field, ())
    return items
