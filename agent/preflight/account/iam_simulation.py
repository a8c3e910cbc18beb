"""Checks IAM permissions that cannot be tried out, because another role holds them or using them changes something.

Parameter Store has no dry run, so IAM simulates the calls (IAM API reference, SimulatePrincipalPolicy). If the caller
may not run simulations, the result is "unknown", not a failure.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from agent.aws.errors import AwsError, Denied, Invalid, translate_errors
from agent.kube.errors import KubeError
from agent.preflight.account.suggested_iam_statements import SIMULATE, allowing, statements_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, UntestedFinding

if TYPE_CHECKING:
    from types_boto3_iam.type_defs import ContextEntryTypeDef

_READ: Final = "ssm:GetParameter"
_WRITE: Final = "ssm:PutParameter"
_ALWAYS_NEEDED: Final = ("ec2:DescribeInstances", "ec2:DescribeInstanceTypes", "pricing:GetProducts")
GRANT: Final = "to print its policy: `joinery import node --iam shell`"
ANY_INSTANCE: Final = "i-00000000000000000"
"""Stands for an instance that no policy names."""
AS_DAEMON: Final = "run it on a control-plane node without AWS_PROFILE, AWS_ACCESS_KEY_ID and ~/.aws"
_NOT_THE_DAEMONS: Final = FindingSummary("checked with your AWS credentials, not the daemon's")


def with_other_credentials(check: str, answer: str) -> Finding:
    """Return the finding for what AWS has answered to another caller, which says nothing of the daemon's rights."""
    return Finding(check, "unknown", f"with your credentials, not the daemon's: {answer}", brief=_NOT_THE_DAEMONS)


def check_node_roles(site: CheckContext) -> Iterator[Finding]:
    """Check that each node class's IAM role may read the two SSM parameters that a machine needs to join.

    They hold the bootstrap token and the join facts (API endpoint, CA hashes and so on). IAM only simulates the calls.
    """
    if site.classes and not site.node_roles:
        yield Finding("node-role", "unknown", "no EC2NodeClass has a role; see nodeclass")
    for name, role in site.node_roles.items():
        yield _check_parameter_access(site, "node-role", f"machines of {name} ({role})", (role, _READ))
    if site.settings.kms_key_id and site.node_roles:
        message = f"this cannot check whether they may decrypt with {site.settings.kms_key_id}"
        yield Finding(
            "node-role", "unknown", message, "compare its key policy with docs/operate/security.md: kms:Decrypt"
        )


def check_token_rights(site: CheckContext) -> Iterator[Finding]:
    """Check that the daemon's IAM role may write the two SSM parameters that machines need to join.

    IAM only simulates the calls, so nothing is written.
    """
    if site.is_daemon:
        own = own_role(site)
        yield _check_parameter_access(site, "token-rights", f"this machine ({own})", (own, _WRITE))
        return
    for role in site.daemon_roles or ():
        yield _check_parameter_access(site, "token-rights", f"the control plane ({role})", (role, _WRITE))


def check_caller(site: CheckContext) -> Iterator[Finding]:
    """Warn if this command has other AWS credentials than the daemon, and simulate the daemon's most needed calls."""
    check = "daemon-rights"
    if site.is_daemon:
        return
    message = f"AWS is asked as {site.caller['Arn']}, not with the control plane's role"
    yield Finding(check, "unknown", message, AS_DAEMON, _NOT_THE_DAEMONS)
    if not any(worker.instance_profile for worker in site.workers if worker.is_control_plane):
        yield Finding(check, "warn", "the control plane has no instance profile, and so no rights of its own", GRANT)
    for role in site.daemon_roles or ():
        if refused := [action for action in _ALWAYS_NEEDED if not is_allowed(site, role, action, "*")]:
            yield Finding(check, "fail", f"the control plane ({role}) may not call {', '.join(refused)}", GRANT)


def check_control_plane_machines(site: CheckContext) -> Iterator[Finding]:
    """Name the control-plane machines that the daemon's policy lacks. It names them if workers share their role."""
    try:
        shared_roles = site.shared_roles
    except Denied as error:
        if error.denial is None or error.denial.cure or not site.own_instance:
            raise
        message = f"the daemon's policy is missing, or does not name this machine, {site.own_instance}"
        yield Finding("daemon-rights", "fail", message, f"{GRANT}, with your own credentials")
        return
    for shared in shared_roles:
        with suppress(AwsError):  # the check shared-role reports that
            for machine in shared.control_plane:
                if not may_write_token(site, shared.role, machine.instance):
                    message = f"the daemon's policy does not name {machine.node} ({machine.instance})"
                    yield Finding("daemon-rights", "fail", f"{message}, so a daemon there can do nothing", GRANT)


def may_write_token(site: CheckContext, role: str, instance: str) -> bool:
    """Return whether an instance with this role has the daemon's right to write the token. Raises ``AwsError``."""
    return is_allowed(site, role, _WRITE, _parameter_arn(site, site.settings.token_parameter), _as_instance(instance))


def _as_instance(instance: str) -> dict[str, str]:
    return {"aws:userid": f"AROA:{instance}"}


def _daemon_instance(site: CheckContext) -> str:
    """Return the instance whose calls are simulated by default: this one, or else one of the control plane."""
    if site.is_daemon and site.own_instance:
        return site.own_instance
    with suppress(AwsError, KubeError):
        return next((worker.instance for worker in site.workers if worker.is_control_plane), ANY_INSTANCE)
    return ANY_INSTANCE


def _check_parameter_access(site: CheckContext, check: str, who: str, asked: tuple[str, str]) -> Finding:
    """Return a finding on whether a role may perform an action on the two SSM parameters that machines need to join.

    IAM only simulates the calls.

    Args:
        site: The installation.
        check: The name of the check, for the finding.
        who: Describes the role in the finding's message.
        asked: The role's ARN and the action.
    """
    role, action = asked
    parameters = (site.settings.token_parameter, site.settings.facts_parameter)
    try:
        refused = [p for p in parameters if not is_allowed(site, role, action, _parameter_arn(site, p))]
    except AwsError as error:
        if isinstance(error, Denied) and error.denial is not None:
            fix = f"to check it, use credentials that may call {SIMULATE}; the daemon does not need that"
            return UntestedFinding(check, "unknown", f"{who}: could not be checked", fix)
        return Finding(check, "unknown", f"{who}: could not be checked: {error}")
    if refused:
        fix = f"add to {role}: `{_statements_to_add(site, action, refused)}`"
        return Finding(check, "fail", f"{who}: {action} is not allowed on {' and '.join(refused)}", fix)
    return Finding(check, "ok", f"{who}: {action} is allowed on {' and '.join(parameters)}")


def own_role(site: CheckContext) -> str:
    """Return the ARN of this machine's role. Raises ``AwsError``."""
    return _role_arn_of(site.caller["Arn"])


def is_allowed(
    site: CheckContext, role: str, action: str, resource: str, context: Mapping[str, str] | None = None
) -> bool:
    """Return whether IAM's policy simulator lets a role perform an action on a resource. Raises ``AwsError``.

    ``context`` has the values of condition keys. Each call simulates one resource, so that the answer is unambiguous.
    """
    usual = {"aws:RequestedRegion": site.settings.region, **_as_instance(_daemon_instance(site))}
    entries: list[ContextEntryTypeDef] = [
        {"ContextKeyName": key, "ContextKeyValues": [value], "ContextKeyType": "string"}
        for key, value in {**usual, **(context or {})}.items()
    ]
    with translate_errors(SIMULATE):
        answer = site.session.client("iam").simulate_principal_policy(
            PolicySourceArn=role, ActionNames=[action], ResourceArns=[resource], ContextEntries=entries
        )
    refused = [result for result in answer["EvaluationResults"] if result["EvalDecision"] != "allowed"]
    # The simulator ignores the conditions of service control policies, and so denies calls that work.
    if any(one.get("OrganizationsDecisionDetail", {}).get("AllowedByOrganizations") is False for one in refused):
        message = f"IAM's simulator cannot tell whether your organization's policies allow {action}"
        raise Invalid(message, code="OrganizationsDecision", operation=SIMULATE)
    return not refused


def _statements_to_add(site: CheckContext, action: str, parameters: Sequence[str]) -> str:
    """Return the IAM statements, as a JSON array, that would allow the action on the parameters."""
    if action == _WRITE:
        return statements_for(action, site)
    return allowing(action, [_parameter_arn(site, p) for p in parameters])


def _parameter_arn(site: CheckContext, parameter: str) -> str:
    return f"arn:{site.partition}:ssm:{site.settings.region}:{site.account}:parameter{parameter}"


def _role_arn_of(identity: str) -> str:
    """Convert an STS assumed-role ARN to the ARN of its IAM role. Any other ARN is returned unchanged.

    The result lacks the role's path, which an assumed-role ARN does not contain.
    """
    head, _, rest = identity.partition(":assumed-role/")
    if not rest:
        return identity
    return f"{head.replace(':sts:', ':iam:')}:role/{rest.partition('/')[0]}"
