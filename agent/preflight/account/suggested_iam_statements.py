"""Builds the IAM statements that a check suggests when the daemon's role lacks a permission.

A naive suggestion, such as the denied action on all resources, would give the daemon far too much. So the statements
are taken from the standard policy, which the Terraform module ``iam`` gives the control plane's role, with all their
conditions. They never allow more than that policy.

``policy.json`` must stay a copy of the module's ``policies/agent.json.tftpl``, which
tests/preflight/account/test_suggested_iam_statements.py verifies. The manual explains each statement.
"""

import re
from collections.abc import Sequence
from importlib import resources
from string import Template
from typing import Any, Final

import msgspec

from agent.aws.errors import AwsError, Denied, NoCredentials, NotOurs
from agent.aws.iam_policy_templates import limit_to_instances
from agent.kube.errors import KubeError
from agent.preflight.check_context import CheckContext

READ_QUOTA_ACTION: Final = "servicequotas:GetServiceQuota"
SIMULATE_ACTION: Final = "iam:SimulatePrincipalPolicy"
_CHECK_ONLY_ACTIONS: Final = frozenset({SIMULATE_ACTION})
"""Read-only actions that only `joinery check` uses, and that are therefore not in the policy."""
_ARN_RESOURCE_TYPE: Final = re.compile(r"^arn:[^:]*:[^:]*:[^:]*:[^:]*:([a-z-]+)/")
"""Captures ``subnet`` in ``arn:aws:ec2:REGION:ACCOUNT:subnet/ID``."""

type _Statement = dict[str, Any]


def fix_for(error: Denied, context: CheckContext) -> str:
    """Return advice on how to fix an AWS permission error, or "" if no IAM policy has caused it."""
    if isinstance(error, NoCredentials | NotOurs) or error.denial is None:
        return ""
    denial = error.denial
    if denial.advice:  # set only if no Allow would help, as with an explicit Deny or a permissions boundary
        return denial.advice
    if not context.is_daemon:
        return (
            "your own credentials lack this permission, but the daemon's role might have it (run this check with that "
            "role to find out)"
        )
    return f"add to this host's role: `{statements_for(denial.action, context, denial.resource)}`"


def statements_for(action: str, context: CheckContext, resource: str = "") -> str:
    """Return the statements of the standard policy that allow ``action``, reduced to that action, as a JSON array.

    ``resource`` is an optional ARN. If some of the statements name its resource type, only those are returned.
    """
    if action in _CHECK_ONLY_ACTIONS:
        return format_allow_statement(action, ["*"])
    statements = [statement for statement in _policy_statements(context) if action in _as_list(statement["Action"])]
    if match := _ARN_RESOURCE_TYPE.match(resource):
        specific_statements = [statement for statement in statements if _names_resource_type(statement, match[1])]
        if specific_statements:
            statements = specific_statements
    return _to_json([{**statement, "Action": action} for statement in statements])


def _names_resource_type(statement: _Statement, resource_type: str) -> bool:
    return any(f":{resource_type}/" in arn for arn in _as_list(statement["Resource"]))


def baking_statements(context: CheckContext) -> str:
    """Return the statements that baking (building AMIs in advance) needs beyond those for launches, as a JSON array."""
    statements = _policy_statements(context)
    # This depends on the Sids in policy.json. "See" allows many reads, of which only one is for baking.
    read_statements = [
        {**statement, "Sid": "SeeBaked", "Action": "ec2:DescribeSnapshots"}
        for statement in statements
        if statement["Sid"] == "See"
    ]
    # "Bak" matches BakeFrom, BakeTagged, TagAtBaking and RemoveBaked.
    write_statements = [statement for statement in statements if "Bak" in statement["Sid"]]
    return _to_json([*read_statements, *write_statements])


def format_allow_statement(actions: str | Sequence[str], resources: Sequence[str]) -> str:
    """Return a JSON array with one new statement that allows the actions on the resources, without conditions."""
    return _to_json([{"Effect": "Allow", "Action": actions, "Resource": resources}])


def _policy_statements(context: CheckContext) -> list[_Statement]:
    """Return the policy's statements filled in for this cluster. Unknown values become placeholders in capitals."""
    values = {
        "partition": context.partition,
        "suffix": "amazonaws.com.cn" if context.partition == "aws-cn" else "amazonaws.com",
        "account": context.account or "ACCOUNT",
        "region": context.settings.region,
        "prefix": context.settings.parameter_prefix,
        "cluster": context.settings.cluster_name,
        "discovery": "DISCOVERY-TAG",
        # The template takes only one node role.
        "node_role": min(context.node_roles.values(), default="arn:aws:iam::ACCOUNT:role/NODE-ROLE"),
    }
    template = resources.files("agent.preflight.account").joinpath("policy.json").read_text("utf-8")
    statements: list[_Statement] = msgspec.json.decode(Template(template).substitute(values))["Statement"]
    instance_ids = _instances_to_limit_to(context)
    return [limit_to_instances(instance_ids, statement) for statement in statements]


def _instances_to_limit_to(context: CheckContext) -> list[str]:
    """Return the IDs of the control-plane instances that share their role with workers. Empty means no limit.

    Statements are limited to these instances, because otherwise the workers would get the permissions too.
    """
    try:
        shared_roles = context.shared_roles
    except Denied as error:
        # The role may be shared, so to be safe, allow only the instance on which this command runs.
        if error.denial is not None and context.caller_instance_id:
            return [context.caller_instance_id]
        return []
    except AwsError, KubeError:
        return []

    instance_ids = []
    for shared in shared_roles:
        instance_ids += [node.instance for node in shared.control_plane]
    return instance_ids


def _as_list(value: Any) -> list[str]:  # noqa: ANN401 - a policy's field is a string or a list of strings
    return [value] if isinstance(value, str) else value


def _to_json(statements: Sequence[_Statement]) -> str:
    return msgspec.json.encode(statements).decode()
