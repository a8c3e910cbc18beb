"""Checks that only EC2 may assume the IAM roles of the nodes.

A node's role may read the bootstrap token, so whoever gets that role can try to join the cluster. Joinery's security
model (docs/operate/security.md) therefore depends on the roles' trust policies, which users configure.
"""

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final

from agent.aws.errors import AwsError, translate_errors
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.new_nodes.tagged_instances import list_tagged_fixed_instances, role_tag

_EC2_PRINCIPALS: Final = frozenset({"ec2.amazonaws.com", "ec2.amazonaws.com.cn"})
_ASSUME_ROLE_ACTIONS: Final = ("sts:assumerole", "sts:assumerolewithsaml", "sts:assumerolewithwebidentity")
"""In lower case, because IAM ignores the case of actions."""


def check_trust_policies(context: CheckContext) -> Iterator[Finding]:
    """Check that only the EC2 service may assume the IAM roles of the worker nodes.

    Anyone else who can assume such a role could pose as any instance, by using its ID as the session name.
    """
    check = "node-trust"
    profiles = _worker_instance_profiles(context)
    if not profiles:
        message = (
            "could not check who may assume the nodes' IAM role, because no EC2NodeClass has an instance profile; "
            'see the result of the "nodeclass" check'
        )
        yield Finding(check, "unknown", message)
    for profile in sorted(profiles):
        try:
            with translate_errors("iam:GetInstanceProfile"):
                response = context.session.client("iam").get_instance_profile(InstanceProfileName=profile)
        except AwsError as error:
            message = f"could not check that only EC2 may assume the role of instance profile {profile}: {error}"
            yield Finding(check, "unknown", message, "run the check again, or review the role's trust policy in IAM")
            continue

        for role in response["InstanceProfile"]["Roles"]:
            policy = role.get("AssumeRolePolicyDocument")
            if not isinstance(policy, dict):
                yield Finding(check, "unknown", f"IAM does not show the trust policy of role {role['RoleName']}")
            elif principals := other_principals(policy):
                message = (
                    f"role {role['RoleName']} can also be assumed by {', '.join(principals)}; whoever assumes the "
                    "role can read the join token, and pose as any instance with this role that has not joined the "
                    "cluster yet"
                )
                yield Finding(check, "warn", message, "restrict its trust policy to the service ec2.amazonaws.com")
            else:
                yield Finding(check, "ok", f"only EC2 may assume role {role['RoleName']}")


def _worker_instance_profiles(context: CheckContext) -> set[str]:
    """Return the names of the instance profiles of Terraform's fixed workers and of the EC2NodeClasses."""
    profiles = set()
    for instance in list_tagged_fixed_instances(context):
        if role_tag(instance) == "base":
            profile_arn = instance.get("IamInstanceProfile", {}).get("Arn", "")
            profiles.add(profile_arn.rpartition("/")[2])
    profiles.update(resolved.instance_profile for _, resolved in context.resolved_classes)
    return profiles - {""}


def other_principals(policy: Mapping[str, Any]) -> list[str]:
    """Return everyone except EC2 who may assume a role under this trust policy, sorted.

    Conditions and Deny statements are ignored.
    """
    principals: set[str] = set()
    for statement in _as_list(policy.get("Statement", [])):
        if not _allows_assuming_role(statement):
            continue
        principal = statement.get("Principal", "*")  # "*", or a mapping such as {"AWS": [...], "Service": "..."}
        entries = principal.values() if isinstance(principal, dict) else [principal]
        for entry in entries:
            principals.update(_as_list(entry))
    return sorted("everyone" if name == "*" else name for name in principals - _EC2_PRINCIPALS)


def _allows_assuming_role(statement: Mapping[str, Any]) -> bool:
    patterns = [action.lower() for action in _as_list(statement.get("Action", "*"))]  # these may have wildcards
    if statement.get("Effect") != "Allow":
        return False
    for action in _ASSUME_ROLE_ACTIONS:
        if any(fnmatchcase(action, pattern) for pattern in patterns):
            return True
    return False


def _as_list(value: Any) -> list[Any]:  # noqa: ANN401 - a policy's field is one value or a list of them
    return value if isinstance(value, list) else [value]
