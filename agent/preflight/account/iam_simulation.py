"""Checks IAM permissions that cannot be tried out, because another role has them or using them changes something.

Such calls are put to IAM's policy simulator (SimulatePrincipalPolicy). If the caller may not run simulations, the
result is "unknown", not a failure. "The caller" is the AWS identity that runs `joinery check`: the daemon's role on a
control-plane node (``context.is_daemon``), or else a user's own credentials.

Most checks here concern the two join parameters in SSM Parameter Store, which has no dry run. The daemon writes them,
and new instances read them. One has the bootstrap token, and the other the API endpoint, the CA hashes and so on.

If workers share the control plane's role, the daemon's policy applies only to the instances that it names. So every
simulation also says which instance makes the call.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from agent.aws.errors import AwsError, Denied, Invalid, translate_errors
from agent.kube.errors import KubeError
from agent.preflight.account.suggested_iam_statements import SIMULATE_ACTION, format_allow_statement, statements_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, UntestedFinding

if TYPE_CHECKING:
    from types_boto3_iam.type_defs import ContextEntryTypeDef

_READ_PARAMETER: Final = "ssm:GetParameter"
_WRITE_PARAMETER: Final = "ssm:PutParameter"
_BASIC_DAEMON_ACTIONS: Final = ("ec2:DescribeInstances", "ec2:DescribeInstanceTypes", "pricing:GetProducts")
"""Actions that the daemon needs in every installation."""
PRINT_POLICY_ADVICE: Final = "to print the daemon's IAM policy: `joinery import node --iam shell`"
ANY_INSTANCE: Final = "i-00000000000000000"
"""A made-up instance that no policy names. What IAM allows for this one, it allows for any instance."""
_RUN_AS_DAEMON_ADVICE: Final = (
    "to test the daemon's permissions, run this check on a control-plane node without AWS_PROFILE, AWS_ACCESS_KEY_ID "
    "and ~/.aws"
)
_OTHER_CREDENTIALS_SUMMARY: Final = FindingSummary("checked with your AWS credentials, not the daemon's")


def downgrade_for_other_credentials(check: str, message: str) -> Finding:
    """Return the "unknown" that replaces a finding if a permission was tested with a user's credentials."""
    return Finding(
        check, "unknown", f"with your credentials, not the daemon's: {message}", brief=_OTHER_CREDENTIALS_SUMMARY
    )


def check_node_roles(context: CheckContext) -> Iterator[Finding]:
    """Check that the IAM role of each EC2NodeClass may read the join parameters."""
    if context.classes and not context.node_roles:
        message = "the nodes' IAM permissions were not checked, because no EC2NodeClass has a role that could be read"
        fix = "check each EC2NodeClass's role or instanceProfile, and that iam:GetInstanceProfile is allowed"
        yield Finding("node-role", "unknown", message, fix)
    for class_name, role in context.node_roles.items():
        yield _check_parameter_access(
            context, "node-role", f"the node role of EC2NodeClass {class_name} ({role})", role, _READ_PARAMETER
        )
    if context.settings.kms_key_id and context.node_roles:
        message = f"Joinery cannot check whether nodes may decrypt with {context.settings.kms_key_id}"
        fix = "compare its key policy with docs/operate/security.md: kms:Decrypt"
        yield Finding("node-role", "unknown", message, fix)


def check_token_permissions(context: CheckContext) -> Iterator[Finding]:
    """Check that the daemon's IAM role may write the join parameters. Nothing is written."""
    if context.is_daemon:
        role = caller_role_arn(context)
        yield _check_parameter_access(context, "token-rights", f"this host's role ({role})", role, _WRITE_PARAMETER)
        return
    for role in context.daemon_roles or ():  # None only if ``is_daemon``
        yield _check_parameter_access(
            context, "token-rights", f"the control plane's role ({role})", role, _WRITE_PARAMETER
        )


def check_caller(context: CheckContext) -> Iterator[Finding]:
    """If the caller is not the daemon, say so, and simulate the daemon's basic calls. Otherwise yield nothing."""
    if context.is_daemon:
        return
    check = "daemon-rights"
    message = f"AWS is called as {context.caller['Arn']}, not with the control plane's role"
    yield Finding(check, "unknown", message, _RUN_AS_DAEMON_ADVICE, _OTHER_CREDENTIALS_SUMMARY)

    if not any(node.instance_profile for node in context.workers if node.is_control_plane):
        message = "the control plane has no instance profile, so the daemon gets no AWS permissions from its instance"
        yield Finding(check, "warn", message, PRINT_POLICY_ADVICE)
    for role in context.daemon_roles or ():
        denied_actions = [action for action in _BASIC_DAEMON_ACTIONS if not is_allowed(context, role, action, "*")]
        if denied_actions:
            message = (
                f"the control plane's role ({role}) is not allowed to call {', '.join(denied_actions)}, which the "
                "daemon needs"
            )
            yield Finding(check, "fail", message, PRINT_POLICY_ADVICE)


def check_control_plane_instances(context: CheckContext) -> Iterator[Finding]:
    """If workers share the control plane's role, check that the daemon's policy names every control-plane instance.

    An instance that was added or rebuilt is missing from the policy until that is applied again.
    """
    try:
        shared_roles = context.shared_roles
    except Denied as error:
        # If an instance's role lacks an Allow even for these reads, the daemon's policy does not apply to it.
        # (``advice`` is set if something else blocks the call, such as an explicit Deny.)
        lacks_allow = error.denial is not None and not error.denial.advice
        if not lacks_allow or not context.caller_instance_id:
            raise
        message = (
            "the daemon's IAM policy is not attached to this host's role, or does not name this instance, "
            f"{context.caller_instance_id}"
        )
        yield Finding("daemon-rights", "fail", message, f"{PRINT_POLICY_ADVICE}, with your own credentials")
        return

    for shared in shared_roles:
        with suppress(AwsError):  # ``iam_roles.check_shared_role`` reports a simulation that fails
            for node in shared.control_plane:
                if not may_write_token(context, shared.role, node.instance):
                    problem = f"the daemon's IAM policy does not name {node.node} ({node.instance})"
                    message = f"{problem}, so the daemon cannot work there"
                    yield Finding("daemon-rights", "fail", message, PRINT_POLICY_ADVICE)


def _check_parameter_access(context: CheckContext, check: str, subject: str, role: str, action: str) -> Finding:
    """Return a finding on whether the role (an ARN) may perform the action on both join parameters.

    ``check`` is the finding's name, and ``subject`` describes the role in its message.
    """
    parameters = (context.settings.token_parameter, context.settings.facts_parameter)
    try:
        denied = [name for name in parameters if not is_allowed(context, role, action, _parameter_arn(context, name))]
    except AwsError as error:
        # ``denial`` is None if no IAM policy has caused the error, as with missing credentials.
        is_simulation_denied = isinstance(error, Denied) and error.denial is not None
        message = f"it could not be checked whether {subject} may call {action} on Joinery's join parameters"
        if is_simulation_denied:
            fix = (
                f"to check this, use AWS credentials that are allowed to call {SIMULATE_ACTION}; the daemon does not "
                "need that permission"
            )
            return UntestedFinding(check, "unknown", message, fix)
        return Finding(check, "unknown", f"{message}: {error}")
    if denied:
        fix = f"add this to the role's IAM policy: `{_statements_to_add(context, action, denied)}`"
        return Finding(check, "fail", f"{subject} is not allowed to call {action} on {' and '.join(denied)}", fix)
    return Finding(check, "ok", f"{subject} is allowed to call {action} on {' and '.join(parameters)}")


def _statements_to_add(context: CheckContext, action: str, parameters: Sequence[str]) -> str:
    """Return the IAM statements, as a JSON array, that would allow the action on the parameters."""
    if action == _WRITE_PARAMETER:
        return statements_for(action, context)  # taken from the daemon's policy, which is not for nodes
    return format_allow_statement(action, [_parameter_arn(context, name) for name in parameters])


def may_write_token(context: CheckContext, role: str, instance_id: str) -> bool:
    """Return whether the instance may write the bootstrap token with this role. Raises ``AwsError``.

    Only the daemon needs that permission, so it shows whether the daemon's policy applies to the instance.
    """
    token_arn = _parameter_arn(context, context.settings.token_parameter)
    return is_allowed(context, role, _WRITE_PARAMETER, token_arn, _called_from(instance_id))


def is_allowed(
    context: CheckContext, role: str, action: str, resource: str, condition_values: Mapping[str, str] | None = None
) -> bool:
    """Return whether IAM's policy simulator lets a role perform an action on a resource. Raises ``AwsError``.

    ``condition_values`` sets IAM condition keys. By default, the call comes from the daemon's instance and region.
    Each call simulates only one resource, so that the result is unambiguous. If a service control policy denies the
    call, the simulator cannot be trusted, and that too is raised.
    """
    defaults = {"aws:RequestedRegion": context.settings.region, **_called_from(_daemon_instance_id(context))}
    entries: list[ContextEntryTypeDef] = [
        {"ContextKeyName": key, "ContextKeyValues": [value], "ContextKeyType": "string"}
        for key, value in {**defaults, **(condition_values or {})}.items()
    ]
    with translate_errors(SIMULATE_ACTION):
        response = context.session.client("iam").simulate_principal_policy(
            PolicySourceArn=role, ActionNames=[action], ResourceArns=[resource], ContextEntries=entries
        )

    denials = [result for result in response["EvaluationResults"] if result["EvalDecision"] != "allowed"]
    for denial in denials:
        # The simulator ignores the conditions of service control policies, and so denies calls that work.
        if denial.get("OrganizationsDecisionDetail", {}).get("AllowedByOrganizations") is False:
            message = (
                f"the IAM policy simulator cannot tell whether your service control policies (SCPs) allow {action}, "
                "because it ignores their conditions; check in AWS Organizations that no SCP denies it"
            )
            raise Invalid(message, code="OrganizationsDecision", operation=SIMULATE_ACTION)
    return not denials


def _called_from(instance_id: str) -> dict[str, str]:
    """Return the condition key that makes a simulated call come from this instance."""
    # The real value is ROLE-ID:INSTANCE-ID. The daemon's policy matches any role ID, so its usual prefix is enough.
    return {"aws:userid": f"AROA:{instance_id}"}


def _daemon_instance_id(context: CheckContext) -> str:
    """Return the caller's instance if it is the daemon's, else a control-plane instance, else ``ANY_INSTANCE``."""
    if context.is_daemon and context.caller_instance_id:
        return context.caller_instance_id
    with suppress(AwsError, KubeError):
        for node in context.workers:
            if node.is_control_plane:
                return node.instance
    return ANY_INSTANCE


def _parameter_arn(context: CheckContext, name: str) -> str:
    """Return the ARN of an SSM parameter, whose name must begin with a slash."""
    return f"arn:{context.partition}:ssm:{context.settings.region}:{context.account}:parameter{name}"


def caller_role_arn(context: CheckContext) -> str:
    """Return the ARN of the caller's IAM role, or the caller's own ARN if it has not assumed one. Raises ``AwsError``.

    The result lacks the role's path, which an assumed-role ARN does not contain.
    """
    caller_arn = context.caller["Arn"]  # arn:aws:sts::ACCOUNT:assumed-role/ROLE/SESSION
    prefix, _, role_and_session = caller_arn.partition(":assumed-role/")
    if not role_and_session:
        return caller_arn
    role_name = role_and_session.partition("/")[0]
    return f"{prefix.replace(':sts:', ':iam:')}:role/{role_name}"
