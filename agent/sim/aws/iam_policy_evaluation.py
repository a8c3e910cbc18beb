"""Evaluates IAM policy documents against a request."""

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any

import msgspec

from agent.aws.iam_policy_templates import Document, render_policy

__all__ = ["Document", "PermissionCheck", "allows", "denies", "render_policy", "several"]


class PermissionCheck(msgspec.Struct, frozen=True):
    """One permission check: an action on a resource, with the values of its condition keys."""

    action: str
    resource: str
    context: Mapping[str, str] = {}

    def __str__(self) -> str:
        return f"{self.action} on {self.resource} {dict(self.context)}"


def several(value: object) -> list[Any]:
    """Return the value as a list. A policy may have a single string in place of any list."""
    return value if isinstance(value, list) else [value]


def allows(documents: Sequence[Document], request: PermissionCheck) -> bool:
    """Return whether the policies allow the request: an Allow statement matches it and no Deny does."""
    effects = {s["Effect"] for document in documents for s in document["Statement"] if _matches(s, request)}
    return effects == {"Allow"}


def denies(documents: Sequence[Document], request: PermissionCheck) -> bool:
    """Return whether a Deny statement of the policies matches the request."""
    return any(s["Effect"] == "Deny" and _matches(s, request) for document in documents for s in document["Statement"])


def _matches(statement: Mapping[str, Any], request: PermissionCheck) -> bool:
    """Return whether a statement's actions, resources and conditions all match the request."""
    return (
        any(_matches_wildcard(request.action, pattern) for pattern in several(statement["Action"]))
        and any(_matches_wildcard(request.resource, pattern) for pattern in several(statement.get("Resource", "*")))
        and all(
            _condition_holds(operator, several(wanted), request.context.get(key))
            for operator, keys in statement.get("Condition", {}).items()
            for key, wanted in keys.items()
        )
    )


@lru_cache(maxsize=65536)
def _matches_wildcard(value: str, pattern: str) -> bool:
    return fnmatchcase(value, pattern.replace("[", "[[]"))


def _condition_holds(operator: str, wanted: list[str], found: str | None) -> bool:
    """Return whether a policy condition holds for the request's value ``found``, which is None if the key is absent.

    Raises ``ValueError`` for an unsupported operator.
    """
    if operator == "Null":
        return (found is None) == (wanted == ["true"])
    if operator == "StringNotEquals":
        return found not in wanted
    if found is None:
        return False
    if operator in {"StringEquals", "Bool"}:
        return found in wanted
    if operator in {"StringLike", "ArnEquals", "ArnLike"}:
        return any(_matches_wildcard(found, pattern) for pattern in wanted)
    raise ValueError(f"the condition operator {operator} is not known here")
