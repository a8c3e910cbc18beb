"""Finds the fixed instances that Joinery's Terraform modules have created, even those that have no Node.

"Fixed" instances are those that Joinery did not launch. The Terraform modules give them the tag ``names.TAG_ROLE``,
with the value ``control-plane``, or ``base`` for a worker.
"""

from typing import TYPE_CHECKING

from agent.aws.errors import translate_errors
from agent.aws.tags import parse_tags
from agent.model import names
from agent.preflight.check_context import CheckContext

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import FilterTypeDef, InstanceTypeDef


def role_tag(instance: InstanceTypeDef) -> str | None:
    """Return "control-plane" or "base", or None if Terraform has not tagged the instance."""
    return parse_tags(instance.get("Tags", ())).get(names.TAG_ROLE)


def list_tagged_fixed_instances(context: CheckContext, extra_instance_id: str = "") -> list[InstanceTypeDef]:
    """Return the cluster's pending or running instances that have Terraform's role tag, sorted by ID.

    The instance with ``extra_instance_id`` is included whatever its tags.
    """
    state_filter: FilterTypeDef = {"Name": "instance-state-name", "Values": ["pending", "running"]}
    tag_filters: list[FilterTypeDef] = [
        {"Name": f"tag:{names.TAG_CLUSTER}", "Values": [context.settings.cluster_name]},
        {"Name": f"tag:{names.TAG_ROLE}", "Values": ["base", "control-plane"]},
    ]
    queries = [tag_filters]
    if extra_instance_id:
        # EC2 combines filters with AND, so this needs a query of its own.
        queries.append([{"Name": "instance-id", "Values": [extra_instance_id]}])

    instance_by_id: dict[str, InstanceTypeDef] = {}
    with translate_errors("ec2:DescribeInstances"):
        for filters in queries:
            paginator = context.session.client("ec2").get_paginator("describe_instances")
            for page in paginator.paginate(Filters=[state_filter, *filters]):
                for reservation in page["Reservations"]:
                    for instance in reservation.get("Instances", ()):
                        instance_by_id[instance["InstanceId"]] = instance
    return [instance_by_id[instance_id] for instance_id in sorted(instance_by_id)]
