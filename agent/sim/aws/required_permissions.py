"""Lists the IAM permissions that each of Joinery's calls to AWS needs.

They follow the service authorization references of EC2, IAM, Systems Manager, SQS and Price List. A launch needs more
than its own action: EC2 also checks RunInstances for the instances of a CreateFleet, CreateTags for every tag set at
creation, and PassRole for the role of the instance profile.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from agent.sim.aws.iam_policy_evaluation import PermissionCheck
from agent.sim.aws.query_protocol import Form, groups_of, numbered, subnet_of

Tags = Mapping[str, str]
_RESERVATION: Final = "CapacityReservationSpecification.CapacityReservationTarget.CapacityReservationId"
_OF_RESOURCE: Final = {
    "DeleteLaunchTemplate": ("launch-template", "LaunchTemplateId"),
    "DeleteSnapshot": ("snapshot", "SnapshotId"),
    "DeregisterImage": ("image", "ImageId"),
    "GetConsoleOutput": ("instance", "InstanceId"),
    "TerminateInstances": ("instance", "InstanceId"),
}
_WITHOUT_ACCOUNT: Final = frozenset({"image", "snapshot"})
"""The kinds of resources whose ARNs name no account."""
_CREATES: Final = {"CreateFleet": "fleet", "CreateLaunchTemplate": "launch-template"}
_WITHOUT_RESOURCE: Final = {"freetier:GetAccountPlanState", "pricing:GetProducts", "servicequotas:GetServiceQuota"}
_RUN: Final = ("ec2:RunInstances",)
_FLEET: Final = ("ec2:CreateFleet", "ec2:RunInstances")
_ALWAYS_ALLOWED: Final = {"sts:GetCallerIdentity"}
"""Calls that everybody may make, regardless of policies."""


class IamScope(msgspec.Struct, frozen=True):
    """The region and account that calls go to, with functions that look up the resources there."""

    region: str
    account: str
    tags_of: Callable[[str], Tags]
    """Returns the tags of a resource, given its ID."""
    template: Callable[[str], Form]
    """Returns a launch template's data as RunInstances parameters, given its ID."""
    role_of: Callable[[str], str]
    """Returns the ARN of an instance profile's role."""

    def ec2(self, kind: str, name: str = "new") -> str:
        """Return the ARN of an EC2 resource."""
        return f"arn:aws:ec2:{self.region}:{'' if kind in _WITHOUT_ACCOUNT else self.account}:{kind}/{name}"


def required_permissions(
    service: str, action: str, form: Form, document: Mapping[str, Any], where: IamScope
) -> Iterator[PermissionCheck]:
    """Yield every permission that IAM checks for a call. Raises ``LookupError`` for a call that is not covered here."""
    name = f"{service.replace('-', '')}:{action}"
    if name in _ALWAYS_ALLOWED:
        return
    if action in _CREATES:
        yield from _creation_permissions(action, form, where)
    elif action == "RunInstances":
        yield from _launch_permissions(_RUN, _tags_by_resource_type(form), [form], where)
        yield from _tagging_permissions(action, _tags_by_resource_type(form), where)
    elif action == "CreateImage":
        yield from _image_permissions(form, where)
    elif action == "ModifyInstanceAttribute":
        instance = form.get("InstanceId", "")
        changed = {f"ec2:Attribute/{k.removesuffix('.Value')}": v for k, v in form.items() if k.endswith(".Value")}
        yield PermissionCheck(name, where.ec2("instance", instance), _resource_tags(where.tags_of(instance)) | changed)
    elif action in _OF_RESOURCE:
        kind, parameter = _OF_RESOURCE[action]
        for key, resource in form.items():
            if key.partition(".")[0] == parameter:
                yield PermissionCheck(name, where.ec2(kind, resource), _resource_tags(where.tags_of(resource)))
    elif service == "elasticloadbalancing":
        yield PermissionCheck(name, "*" if action.startswith("Describe") else form["TargetGroupArn"])
    elif service == "sqs":
        queue = document.get("QueueName") or document["QueueUrl"].rpartition("/")[2]
        # A batch call needs the same permission as a single one.
        yield PermissionCheck(name.removesuffix("Batch"), f"arn:aws:sqs:{where.region}:{where.account}:{queue}")
    elif service == "ec2" and action.startswith("Describe"):
        yield PermissionCheck(name, "*", {"aws:RequestedRegion": where.region})
    else:
        yield PermissionCheck(name, _resource_arn(name, form, document, where))


def _resource_arn(name: str, form: Form, document: Mapping[str, Any], where: IamScope) -> str:
    """Return the ARN of the resource that an SSM or IAM call acts on, or ``*`` for an action without one.

    Raises ``LookupError`` for an unknown action.
    """
    if name.startswith("ssm:"):
        parameter = document["Name"]
        owner = "" if parameter.startswith("/aws/service/") else where.account
        return f"arn:aws:ssm:{where.region}:{owner}:parameter{parameter}"
    if name == "iam:GetInstanceProfile":
        return f"arn:aws:iam::{where.account}:instance-profile/{form['InstanceProfileName']}"
    if name == "iam:ListInstanceProfilesForRole":
        return f"arn:aws:iam::{where.account}:role/{form['RoleName']}"
    if name == "iam:SimulatePrincipalPolicy":
        return form["PolicySourceArn"]
    if name not in _WITHOUT_RESOURCE:
        raise LookupError(f"nobody has written down what IAM is asked for {name}")
    return "*"


def _creation_permissions(action: str, form: Form, where: IamScope) -> Iterator[PermissionCheck]:
    """Yield the permissions that CreateLaunchTemplate or CreateFleet needs, including those to tag and to launch."""
    tags, own = _tags_by_resource_type(form), _CREATES[action]
    yield PermissionCheck(f"ec2:{action}", where.ec2(own), _request_tags(tags.get(own, {})))
    yield from _tagging_permissions(action, tags, where)
    if action == "CreateFleet":
        config = next(numbered(form, "LaunchTemplateConfigs"))
        template = config.get("LaunchTemplateSpecification.LaunchTemplateId", "")
        for name in _FLEET:
            yield PermissionCheck(name, where.ec2("launch-template", template), _resource_tags(where.tags_of(template)))
        data, overrides = where.template(template), list(numbered(config, "Overrides")) or [{}]
        yield from _launch_permissions(_FLEET, tags, [data | override for override in overrides], where)
        if form.get("TargetCapacitySpecification.DefaultTargetCapacityType") == "spot":
            yield PermissionCheck("ec2:RunInstances", where.ec2("spot-instances-request"))


def _image_permissions(form: Form, where: IamScope) -> Iterator[PermissionCheck]:
    """Yield the permissions that CreateImage needs: on the instance, and on the new image and its snapshot."""
    tags, instance = _tags_by_resource_type(form), form.get("InstanceId", "")
    yield PermissionCheck("ec2:CreateImage", where.ec2("instance", instance), _resource_tags(where.tags_of(instance)))
    for kind in sorted(_WITHOUT_ACCOUNT):
        yield PermissionCheck("ec2:CreateImage", where.ec2(kind), _request_tags(tags.get(kind, {})))
    yield from _tagging_permissions("CreateImage", tags, where)


def _tagging_permissions(action: str, tags: Mapping[str, Tags], where: IamScope) -> Iterator[PermissionCheck]:
    for kind, given in tags.items():
        yield PermissionCheck("ec2:CreateTags", where.ec2(kind), _request_tags(given) | {"ec2:CreateAction": action})


def _launch_permissions(
    names: tuple[str, ...], tags: Mapping[str, Tags], machines: Sequence[Form], where: IamScope
) -> Iterator[PermissionCheck]:
    """Yield the permissions needed to launch one instance from any of the RunInstances forms in ``machines``.

    ``names`` are the actions that are checked on the images, subnets and other existing resources.
    """
    data = machines[0]
    used = {where.ec2("image", m.get("ImageId", "")): "" for m in machines}
    used |= {where.ec2("subnet", name): name for m in machines if (name := subnet_of(m))}
    used |= {where.ec2("security-group", name): name for name in groups_of(data)}
    if reservation := data.get(_RESERVATION):
        used[where.ec2("capacity-reservation", reservation)] = ""
    if group := data.get("Placement.GroupId"):
        used[where.ec2("placement-group", group)] = ""
    if key_name := data.get("KeyName"):
        used[where.ec2("key-pair", key_name)] = ""
    for arn, resource in used.items():
        worn = _resource_tags(where.tags_of(resource)) if resource else {}
        yield from (PermissionCheck(name, arn, worn) for name in names)
    for kind in ("instance", "volume"):
        yield PermissionCheck("ec2:RunInstances", where.ec2(kind), _request_tags(tags.get(kind, {})))
    yield PermissionCheck("ec2:RunInstances", where.ec2("network-interface"))
    yield PermissionCheck("ec2:RunInstances", where.ec2("snapshot", "snap-0"))
    if profile := data.get("IamInstanceProfile.Name"):
        yield PermissionCheck("iam:PassRole", where.role_of(profile), {"iam:PassedToService": "ec2.amazonaws.com"})


def _tags_by_resource_type(form: Form) -> dict[str, Tags]:
    """Return the tags that a request sets on the resources that it creates, by resource type."""
    found: dict[str, Tags] = {}
    for prefix in ("TagSpecification", "TagSpecifications"):
        for given in numbered(form, prefix):
            found[given["ResourceType"]] = {t["Key"]: t["Value"] for t in numbered(given, "Tag")}
    return found


def _request_tags(tags: Tags) -> dict[str, str]:
    return {f"aws:RequestTag/{key}": value for key, value in tags.items()}


def _resource_tags(tags: Tags) -> dict[str, str]:
    return {f"aws:ResourceTag/{key}": value for key, value in tags.items()}
