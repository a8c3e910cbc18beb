"""Errors and warnings about manifests, and the translation of pydantic's errors into messages for users.

pydantic's messages speak of Python types and do not say how to fix the problem. Here they become one line in the terms
of YAML, with a hint where there is one:

    pools.yaml: NodePool/general: spec.limts: unknown field (did you mean spec.limits?)
"""

import re
import types
import typing
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from pydantic import BaseModel
from pydantic_core import ErrorDetails

from agent.manifests.validation.did_you_mean import find_nearest_field, suggest_word

FieldPath = tuple[str | int, ...]
"""A path into an object: keys and zero-based list indices."""

_MAX_LISTED_OPTIONS: Final = 5
"""A message lists the valid values of an enum only if there are at most this many."""
_MOVED_FIELDS: Final[dict[FieldPath, str]] = {
    ("spec", "template", "spec", "kubelet"): "spec.kubelet of the EC2NodeClass",
    ("spec", "template", "spec", "nodeClassRef", "apiVersion"): "group, without a version,",
    ("spec", "nodeClassRef", "apiVersion"): "group, without a version,",
}
"""Fields of earlier API versions, with their replacements, worded for "it is … since karpenter.sh/v1"."""
_MESSAGES: Final = {
    "rule": "{text}",  # Joinery's own errors, from ``string_formats.validation_error``
    "missing": "is required",
    "model_type": "must be a mapping of fields",
    "model_attributes_type": "must be a mapping of fields",
    "dict_type": "must be a mapping",
    "tuple_type": "must be a list",
    "list_type": "must be a list",
    "int_type": "must be an integer",
    "int_from_float": "must be an integer",
    "int_parsing_size": "is too large",
    "bool_type": "must be true or false",
    "float_type": "must be a number",
    "finite_number": "must be a finite number",
    "too_long": "must have at most {max_length} entries",
    "too_short": "must have at least {min_length} entry",
    "invalid_key": "must be a string",
}
"""Messages by pydantic's error type. Placeholders are filled from the error's context."""


class ManifestMessage(msgspec.Struct, frozen=True, order=True):
    """One line about one object: ``FILE: KIND/NAME: path: message``. All parts but the message may be empty."""

    source: str
    """The name of the file."""
    kind: str
    name: str
    path: str
    """The field, as ``format_field_path`` formats it."""
    message: str

    def __str__(self) -> str:
        """Return the line, without its empty parts."""
        object_name = f"{self.kind}/{self.name}" if self.name else self.kind
        return ": ".join(part for part in (self.source, object_name, self.path, self.message) if part)

    @property
    def path_and_message(self) -> str:
        """The line without file and object."""
        return f"{self.path}: {self.message}" if self.path else self.message


class ManifestError(ManifestMessage, frozen=True):
    """An error in a manifest."""


class ManifestNote(ManifestMessage, frozen=True):
    """Something in a manifest that is accepted, but that the user should know about."""

    def __str__(self) -> str:
        """Return the line. The file name ``-`` is spelled out as standard input."""
        if self.source != "-":
            return ManifestMessage.__str__(self)
        object_name = f"{self.kind}/{self.name}" if self.name else self.kind
        subject = f"{object_name} in standard input" if object_name else "standard input"
        return f"{subject}: {self.path_and_message}"


def format_field_path(path: Iterable[str | int]) -> str:
    """Format a path for users: ``spec.template.spec.requirements[0].operator``, ``labels[example.com/team]``."""
    text = ""
    for step in path:
        if isinstance(step, int) or not _is_simple_name(step):
            text += f"[{step}]"
        elif text:
            text += f".{step}"
        else:
            text = step
    return text


def _is_simple_name(key: str) -> bool:
    return key.replace("-", "").replace("_", "").isalnum()


def path_sort_key(path: FieldPath) -> tuple[tuple[int, int, str], ...]:
    """Return a sort key that orders paths by field name, and list items by index."""
    # Each step becomes a tuple of the same shape, because an int and a str cannot be compared.
    return tuple((0, step, "") if isinstance(step, int) else (1, 0, step) for step in path)


def describe_error(error: ErrorDetails, path: FieldPath, model: type[BaseModel]) -> str:
    """Return a message for a pydantic error at ``path`` in ``model``, with a hint at the fix where there is one."""
    error_type = error["type"]
    if error_type == "extra_forbidden":
        return f"unknown field{_unknown_field_hint(path, model)}"
    if error_type == "literal_error":
        return _unknown_value_message(error, path)
    if error_type in _MESSAGES:
        return _MESSAGES[error_type].format_map(error.get("ctx", {}))
    if error_type == "string_type":
        return f"must be a string{_quoting_hint(error['input'])}"
    return error["msg"]


QUOTING_HINT: Final = re.compile(r'(?<=must be a string) \(write "([^"]*)"\)$')
"""Matches "must be a string" with its ``_quoting_hint``, and captures the value, which ``original_spelling`` corrects.

If you reword that message or the hint, change this pattern too.
"""


def _quoting_hint(value: object) -> str:
    """Return a hint to put a number or boolean in quotes, or "" for other values."""
    if isinstance(value, bool):
        return f' (write "{str(value).lower()}")'
    if isinstance(value, int | float):
        return f' (write "{value}")'
    return ""


def _unknown_value_message(error: ErrorDetails, path: FieldPath) -> str:
    """Return the message for a value that is not in an enum.

    It suggests a similar value if there is one. Otherwise it lists the options, if there are only a few.
    """
    value = error["input"]
    field_names = [step for step in path if isinstance(step, str)]
    field = field_names[-1] if field_names else "value"
    shown_value = f'"{value}"' if isinstance(value, str) else str(value)
    message = f"unknown {field} {shown_value}"

    # pydantic gives the options only as text: 'a', 'b' or 'c'
    expected = str(error.get("ctx", {}).get("expected", ""))
    options = expected.replace("'", "").replace(" or ", ", ").split(", ")

    suggestion = suggest_word(value, options) if isinstance(value, str) else None
    if suggestion is not None:
        return f"{message} (did you mean {suggestion}?)"
    if len(options) == 1:
        return f"{message} (only {options[0]})"
    if len(options) <= _MAX_LISTED_OPTIONS:
        return f"{message} (one of {', '.join(options)})"
    return message


def _unknown_field_hint(path: FieldPath, model: type[BaseModel]) -> str:
    """Return a hint to append to "unknown field", or "" if there is none.

    The hint names the field that was probably meant. That is the replacement of an obsolete field, a sibling with a
    similar name, or a field with the same name elsewhere in the object.
    """
    if path in _MOVED_FIELDS:
        return f" (it is {_MOVED_FIELDS[path]} since karpenter.sh/v1)"

    *parent_path, name = path
    sibling = suggest_word(str(name), _field_models(_model_at(model, parent_path)))
    if sibling is not None:
        return f" (did you mean {format_field_path((*parent_path, sibling))}?)"

    root = ((), model)
    _, other_path = find_nearest_field(str(name), [root], _field_models)
    return f" (did you mean {format_field_path(other_path)}?)" if other_path is not None else ""


def _model_at(model: type[BaseModel], path: Iterable[str | int]) -> type[BaseModel]:
    """Return the model of the object at ``path`` inside ``model``."""
    annotation: Any = model
    for step in path:
        annotation = _child_type(annotation, step)
    nested_model = _as_model(annotation)
    assert nested_model is not None  # only an object has unknown fields
    return nested_model


def _field_models(model: type[BaseModel]) -> dict[str, type[BaseModel] | None]:
    """Return a model's fields by their YAML names, each with its own model; None for scalars, lists and maps."""
    return {field.alias or name: _as_model(field.annotation) for name, field in model.model_fields.items()}


def _child_type(annotation: Any, step: str | int) -> Any:  # noqa: ANN401  any type
    """Return the type of the field ``step`` if ``annotation`` is a model, or None if there is no such field.

    For a container type such as ``tuple[Taint, ...]``, returns its first type argument instead. For a dict, that is
    the type of the keys, so this cannot step into a map of models.
    """
    model = _as_model(annotation) if isinstance(step, str) else None
    if model is None:
        arguments = typing.get_args(_bare_type(annotation))
        return next((argument for argument in arguments if argument is not Ellipsis), None)
    for name, field in model.model_fields.items():
        if (field.alias or name) == step:
            return field.annotation
    return None


def _bare_type(annotation: Any) -> Any:  # noqa: ANN401  any type
    """Return the type without ``Annotated`` and ``| None``."""
    origin = typing.get_origin(annotation)
    if origin is typing.Annotated:
        return _bare_type(typing.get_args(annotation)[0])
    if origin in {typing.Union, types.UnionType}:
        members = [member for member in typing.get_args(annotation) if member is not type(None)]
        return _bare_type(members[0])
    return annotation


def _as_model(annotation: Any) -> type[BaseModel] | None:  # noqa: ANN401  any type
    """Return the pydantic model that the annotation stands for, or None if it is any other type."""
    bare_type = _bare_type(annotation)
    return bare_type if isinstance(bare_type, type) and issubclass(bare_type, BaseModel) else None


def get_string(mapping: Mapping[str, object], key: str) -> str:
    """Return the string under ``key`` in an unvalidated mapping, or "" if it is missing or not a string."""
    value = mapping.get(key)
    return value if isinstance(value, str) else ""
