"""Validates the parameter names and values of requests against AWS's service models.

botocore ships the models but enforces little of them. They have names, types, enumerations, lengths and patterns as
data. Most of EC2's limits appear only in the text of the documentation, so that is parsed too.
"""

import html
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, Final

import botocore.session
from botocore.exceptions import UnknownServiceError
from botocore.model import ServiceModel, Shape

from agent.sim.aws.query_protocol import AwsCall, AwsResponse, json_error, query_error

_UNICODE: Final = (
    (r"\p{L}", r"\w"),
    (r"\p{Z}", r"\s"),
    (r"\p{N}", r"\d"),
    (r"\uD800\uDC00-\uDBFF\uDFFF", r"\U00010000-\U0010FFFF"),
)
"""Pairs of a character class or range in AWS's patterns and its equivalent in Python."""
_LISTED: Final = re.compile(r"(?:Valid characters: |Allowed characters are )a-z, A-Z, 0-9, spaces, and ([^\s<]+)")
_LONGEST: Final = re.compile(r"(?:[Uu]p to|[Mm]aximum of) (\d+) (?:Unicode )?characters")
_ALPHANUMERIC: Final = re.compile(r"alphanumeric characters(?:,| or) hyphens(?:.{1,30}, and (underscores))?")
_RESERVED: Final = re.compile(
    r'(?:[Mm]ay not begin with|[Cc]an\'t start with|must not begin with) (?:<code>|")([\w-]+:?)'
)


_NAMES: Final = {"elasticloadbalancing": "elbv2", "servicequotas": "service-quotas"}
"""Maps a service's signing name to the name of its model, where the two differ."""


@cache
def service_model(service: str) -> ServiceModel | None:
    """Return botocore's model of a service, or None if there is none of this name."""
    try:
        return botocore.session.get_session().get_service_model(_NAMES.get(service, service))
    except UnknownServiceError:
        return None


def refusal(call: AwsCall) -> AwsResponse | None:
    """Return AWS's error answer if a parameter of the call violates the service model, else None."""
    is_classic = (call.service, call.form.get("Version")) == ("elasticloadbalancing", "2012-06-01")
    model = service_model("elb" if is_classic else call.service)
    if model is None or call.action not in model.operation_names:
        return None
    shape = model.operation_model(call.action).input_shape
    if shape is None:
        return None
    if not call.form:
        said = next(_json_faults(shape, call.json, ""), None)
        return json_error("ValidationException", said) if said else None
    for key, value in call.form.items():
        if key in {"Action", "Version"}:
            continue
        found = _parameter_shape(shape, key.split("."))
        if found is None:
            return query_error("UnknownParameter", f"The parameter {key} is not recognized")
        if said := fault(found, value):
            return query_error("InvalidParameterValue", f"Value ({value[:100]}) for parameter {key} is invalid. {said}")
    return None


def fault(shape: Shape, value: str) -> str:
    """Return why a text is not a valid value for this shape, or an empty string if it is valid."""
    allowed, metadata = getattr(shape, "enum", None), shape.metadata
    if allowed and value not in allowed:
        return f"It must be one of {', '.join(allowed[:20])}"
    if shape.type_name in {"integer", "long"} and not re.fullmatch(r"-?\d+", value):
        return "It must be an integer"
    if shape.type_name == "boolean" and value not in {"true", "false"}:
        return "It must be true or false"
    if shape.type_name != "string":
        return ""
    if not metadata.get("min", 0) <= len(value) <= metadata.get("max", len(value)):
        return f"It must have {metadata.get('min', 0)} to {metadata.get('max', 'any number of')} characters"
    if "pattern" in metadata and not _compile_pattern(metadata["pattern"]).fullmatch(value):
        return f"It must match {metadata['pattern']}"
    return next((said for holds, said in _documented_limits(shape.documentation) if not holds(value)), "")


@cache
def _compile_pattern(written: str) -> re.Pattern[str]:
    for theirs, ours in _UNICODE:
        written = written.replace(theirs, ours)
    return re.compile(written)


@cache
def _documented_limits(text: str) -> tuple[tuple[Callable[[str], object], str], ...]:
    """Parse the limits in a parameter's documentation, and return each as a test and its error message."""
    rules: list[tuple[Callable[[str], object], str]] = []
    if longest := _LONGEST.search(text):
        limit = int(longest[1])
        rules.append((lambda value: len(value) <= limit, f"It must have at most {limit} characters"))
    if listed := _LISTED.search(text):
        characters = html.unescape(listed[1])
        pattern = re.compile(f"[a-zA-Z0-9 {re.escape(characters)}]*")
        rules.append((pattern.fullmatch, f"Valid characters are a-z, A-Z, 0-9, spaces, and {characters}"))
    elif alphanumeric := _ALPHANUMERIC.search(text):
        pattern = re.compile("[A-Za-z0-9_-]*" if alphanumeric[1] else "[A-Za-z0-9-]*")
        rules.append((pattern.fullmatch, f"It must match {pattern.pattern}"))
    if reserved := _RESERVED.search(text):
        prefix = reserved[1]
        rules.append((lambda value: not value.lower().startswith(prefix), f"It must not begin with {prefix}"))
    return tuple(rules)


def _parameter_shape(shape: Any, path: list[str]) -> Shape | None:  # noqa: ANN401 - botocore's shapes differ by type
    """Return the shape of a query parameter, or None if it is unknown.

    ``path`` is its name split at the dots, such as that of ``Filter.1.Value.2``.
    """
    for part in path:
        if shape.type_name == "list":
            if part == "member":
                continue
            shape = shape.member if part.isdigit() else None
        elif shape.type_name == "structure":
            shape = _members_by_query_name(shape).get(part)
        else:
            shape = None
        if shape is None:
            return None
    found: Shape = shape
    return found


def _members_by_query_name(shape: Any) -> dict[str, Shape]:  # noqa: ANN401 - as above
    """Return a structure's members by their query names: EC2's special name if it has one, always capitalized."""

    def name(member: str, found: Shape) -> str:
        written = found.serialization.get("queryName") or found.serialization.get("name") or member
        return str(written[0].upper() + written[1:])

    return {name(member, found): found for member, found in shape.members.items()}


def _json_faults(shape: Any, value: Any, path: str) -> Iterator[str]:  # noqa: ANN401 - any JSON
    """Yield an error message for each unknown field and each invalid string in a JSON request."""
    if shape.type_name == "structure" and isinstance(value, dict):
        for name, inner in value.items():
            if name not in shape.members:
                yield f"{path}{name} is not a parameter"
            else:
                yield from _json_faults(shape.members[name], inner, f"{path}{name}.")
    elif shape.type_name == "list" and isinstance(value, list):
        for number, inner in enumerate(value):
            yield from _json_faults(shape.member, inner, f"{path}{number}.")
    elif isinstance(value, str) and (said := fault(shape, value)):
        yield f"Value '{value[:100]}' at '{path.rstrip('.')}' failed to satisfy constraint: {said}"
