"""Builders of what AWS says of groups, with defaults, so that a test says only what matters to it."""

import base64
from typing import Any

from agent.migration import AwsDescriptions, ImportedGroup, import_group

NAME = "lark"
SUBNET = "subnet-0123456789abcdef0"


def template(user_data: str = "", **fields: Any) -> dict[str, Any]:
    about: dict[str, Any] = {
        "ImageId": "ami-0123456789abcdef0",
        "InstanceType": "m5.large",
        "IamInstanceProfile": {"Name": "lark"},
        "SecurityGroupIds": ["sg-0123456789abcdef0"],
        "UserData": base64.b64encode(user_data.encode()).decode(),
    }
    return about | fields


def group(**fields: Any) -> dict[str, Any]:
    about: dict[str, Any] = {
        "AutoScalingGroupName": NAME,
        "MinSize": 0,
        "MaxSize": 10,
        "AvailabilityZones": ["eu-west-1a"],
        "VPCZoneIdentifier": SUBNET,
        "Tags": [],
    }
    if not {"LaunchConfigurationName", "MixedInstancesPolicy"} & fields.keys():
        about["LaunchTemplate"] = {"LaunchTemplateName": "lark", "Version": "$Default"}
    return about | fields


def mixed(*overrides: dict[str, Any], **distribution: Any) -> dict[str, Any]:
    used = {"LaunchTemplateSpecification": {"LaunchTemplateName": "lark"}, "Overrides": list(overrides)}
    return {"MixedInstancesPolicy": {"LaunchTemplate": used, "InstancesDistribution": distribution}}


def tag(key: str, value: str, *, propagate: bool = True) -> dict[str, Any]:
    return {"Key": key, "Value": value, "PropagateAtLaunch": propagate}


def known(*versions: dict[str, Any], **others: Any) -> AwsDescriptions:
    listed = [
        {"LaunchTemplateName": "lark", "VersionNumber": n, "DefaultVersion": n == 1, "LaunchTemplateData": data}
        for n, data in enumerate(versions or (template(),), 1)
    ]
    return AwsDescriptions(template_versions=listed, **others)


def of(about: dict[str, Any] | None = None, *versions: dict[str, Any], **others: Any) -> ImportedGroup:
    return import_group(about or group(), known(*versions, **others))


def specs(found: ImportedGroup, kind: str) -> list[dict[str, Any]]:
    return [one["spec"] for one in found.manifests if one["kind"] == kind]


def requirements(found: ImportedGroup, pool: int = 0) -> dict[str, list[Any]]:
    listed = specs(found, "NodePool")[pool]["template"]["spec"]["requirements"]
    return {f"{one['key'].rpartition('/')[2]} {one['operator']}": one.get("values", []) for one in listed}
