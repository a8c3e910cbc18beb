"""Faults and notes on manifests, and the translation of pydantic's errors into helpful one-line messages."""

import types
import typing
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from pydantic import BaseModel
from pydantic_core import ErrorDetails

from agent.manifests.validation.did_you_mean import nearest, similar

Place = tuple[str | int, ...]
"""A path into an object: keys and zero-based list indices."""
_SHORT_ENUM: Final = 5


class ManifestMessage(msgspec.Struct, frozen=True, order=True):
    """One line about one object: ``FILE: KIND/NAME: path: message``. All parts but the message may be empty."""

    source: str
    kind: str
    name: str
    path: str
    message: str

    def __str__(self) -> str:
        """Return the line, without its empty parts."""
        where = f"{self.kind}/{self.name}" if self.name else self.kind
        return ": ".join(part for part in (self.source, where, self.path, self.message) if part)

    @property
    def sentence(self) -> str:
        """The line without file and object."""
        return f"{self.path}: {self.message}" if self.path else self.message


class ManifestError(ManifestMessage, frozen=True):
    """An error in a manifest."""


class ManifestNote(ManifestMessage, frozen=True):
    """Something in a manifest that is accepted, but that the user should know about."""


def path_text(place: Iterable[str | int]) -> str:
    """Format a place for users: ``spec.template.spec.requirements[0].operator``, ``labels[example.com/team]``."""
    text = ""
    for part in place:
        if isinstance(part, int) or not part.replace("-", "").replace("_", "").isalnum():
            text += f"[{part}]"
        else:
            text += f".{part}" if text else part
    return text


def order(place: Place) -> tuple[tuple[int, int, str], ...]:
    """Return a sort key that orders places by field name, and list items by index."""
    return tuple((0, part, "") if isinstance(part, int) else (1, 0, part) for part in place)


def message(error: ErrorDetails, place: Place, model: type[BaseModel]) -> str:
    """Return a message for a pydantic error at ``place`` in ``model``, with a hint at the fix where there is one."""
    kind, value = error["type"], error["input"]
    if kind == "extra_forbidden":
        return f"unknown field{_field_hint(place, model)}"
    if kind == "literal_error":
        return _unknown_value_message(error, place)
    if kind in _MESSAGES:
        return _MESSAGES[kind].format_map({**error.get("ctx", {})})
    if kind == "string_type":
        return f"must be a string{_quoting_hint(value)}"
    return error["msg"]


_MOVED: Final[dict[Place, str]] = {
    ("spec", "template", "spec", "kubelet"): "spec.kubelet of the EC2NodeClass",
    ("spec", "template", "spec", "nodeClassRef", "apiVersion"): "group, without a version,",
    ("spec", "nodeClassRef", "apiVersion"): "group, without a version,",
}
"""Fields of earlier API versions, with their replacements."""
_MESSAGES: Final = {
    "rule": "{text}",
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


def _quoting_hint(value: object) -> str:
    if isinstance(value, bool):
        return f' (write "{str(value).lower()}")'
    return f' (write "{value}")' if isinstance(value, int | float) else ""


def _unknown_value_message(error: ErrorDetails, place: Place) -> str:
    """Return the message for a value that is not in an enum.

    It suggests a similar value if there is one. Otherwise it lists the options, if there are only a few.
    """
    value = error["input"]
    field = next((str(part) for part in reversed(place) if isinstance(part, str)), "value")
    options = str(error.get("ctx", {}).get("expected", "")).replace("'", "").replace(" or ", ", ").split(", ")
    shown = f'"{value}"' if isinstance(value, str) else str(value)
    if isinstance(value, str) and (meant := similar(value, options)) is not None:
        return f"unknown {field} {shown} (did you mean {meant}?)"
    few = f" (one of {', '.join(options)})" if 1 < len(options) <= _SHORT_ENUM else ""
    only = f" (only {options[0]})" if len(options) == 1 else ""
    return f"unknown {field} {shown}{few or only}"


def _field_hint(place: Place, model: type[BaseModel]) -> str:
    """Return a hint to append to "unknown field", or "" if there is none.

    The hint names the field that was probably meant. That is the replacement of an obsolete field, a sibling with a
    similar name, or a field with the same name elsewhere in the object.
    """
    if place in _MOVED:
        return f" (it is {_MOVED[place]} since karpenter.sh/v1)"
    *above, name = place
    if (beside := similar(str(name), _field_models(_model_at(model, above)))) is not None:
        return f" (did you mean {path_text((*above, beside))}?)"
    _, elsewhere = nearest(str(name), [((), model)], _field_models)
    return f" (did you mean {path_text(elsewhere)}?)" if elsewhere is not None else ""


def _model_at(model: type[BaseModel], place: Iterable[str | int]) -> type[BaseModel]:
    """Return the model of the object at ``place`` inside ``model``."""
    current: Any = model
    for part in place:
        current = _child_type(current, part)
    found = _model_in(current)
    assert found is not None  # only an object has unknown fields
    return found


def _field_models(model: type[BaseModel]) -> dict[str, type[BaseModel] | None]:
    """Return a model's fields by their YAML names, each with its own model; None for scalars, lists and maps."""
    return {info.alias or name: _model_in(info.annotation) for name, info in model.model_fields.items()}


def _child_type(annotation: Any, part: str | int) -> Any:  # noqa: ANN401  any type
    """Return the type of the field ``part`` if ``annotation`` is a model, or None if there is no such field.

    For a container type, returns its first type argument instead.
    """
    model = _model_in(annotation) if isinstance(part, str) else None
    if model is not None:
        return next((i.annotation for n, i in model.model_fields.items() if (i.alias or n) == part), None)
    return next((a for a in typing.get_args(_bare_type(annotation)) if a is not Ellipsis), None)


def _bare_type(annotation: Any) -> Any:  # noqa: ANN401  any type
    """Return the type without ``Annotated`` and ``| None``."""
    origin = typing.get_origin(annotation)
    if origin is typing.Annotated:
        return _bare_type(typing.get_args(annotation)[0])
    if origin in {typing.Union, types.UnionType}:
        return _bare_type(next(a for a in typing.get_args(annotation) if a is not type(None)))
    return annotation


def _model_in(annotation: Any) -> type[BaseModel] | None:  # noqa: ANN401  any type
    plain = _bare_type(annotation)
    return plain if isinstance(plain, type) and issubclass(plain, BaseModel) else None


def text_of(mapping: Mapping[str, object], key: str) -> str:
    """Return the string under ``key`` in an unvalidated mapping, or "" if it is missing or not a string."""
    value = mapping.get(key)
    return value if isinstance(value, str) else ""
