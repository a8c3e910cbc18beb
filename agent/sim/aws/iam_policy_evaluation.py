"""Evaluates IAM policy documents, so that tests can prove that Joinery's policies allow the calls that it makes.

As in IAM, a request is allowed if an Allow statement matches it and no Deny statement does. Only part of the policy
language is supported: ``Action``, ``Resource``, and the condition operators in ``_condition_holds``. ``NotAction``,
``NotResource``, ``Principal`` and policy variables are not.
"""

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any

import msgspec

from agent.aws.iam_policy_templates import Document, render_policy

__all__ = ["Document", "PermissionCheck", "allows", "as_list", "denies", "render_policy"]


class PermissionCheck(msgspec.Struct, frozen=True):
    """One question to IAM: may this action be performed on this resource?"""

    action: str
    """Such as ``ec2:RunInstances``."""
    resource: str
    """An ARN, or ``*`` for an action that has no resource."""
    context: Mapping[str, str] = {}
    """The values of the request's condition keys, such as ``aws:RequestedRegion``."""

    def __str__(self) -> str:
        return f"{self.action} on {self.resource} {dict(self.context)}"


def as_list(value: object) -> list[Any]:
    """Return the value as a list. A policy may have a single string in place of any list."""
    return value if isinstance(value, list) else [value]


def allows(documents: Sequence[Document], request: PermissionCheck) -> bool:
    """Return whether an Allow statement of the policies matches the request, and no Deny statement does."""
    effects = {statement["Effect"] for statement in _statements(documents) if _matches(statement, request)}
    return effects == {"Allow"}


def denies(documents: Sequence[Document], request: PermissionCheck) -> bool:
    """Return whether the policies explicitly deny the request. False does not mean that they allow it."""
    return any(statement["Effect"] == "Deny" and _matches(statement, request) for statement in _statements(documents))


def _statements(documents: Sequence[Document]) -> Iterator[Mapping[str, Any]]:
    for document in documents:
        yield from document["Statement"]


def _matches(statement: Mapping[str, Any], request: PermissionCheck) -> bool:
    """Return whether a statement's actions, resources and conditions all match the request."""
    if not any(_matches_wildcard(request.action, pattern) for pattern in as_list(statement["Action"])):
        return False
    if not any(_matches_wildcard(request.resource, pattern) for pattern in as_list(statement.get("Resource", "*"))):
        return False
    for operator, values_by_key in statement.get("Condition", {}).items():
        for key, policy_values in values_by_key.items():
            if not _condition_holds(operator, as_list(policy_values), request.context.get(key)):
                return False
    return True


@lru_cache(maxsize=65536)
def _matches_wildcard(value: str, pattern: str) -> bool:
    # IAM's only wildcards are * and ?, so escape the bracket with which fnmatch begins a character class.
    return fnmatchcase(value, pattern.replace("[", "[[]"))


def _condition_holds(operator: str, policy_values: list[str], request_value: str | None) -> bool:
    """Return whether a condition holds. ``request_value`` is None if the request lacks the condition's key.

    Raises ``ValueError`` for an unsupported operator, but only if the request has the key.
    """
    if operator == "Null":
        must_be_absent = policy_values == ["true"]
        return (request_value is None) == must_be_absent
    if operator == "StringNotEquals":  # as in IAM, a negated operator holds for an absent key
        return request_value not in policy_values
    if request_value is None:
        return False
    if operator in {"StringEquals", "Bool"}:
        return request_value in policy_values
    if operator in {"StringLike", "ArnEquals", "ArnLike"}:  # in IAM, ArnEquals accepts wildcards too
        return any(_matches_wildcard(request_value, pattern) for pattern in policy_values)
    raise ValueError(f"the condition operator {operator} is not known here")
