"""Builds the IAM statements that a check suggests when the control-plane nodes' role lacks a permission.

The statements come from the policy that the Terraform module ``iam`` gives that role, so they never allow more than
that policy. ``policy.json`` is the module's ``policies/agent.json.tftpl``; the manual explains each statement.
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

QUOTA: Final = "servicequotas:GetServiceQuota"
SIMULATE: Final = "iam:SimulatePrincipalPolicy"
_CHECK_ONLY_ACTIONS: Final = frozenset({SIMULATE})
"""Read-only actions that only `joinery check` uses, and that are therefore not in the policy."""
_KIND: Final = re.compile(r"^arn:[^:]*:[^:]*:[^:]*:[^:]*:([a-z-]+)/")


def fix_for(error: Denied, site: CheckContext) -> str:
    """Return advice on how to fix an AWS permission error.

    The advice usually lists the IAM statements to add. After an explicit deny, it says to change the denying policy.
    Returns "" if the error was not caused by an IAM policy.
    """
    if isinstance(error, NoCredentials | NotOurs) or (denial := error.denial) is None:
        return ""
    if denial.cure:
        return denial.cure
    if not site.is_daemon:
        return "your own credentials lack that, which says nothing of the daemon's"
    return f"add to this machine's role: `{statements_for(denial.action, site, denial.resource)}`"


def statements_for(action: str, site: CheckContext, resource: str = "") -> str:
    """Return the statements of Joinery's standard IAM policy that allow ``action``, as a JSON array.

    ``resource`` is an optional ARN. If some of the statements name its resource type, only those are returned. An
    action that only `joinery check` uses is not in the policy, so it gets a new statement for all resources.
    """
    if action in _CHECK_ONLY_ACTIONS:
        return allowing(action, ["*"])
    every = [s for s in _policy_statements(site) if action in _as_list(s["Action"])]
    kind = _KIND.match(resource)
    named = [s for s in every if kind is not None and any(f":{kind[1]}/" in r for r in _as_list(s["Resource"]))]
    return _to_json([{**s, "Action": action} for s in named or every])


def baking_statements(site: CheckContext) -> str:
    """Return the statements of Joinery's standard IAM policy that baking needs beyond launches, as a JSON array."""
    statements = _policy_statements(site)
    listing = [{**s, "Sid": "SeeBaked", "Action": "ec2:DescribeSnapshots"} for s in statements if s["Sid"] == "See"]
    return _to_json([*listing, *(s for s in statements if "Bak" in s["Sid"])])


def allowing(action: str | Sequence[str], resources: Sequence[str]) -> str:
    """Return a JSON array with one statement that allows the action, or several, on the resources."""
    return _to_json([{"Effect": "Allow", "Action": action, "Resource": resources}])


def _policy_statements(site: CheckContext) -> list[dict[str, Any]]:
    """Return the policy's statements filled in for this cluster. Unknown values become placeholders in capitals."""
    values = {
        "partition": site.partition,
        "suffix": "amazonaws.com.cn" if site.partition == "aws-cn" else "amazonaws.com",
        "account": site.account or "ACCOUNT",
        "region": site.settings.region,
        "prefix": site.settings.parameter_prefix,
        "cluster": site.settings.cluster_name,
        "discovery": "DISCOVERY-TAG",
        "node_role": next(iter(sorted(site.node_roles.values())), "arn:aws:iam::ACCOUNT:role/NODE-ROLE"),
    }
    text = resources.files("agent.preflight.account").joinpath("policy.json").read_text("utf-8")
    statements: list[dict[str, Any]] = msgspec.json.decode(Template(text).substitute(values))["Statement"]
    instances = _named_instances(site)
    return [limit_to_instances(instances, statement) for statement in statements]


def _named_instances(site: CheckContext) -> list[str]:
    """Return the instances to which a statement must be limited, so that workers with the same role do not get it."""
    try:
        return [machine.instance for shared in site.shared_roles for machine in shared.control_plane]
    except Denied as error:  # the role may be shared
        return [site.own_instance] if error.denial is not None and site.own_instance else []
    except AwsError, KubeError:
        return []


def _as_list(value: Any) -> list[str]:  # noqa: ANN401 - a policy has one text or a list of them
    return [value] if isinstance(value, str) else value


def _to_json(statements: Sequence[dict[str, Any]]) -> str:
    return msgspec.json.encode(statements).decode()
