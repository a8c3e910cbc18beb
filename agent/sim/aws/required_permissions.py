"""Lists the IAM permissions that each of Joinery's calls to AWS needs.

One call often needs more than its own action. For CreateFleet, EC2 also checks RunInstances on everything that the
instance uses, CreateTags for the tags that are set at creation, and PassRole for the role of the instance profile. The
simulated IAM and the tests of Joinery's policies evaluate these checks.

The lists follow AWS's service authorization references. They cover only the calls that Joinery makes, so a new kind of
call has to be added to ``required_permissions``.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from agent.sim.aws.capacity_reservations import TARGET_RESERVATION_PARAMETER
from agent.sim.aws.iam_policy_evaluation import PermissionCheck
from agent.sim.aws.query_protocol import Form, list_items, security_groups_of, subnet_of, tags_of_specification

Tags = Mapping[str, str]

_ALWAYS_ALLOWED: Final = {"sts:GetCallerIdentity"}
"""Calls that everybody may make, regardless of policies."""
_ACTIONS_WITHOUT_RESOURCE: Final = {
    "freetier:GetAccountPlanState",
    "pricing:GetProducts",
    "servicequotas:GetServiceQuota",
}
_ACTIONS_ON_EXISTING_RESOURCES: Final = {
    "DeleteLaunchTemplate": ("launch-template", "LaunchTemplateId"),
    "DeleteSnapshot": ("snapshot", "SnapshotId"),
    "DeregisterImage": ("image", "ImageId"),
    "GetConsoleOutput": ("instance", "InstanceId"),
    "TerminateInstances": ("instance", "InstanceId"),
}
"""EC2 actions, each with the type of its resources and the parameter that has their IDs."""
_CREATED_RESOURCE_TYPE: Final = {"CreateFleet": "fleet", "CreateLaunchTemplate": "launch-template"}
_TYPES_WITHOUT_ACCOUNT_IN_ARN: Final = frozenset({"image", "snapshot"})

# The actions that are checked on each existing resource that a launch uses
_RUN_INSTANCES_ACTIONS: Final = ("ec2:RunInstances",)
_CREATE_FLEET_ACTIONS: Final = ("ec2:CreateFleet", "ec2:RunInstances")


class IamScope(msgspec.Struct, frozen=True):
    """The region and account that calls go to, with functions that look up the resources there."""

    region: str
    account: str
    tags_of: Callable[[str], Tags]
    """Returns the tags of a resource, given its ID."""
    template: Callable[[str], Form]
    """Returns a launch template's data as RunInstances parameters, given its ID."""
    role_of: Callable[[str], str]
    """Returns the ARN of an instance profile's role, given the profile's name."""

    def ec2_arn(self, resource_type: str, resource_id: str = "new") -> str:
        """Return the ARN of an EC2 resource. The default ID stands for one that the call is about to create."""
        account = "" if resource_type in _TYPES_WITHOUT_ACCOUNT_IN_ARN else self.account
        return f"arn:aws:ec2:{self.region}:{account}:{resource_type}/{resource_id}"


def required_permissions(
    service: str, action: str, form: Form, json_body: Mapping[str, Any], scope: IamScope
) -> Iterator[PermissionCheck]:
    """Yield every permission that IAM checks for a call. Raises ``LookupError`` for a call that is not covered here.

    The call's parameters are in ``form`` or in ``json_body``, depending on the service's protocol.
    """
    iam_action = f"{service.replace('-', '')}:{action}"  # IAM writes service-quotas as servicequotas
    if iam_action in _ALWAYS_ALLOWED:
        return
    # These branches, up to the one for load balancers, are for EC2, although they do not check the service.
    if action in _CREATED_RESOURCE_TYPE:
        yield from _creation_permissions(action, form, scope)
    elif action == "RunInstances":
        tags = _tags_by_resource_type(form)
        yield from _launch_permissions(_RUN_INSTANCES_ACTIONS, tags, [form], scope)
        yield from _tagging_permissions(action, tags, scope)
    elif action == "CreateImage":
        yield from _create_image_permissions(form, scope)
    elif action == "ModifyInstanceAttribute":
        yield _modify_attribute_permission(iam_action, form, scope)
    elif action in _ACTIONS_ON_EXISTING_RESOURCES:
        resource_type, parameter = _ACTIONS_ON_EXISTING_RESOURCES[action]
        for key, resource_id in form.items():
            if key.partition(".")[0] == parameter:  # either InstanceId, or a list item such as InstanceId.1
                yield _check_on_existing(iam_action, resource_type, resource_id, scope)
    elif service == "elasticloadbalancing":
        yield PermissionCheck(iam_action, "*" if action.startswith("Describe") else form["TargetGroupArn"])
    elif service == "sqs":
        queue = json_body.get("QueueName") or json_body["QueueUrl"].rpartition("/")[2]
        # A batch call needs the same permission as a single one.
        yield PermissionCheck(iam_action.removesuffix("Batch"), f"arn:aws:sqs:{scope.region}:{scope.account}:{queue}")
    elif service == "ec2" and action.startswith("Describe"):
        yield PermissionCheck(iam_action, "*", {"aws:RequestedRegion": scope.region})
    else:
        yield PermissionCheck(iam_action, _resource_arn(iam_action, form, json_body, scope))


def _resource_arn(iam_action: str, form: Form, json_body: Mapping[str, Any], scope: IamScope) -> str:
    """Return the ARN of the resource that an SSM or IAM call acts on, or ``*`` for an action without one.

    Raises ``LookupError`` for an unknown action.
    """
    if iam_action.startswith("ssm:"):
        parameter = json_body["Name"]
        is_public = parameter.startswith("/aws/service/")
        account = "" if is_public else scope.account
        return f"arn:aws:ssm:{scope.region}:{account}:parameter{parameter}"
    if iam_action == "iam:GetInstanceProfile":
        return f"arn:aws:iam::{scope.account}:instance-profile/{form['InstanceProfileName']}"
    if iam_action == "iam:ListInstanceProfilesForRole":
        return f"arn:aws:iam::{scope.account}:role/{form['RoleName']}"
    if iam_action == "iam:SimulatePrincipalPolicy":
        return form["PolicySourceArn"]
    if iam_action in _ACTIONS_WITHOUT_RESOURCE:
        return "*"
    raise LookupError(f"nobody has written down what IAM is asked for {iam_action}")


def _creation_permissions(action: str, form: Form, scope: IamScope) -> Iterator[PermissionCheck]:
    """Yield the permissions that CreateLaunchTemplate or CreateFleet needs, including those to tag and to launch."""
    tags = _tags_by_resource_type(form)
    yield _check_on_new(f"ec2:{action}", _CREATED_RESOURCE_TYPE[action], tags, scope)
    yield from _tagging_permissions(action, tags, scope)
    if action != "CreateFleet":
        return

    config = next(list_items(form, "LaunchTemplateConfigs"))  # any further launch templates are not checked
    template_id = config.get("LaunchTemplateSpecification.LaunchTemplateId", "")
    for iam_action in _CREATE_FLEET_ACTIONS:
        yield _check_on_existing(iam_action, "launch-template", template_id, scope)

    template = scope.template(template_id)
    overrides = list(list_items(config, "Overrides")) or [{}]  # without any, the template is launched as it is
    launches = [template | override for override in overrides]
    yield from _launch_permissions(_CREATE_FLEET_ACTIONS, tags, launches, scope)
    if form.get("TargetCapacitySpecification.DefaultTargetCapacityType") == "spot":
        yield PermissionCheck("ec2:RunInstances", scope.ec2_arn("spot-instances-request"))


def _create_image_permissions(form: Form, scope: IamScope) -> Iterator[PermissionCheck]:
    tags = _tags_by_resource_type(form)
    yield _check_on_existing("ec2:CreateImage", "instance", form.get("InstanceId", ""), scope)
    for resource_type in ("image", "snapshot"):
        yield _check_on_new("ec2:CreateImage", resource_type, tags, scope)
    yield from _tagging_permissions("CreateImage", tags, scope)


def _modify_attribute_permission(iam_action: str, form: Form, scope: IamScope) -> PermissionCheck:
    """Return the check for ModifyInstanceAttribute, which has a condition key for each attribute's new value."""
    instance_id = form.get("InstanceId", "")
    new_values = {
        f"ec2:Attribute/{key.removesuffix('.Value')}": value for key, value in form.items() if key.endswith(".Value")
    }
    context = _resource_tag_context(scope.tags_of(instance_id)) | new_values
    return PermissionCheck(iam_action, scope.ec2_arn("instance", instance_id), context)


def _tagging_permissions(action: str, tags_by_type: Mapping[str, Tags], scope: IamScope) -> Iterator[PermissionCheck]:
    """Yield the CreateTags permissions that ``action`` needs in order to tag the resources that it creates."""
    for resource_type, tags in tags_by_type.items():
        context = _request_tag_context(tags) | {"ec2:CreateAction": action}
        yield PermissionCheck("ec2:CreateTags", scope.ec2_arn(resource_type), context)


def _launch_permissions(
    iam_actions: tuple[str, ...], tags_by_type: Mapping[str, Tags], launches: Sequence[Form], scope: IamScope
) -> Iterator[PermissionCheck]:
    """Yield the permissions needed to launch an instance from any of the RunInstances forms in ``launches``.

    ``iam_actions`` are checked on the images, subnets and other existing resources. There must be at least one launch.
    The launches may differ in their image and subnet; all other resources are read from the first.
    """
    for arn, tagged_id in _resources_used(launches, scope).items():
        context = _resource_tag_context(scope.tags_of(tagged_id)) if tagged_id else {}
        for iam_action in iam_actions:
            yield PermissionCheck(iam_action, arn, context)

    for resource_type in ("instance", "volume"):
        yield _check_on_new("ec2:RunInstances", resource_type, tags_by_type, scope)
    yield PermissionCheck("ec2:RunInstances", scope.ec2_arn("network-interface"))
    yield PermissionCheck("ec2:RunInstances", scope.ec2_arn("snapshot", "snap-0"))  # stands for the image's snapshot
    if profile := launches[0].get("IamInstanceProfile.Name"):
        yield PermissionCheck("iam:PassRole", scope.role_of(profile), {"iam:PassedToService": "ec2.amazonaws.com"})


def _resources_used(launches: Sequence[Form], scope: IamScope) -> dict[str, str | None]:
    """Return the ARNs of the existing resources that the launches use.

    Each maps to the resource's ID if its tags belong in the check, as for subnets and security groups, else to None.
    """
    resources: dict[str, str | None] = {}
    for launch in launches:
        resources[scope.ec2_arn("image", launch.get("ImageId", ""))] = None
    for launch in launches:
        if subnet_id := subnet_of(launch):
            resources[scope.ec2_arn("subnet", subnet_id)] = subnet_id

    # The rest comes from the launch template, so it is the same in all launches.
    first_launch = launches[0]
    for group_id in security_groups_of(first_launch):
        resources[scope.ec2_arn("security-group", group_id)] = group_id
    if reservation_id := first_launch.get(TARGET_RESERVATION_PARAMETER):
        resources[scope.ec2_arn("capacity-reservation", reservation_id)] = None
    if placement_group_id := first_launch.get("Placement.GroupId"):
        resources[scope.ec2_arn("placement-group", placement_group_id)] = None
    if key_name := first_launch.get("KeyName"):
        resources[scope.ec2_arn("key-pair", key_name)] = None
    return resources


def _check_on_existing(iam_action: str, resource_type: str, resource_id: str, scope: IamScope) -> PermissionCheck:
    """Return a check on an EC2 resource that exists. Policies can test the tags that it has."""
    context = _resource_tag_context(scope.tags_of(resource_id))
    return PermissionCheck(iam_action, scope.ec2_arn(resource_type, resource_id), context)


def _check_on_new(
    iam_action: str, resource_type: str, tags_by_type: Mapping[str, Tags], scope: IamScope
) -> PermissionCheck:
    """Return a check on an EC2 resource that the call creates. Policies can test the tags that it is to get."""
    context = _request_tag_context(tags_by_type.get(resource_type, {}))
    return PermissionCheck(iam_action, scope.ec2_arn(resource_type), context)


def _tags_by_resource_type(form: Form) -> dict[str, Tags]:
    """Return the tags that a request sets on the resources that it creates."""
    tags_by_type: dict[str, Tags] = {}
    for parameter in ("TagSpecification", "TagSpecifications"):
        for specification in list_items(form, parameter):
            tags_by_type[specification["ResourceType"]] = tags_of_specification(specification)
    return tags_by_type


def _request_tag_context(tags: Tags) -> dict[str, str]:
    return {f"aws:RequestTag/{key}": value for key, value in tags.items()}


def _resource_tag_context(tags: Tags) -> dict[str, str]:
    return {f"aws:ResourceTag/{key}": value for key, value in tags.items()}
