"""Renders Joinery's IAM policies from the templates of the Terraform module ``iam``.

Users get the policies either from Terraform or from Joinery's commands. Both use the same template files, so that the
permissions are defined only once. This module implements the two kinds of placeholder that those files contain.
"""

import re
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any, Final

import msgspec

Document = dict[str, Any]
"""An IAM policy document, parsed from JSON."""

_PLACEHOLDER: Final = re.compile(r"\$\{(?:jsonencode\((\w+)\)|(\w+))\}")
"""Matches ``${jsonencode(name)}`` with the name in group 1, and ``${name}`` with the name in group 2."""


def load_policy(name: str, values: Mapping[str, object]) -> Document:
    """Return the policy with this name, such as ``agent``, with its placeholders filled in from ``values``."""
    template = _template_directory() / f"{name}.json.tftpl"
    return render_policy(template.read_text("utf-8"), values)


def _template_directory() -> Path:
    """Return the directory of the templates: the copy in an installed wheel, or else that of the Git checkout."""
    packaged_directory = Path(str(resources.files("agent"))) / "policies"
    if packaged_directory.is_dir():
        return packaged_directory
    repository_root = Path(__file__).resolve().parents[2]
    return repository_root / "terraform/modules/iam/policies"


def render_policy(text: str, values: Mapping[str, object]) -> Document:
    """Render a policy template as Terraform's ``templatefile`` would, and parse the result."""

    def substitute(match: re.Match[str]) -> str:
        json_variable, text_variable = match.groups()
        if json_variable:
            return msgspec.json.encode(values[json_variable]).decode()
        return str(values[text_variable])

    document: Document = msgspec.json.decode(_PLACEHOLDER.sub(substitute, text))
    return document


def limit_to_instances(instances: Sequence[str], statement: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the statement that applies only to calls from the instances with these IDs.

    This is for a role that other instances share. If ``instances`` is empty, the copy is unchanged.

    An instance's ``aws:userid`` is ``ROLE-ID:INSTANCE-ID``, and every request has that key:
    https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_variables.html#principaltable
    That includes the requests that a fleet and KMS make for the caller, because AWS forwards the caller's session:
    https://docs.aws.amazon.com/IAM/latest/UserGuide/access_forward_access_sessions.html
    """
    if not instances:
        return dict(statement)
    condition = statement.get("Condition", {})
    user_id_patterns = [f"*:{instance_id}" for instance_id in sorted(instances)]
    string_like = condition.get("StringLike", {}) | {"aws:userid": user_id_patterns}
    return {**statement, "Condition": condition | {"StringLike": string_like}}
