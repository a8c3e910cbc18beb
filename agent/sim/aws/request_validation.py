"""Rejects requests to the simulated AWS whose parameter names or values real AWS would reject.

Neither moto nor boto3 checks much, so a misspelled parameter or an overlong tag would pass every test. The rules are
taken from the service models that botocore ships. A model describes each parameter as a *shape*: its type, its members,
and any enumeration, length or pattern. Most of EC2's limits appear only in the text of a shape's documentation, such as
"Up to 255 characters in length", so that text is parsed too.
"""

import html
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, Final, NamedTuple

import botocore.session
from botocore.exceptions import UnknownServiceError
from botocore.model import ServiceModel, Shape

from agent.sim.aws.query_protocol import AwsCall, AwsResponse, Form, json_error, query_error

type _AnyShape = Any
"""A shape whose attributes depend on its ``type_name``: a list has ``member``, and a structure has ``members``."""

_MODEL_NAME_BY_SIGNING_NAME: Final = {"elasticloadbalancing": "elbv2", "servicequotas": "service-quotas"}
"""Only for the services where the two differ."""
_CLASSIC_ELB_VERSION: Final = "2012-06-01"
_PYTHON_REGEX_EQUIVALENTS: Final = (
    (r"\p{L}", r"\w"),
    (r"\p{Z}", r"\s"),
    (r"\p{N}", r"\d"),
    (r"\uD800\uDC00-\uDBFF\uDFFF", r"\U00010000-\U0010FFFF"),
)
"""Syntax in AWS's patterns that Python's ``re`` lacks, each with the closest thing that it has."""

# Phrases with which the documentation states limits. Its text is HTML.
_DOCUMENTED_CHARACTERS: Final = re.compile(
    r"(?:Valid characters: |Allowed characters are )a-z, A-Z, 0-9, spaces, and ([^\s<]+)"
)
_DOCUMENTED_MAX_LENGTH: Final = re.compile(r"(?:[Uu]p to|[Mm]aximum of) (\d+) (?:Unicode )?characters")
_DOCUMENTED_ALPHANUMERIC: Final = re.compile(r"alphanumeric characters(?:,| or) hyphens(?:.{1,30}, and (underscores))?")
_DOCUMENTED_RESERVED_PREFIX: Final = re.compile(
    r'(?:[Mm]ay not begin with|[Cc]an\'t start with|must not begin with) (?:<code>|")([\w-]+:?)'
)

# These keep error messages short.
_MAX_QUOTED_CHARACTERS: Final = 100
_MAX_QUOTED_CHOICES: Final = 20


class _DocumentedLimit(NamedTuple):
    accepts: Callable[[str], object]
    """Its result is truthy for a valid value."""
    message: str


@cache
def service_model(service: str) -> ServiceModel | None:
    """Return botocore's model of a service, given its signing name or its name in botocore. None if it is unknown."""
    try:
        return botocore.session.get_session().get_service_model(_MODEL_NAME_BY_SIGNING_NAME.get(service, service))
    except UnknownServiceError:
        return None


def validate_call(call: AwsCall) -> AwsResponse | None:
    """Return AWS's error for the call's first unknown or invalid parameter, else None.

    Missing parameters are not detected, and a call that is in no model passes.
    """
    # Both generations of load balancers have the same signing name. Only the API version tells them apart.
    is_classic_elb = call.service == "elasticloadbalancing" and call.form.get("Version") == _CLASSIC_ELB_VERSION
    model = service_model("elb" if is_classic_elb else call.service)
    if model is None or call.action not in model.operation_names:
        return None
    input_shape = model.operation_model(call.action).input_shape
    if input_shape is None:
        return None
    if call.form:
        return _validate_form(input_shape, call.form)
    message = next(_json_errors(input_shape, call.json, ""), None)
    return json_error("ValidationException", message) if message else None


def _validate_form(input_shape: Shape, form: Form) -> AwsResponse | None:
    for key, value in form.items():
        if key in {"Action", "Version"}:  # these belong to the protocol, not to the action
            continue
        shape = _find_parameter_shape(input_shape, key)
        if shape is None:
            return query_error("UnknownParameter", f"The parameter {key} is not recognized")
        if problem := validate_value(shape, value):
            message = f"Value ({value[:_MAX_QUOTED_CHARACTERS]}) for parameter {key} is invalid. {problem}"
            return query_error("InvalidParameterValue", message)
    return None


def _json_errors(shape: _AnyShape, value: object, path: str) -> Iterator[str]:
    """Yield a message for each unknown field and each invalid string in a JSON value.

    ``path`` is where the value is in the request, with a trailing dot, such as ``Tags.0.``; "" for the whole request.
    """
    if shape.type_name == "structure" and isinstance(value, dict):
        for name, member_value in value.items():
            if name not in shape.members:
                yield f"{path}{name} is not a parameter"
            else:
                yield from _json_errors(shape.members[name], member_value, f"{path}{name}.")
    elif shape.type_name == "list" and isinstance(value, list):
        for index, item in enumerate(value):
            yield from _json_errors(shape.member, item, f"{path}{index}.")
    elif isinstance(value, str) and (problem := validate_value(shape, value)):
        quoted = value[:_MAX_QUOTED_CHARACTERS]
        yield f"Value '{quoted}' at '{path.rstrip('.')}' failed to satisfy constraint: {problem}"


def validate_value(shape: Shape, value: str) -> str:
    """Return why a text is not a valid value for this shape, or "" if it is valid."""
    choices = getattr(shape, "enum", None)
    if choices and value not in choices:
        return f"It must be one of {', '.join(choices[:_MAX_QUOTED_CHOICES])}"
    if shape.type_name in {"integer", "long"} and not re.fullmatch(r"-?\d+", value):
        return "It must be an integer"
    if shape.type_name == "boolean" and value not in {"true", "false"}:
        return "It must be true or false"
    if shape.type_name != "string":
        return ""

    constraints = shape.metadata
    min_length = constraints.get("min", 0)
    is_too_long = "max" in constraints and len(value) > constraints["max"]
    if len(value) < min_length or is_too_long:
        return f"It must have {min_length} to {constraints.get('max', 'any number of')} characters"
    if "pattern" in constraints and not _compile_aws_pattern(constraints["pattern"]).fullmatch(value):
        return f"It must match {constraints['pattern']}"
    for limit in _documented_limits(shape.documentation):
        if not limit.accepts(value):
            return limit.message
    return ""


@cache
def _compile_aws_pattern(pattern: str) -> re.Pattern[str]:
    for aws_syntax, python_syntax in _PYTHON_REGEX_EQUIVALENTS:
        pattern = pattern.replace(aws_syntax, python_syntax)
    return re.compile(pattern)


@cache
def _documented_limits(documentation: str) -> tuple[_DocumentedLimit, ...]:
    """Return the limits that a parameter's documentation states in words."""
    limits = []
    if match := _DOCUMENTED_MAX_LENGTH.search(documentation):
        max_length = int(match[1])
        message = f"It must have at most {max_length} characters"
        limits.append(_DocumentedLimit(lambda value: len(value) <= max_length, message))

    if match := _DOCUMENTED_CHARACTERS.search(documentation):
        punctuation = html.unescape(match[1])
        pattern = re.compile(f"[a-zA-Z0-9 {re.escape(punctuation)}]*")
        message = f"Valid characters are a-z, A-Z, 0-9, spaces, and {punctuation}"
        limits.append(_DocumentedLimit(pattern.fullmatch, message))
    elif match := _DOCUMENTED_ALPHANUMERIC.search(documentation):
        allows_underscores = match[1] is not None
        pattern = re.compile("[A-Za-z0-9_-]*" if allows_underscores else "[A-Za-z0-9-]*")
        limits.append(_DocumentedLimit(pattern.fullmatch, f"It must match {pattern.pattern}"))

    if match := _DOCUMENTED_RESERVED_PREFIX.search(documentation):
        prefix = match[1]
        message = f"It must not begin with {prefix}"
        limits.append(_DocumentedLimit(lambda value: not value.lower().startswith(prefix), message))
    return tuple(limits)


def _find_parameter_shape(input_shape: Shape, key: str) -> Shape | None:
    """Return the shape of a query parameter such as ``Filter.1.Value.2``, or None if there is no such parameter."""
    shape: _AnyShape = input_shape
    for part in key.split("."):
        if shape.type_name == "list":
            if part == "member":  # services other than EC2 write Targets.member.1 instead of Targets.1
                continue
            shape = shape.member if part.isdigit() else None
        elif shape.type_name == "structure":
            shape = _members_by_query_name(shape).get(part)
        else:
            shape = None
        if shape is None:
            return None
    parameter_shape: Shape = shape
    return parameter_shape


def _members_by_query_name(structure: _AnyShape) -> dict[str, Shape]:
    """Return a structure's members by their names in a form, where EC2's ``Filters`` is ``Filter``, for example."""
    members = {}
    for model_name, member in structure.members.items():
        name = member.serialization.get("queryName") or member.serialization.get("name") or model_name
        members[name[0].upper() + name[1:]] = member
    return members
