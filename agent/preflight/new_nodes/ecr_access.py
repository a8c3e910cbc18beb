"""Checks that new nodes can pull container images from ECR, if the cluster uses it.

A kubelet needs two things for that: the ECR credential provider, which kubeadm does not install, and an IAM role that
may pull. Joinery installs the provider if an EC2NodeClass sets ``ecrCredentialProvider: true``, or if that field is
unset and the cluster uses ECR. The role's permissions are tested with IAM's policy simulator.
"""

import re
from collections.abc import Iterator
from typing import Final

from agent.aws.errors import AwsError
from agent.join import ecr_credential_provider
from agent.manifests import EC2NodeClassSpec
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.preflight.account import iam_simulation
from agent.preflight.account.suggested_iam_statements import format_allow_statement
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import format_node_classes

_LOGIN_ACTION: Final = "ecr:GetAuthorizationToken"
"""Unlike the other actions, this one applies to no particular repository."""
_PULL_ACTIONS: Final = (
    _LOGIN_ACTION,
    "ecr:BatchCheckLayerAvailability",
    "ecr:BatchGetImage",
    "ecr:GetDownloadUrlForLayer",
)
_ECR_IMAGE: Final = re.compile(r"(\d{12})\.dkr[.-]ecr[\w-]*\.([\w-]+)\.[^/]+/([^:@]+)")
"""Captures the account, region and repository in ``123456789012.dkr.ecr.eu-west-1.amazonaws.com/team/app:1``."""


def check_ecr(context: CheckContext) -> Iterator[Finding]:
    """Check the provider and the role of every class if the cluster uses ECR, or else of those that ask for it."""
    usage = context.ecr_usage
    cluster_uses_ecr = usage is not None
    specs = {
        name: spec for name, spec in context.class_specs.items() if cluster_uses_ecr or spec.ecr_credential_provider
    }
    usage_prefix = f"{usage.message}, but " if usage is not None else ""

    # Only False opts out. None lets Joinery decide.
    opted_out_classes = [
        name for name, spec in specs.items() if spec.ecr_credential_provider is False and not _has_own_provider(spec)
    ]
    if opted_out_classes:
        message = f"{usage_prefix}nodes of {format_node_classes(opted_out_classes)} install no credential provider"
        yield Finding("ecr", "warn", message, "unless their image has one, set spec.ecrCredentialProvider: true")

    custom_classes = [name for name, spec in specs.items() if spec.family == "Custom" and not _has_own_provider(spec)]
    if custom_classes:
        classes = format_node_classes(custom_classes)
        message = f"{usage_prefix}Joinery cannot install the kubelet's ECR credential provider on nodes of {classes}"
        fix = "make sure that the AMI includes ecr-credential-provider; to test a pull: `joinery try NODEPOOL`"
        yield Finding("ecr", "unknown", message, fix)

    roles = {role for name, role in context.node_roles.items() if name in specs}
    for role in sorted(roles):
        class_names = [name for name in specs if context.node_roles.get(name) == role]
        yield _check_pull_permissions(context, role, class_names)


def _has_own_provider(spec: EC2NodeClassSpec) -> bool:
    """Return whether nodes get the provider without Joinery: Bottlerocket includes it, and userData may install it."""
    return spec.family == "Bottlerocket" or ecr_credential_provider.PROGRAM in whole_text(spec.user_data or "")


def _check_pull_permissions(context: CheckContext, role: str, class_names: list[str]) -> Finding:
    """Return a finding on whether the node role (an ARN) of these classes may pull one of the cluster's images."""
    classes = format_node_classes(class_names)
    repository_arn = _sample_repository_arn(context)
    fix = f"add to {role} (in Terraform, pull_from_ecr): `{format_allow_statement(_PULL_ACTIONS, ['*'])}`"
    denied_actions = []
    try:
        for action in _PULL_ACTIONS:
            resource = "*" if action == _LOGIN_ACTION else repository_arn
            if not iam_simulation.is_allowed(context, role, action, resource):
                denied_actions.append(action)
    except AwsError as error:
        message = f"could not check whether nodes of {classes} are allowed to pull from ECR: {error}"
        return Finding("ecr", "unknown", message, f"to test a pull: `joinery try NODEPOOL`; if that fails, {fix}")

    if denied_actions:
        message = f"nodes of {classes} cannot pull from ECR with their role: {denied_actions[0]} is not allowed"
        return Finding("ecr", "warn", message, fix)
    return Finding("ecr", "ok", f"nodes of {classes} may pull from ECR")


def _sample_repository_arn(context: CheckContext) -> str:
    """Return the ARN of the first ECR repository that a pod uses, or of a made-up one in this account."""
    match = _find_ecr_image(context)
    if match is not None:
        account, region, repository = match.groups()
    else:
        account = context.account
        region = context.settings.region
        repository = "any"
    return f"arn:{context.partition}:ecr:{region}:{account}:repository/{repository}"


def _find_ecr_image(context: CheckContext) -> re.Match[str] | None:
    for pod in context.pods:
        if not pod.model.pulls_from_ecr:
            continue
        for container in pod.spec["containers"]:
            if match := _ECR_IMAGE.match(container.get("image", "")):
                return match
    return None
