"""Checks that new nodes can pull images from ECR."""

import re
from collections.abc import Iterator
from typing import Final

from agent.aws.errors import AwsError
from agent.join import ecr_credential_provider
from agent.manifests import EC2NodeClassSpec
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.preflight.account import iam_simulation
from agent.preflight.account.suggested_iam_statements import allowing
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import classes

_PULLING: Final = (
    "ecr:GetAuthorizationToken",
    "ecr:BatchCheckLayerAvailability",
    "ecr:BatchGetImage",
    "ecr:GetDownloadUrlForLayer",
)
_ECR_IMAGE: Final = re.compile(r"(\d{12})\.dkr[.-]ecr[\w-]*\.([\w-]+)\.[^/]+/([^:@]+)")


def check_ecr(site: CheckContext) -> Iterator[Finding]:
    """Check that nodes can pull from ECR if the cluster uses it: that they have the provider and the rights."""
    check, used = "ecr", site.ecr_usage
    wanting = {name: spec for name, spec in site.specs.items() if used is not None or spec.ecr_credential_provider}
    why = f"{used.message}, but " if used is not None else ""
    if off := [
        n for n, spec in wanting.items() if spec.ecr_credential_provider is False and not _brings_provider(spec)
    ]:
        message = f"{why}nodes of {classes(off)} install no credential provider"
        yield Finding(check, "warn", message, "unless their image has one, set spec.ecrCredentialProvider: true")
    if custom := [name for name, spec in wanting.items() if spec.family == "Custom" and not _brings_provider(spec)]:
        message = f"{why}Joinery cannot install the credential provider on nodes of {classes(custom)}"
        yield Finding(
            check, "unknown", message, "see that their image has it; to pull an image: `joinery try NODEPOOL`"
        )
    for role in sorted({role for name, role in site.node_roles.items() if name in wanting}):
        yield _right_to_pull(site, role, classes(name for name in wanting if site.node_roles.get(name) == role))


def _brings_provider(spec: EC2NodeClassSpec) -> bool:
    return spec.family == "Bottlerocket" or ecr_credential_provider.PROGRAM in whole_text(spec.user_data or "")


def _right_to_pull(site: CheckContext, role: str, whose: str) -> Finding:
    """Return a finding on whether a node role may pull one of the cluster's images from ECR."""
    images = (c.get("image", "") for pod in site.pods if pod.model.pulls_from_ecr for c in pod.spec["containers"])
    found = next(filter(None, map(_ECR_IMAGE.match, images)), None)
    account, region, name = found.groups() if found else (site.account, site.settings.region, "any")
    repository = f"arn:{site.partition}:ecr:{region}:{account}:repository/{name}"
    fix = f"add to {role} (in Terraform, pull_from_ecr): `{allowing(_PULLING, ['*'])}`"
    try:
        refused = [
            a for a in _PULLING if not iam_simulation.is_allowed(site, role, a, "*" if a == _PULLING[0] else repository)
        ]
    except AwsError as error:
        message = f"whether nodes of {whose} may pull from ECR could not be checked: {error}"
        return Finding("ecr", "unknown", message, f"to pull an image: `joinery try NODEPOOL`; if that fails, {fix}")
    if refused:
        return Finding(
            "ecr", "warn", f"nodes of {whose} cannot pull from ECR with their role: {refused[0]} is not allowed", fix
        )
    return Finding("ecr", "ok", f"nodes of {whose} may pull from ECR")
