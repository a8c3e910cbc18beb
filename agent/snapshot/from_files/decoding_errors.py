"""Lists all errors of a Kubernetes object that cannot be decoded, each with its path and a readable message.

To be fast for valid objects, a decoder stops at the first error, and words it technically::

    Expected `int | null`, got `str` - at `$.spec.replicas`

This module parses such a message, and rewords it: ``must be an integer (write 3, without quotes)``. It then replaces
the invalid value and decodes the object again, to find the next error. It depends on the exact wording of msgspec.

A ``FieldPath`` is a path as a tuple of field names and list indexes, such as ``("spec", "containers", 0)``.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from agent.manifests.validation.collect_all_errors import RecoverableError, decode_collecting_errors
from agent.manifests.validation.error_messages import FieldPath, format_field_path, path_sort_key
from agent.model.quantity import QuantityError
from agent.wire import WireDecodeError
from agent.wire.common_fields import parse_resource_list

_RESOURCE_LIST_FIELDS: Final = frozenset(
    {"requests", "limits", "overhead", "capacity", "allocatable", "allocatedResources"}
)
"""Fields that hold resource lists, in every kind that a plan reads."""

# The parts of msgspec's error messages.
_PROBLEM_AND_PATH: Final = re.compile(r"(?P<problem>.*?)(?: - at `\$(?P<path>[^`]*)`)?", re.DOTALL)
_PATH_STEP: Final = re.compile(r"\.([^.\[]+)|\[(\d+|\.\.\.)\]")
"""Matches ``.field``, a list index such as ``[0]``, or ``[...]`` for an entry of a map."""
_WRONG_TYPE: Final = re.compile(r"Expected `(?P<expected>[^`]*)`, got `(?P<actual>[^`]*)`")
_MISSING_FIELD: Final = re.compile(r"Object missing required field `(?P<field>[^`]*)`")
_INVALID_TIME: Final = "Invalid RFC3339 encoded datetime"

_TYPE_DESCRIPTIONS: Final = {
    "str": "a string",
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "array": "a list",
    "object": "a mapping of fields",
}
_STAND_INS: Final[dict[str, object]] = {"str": "", "int": 0, "float": 0, "bool": False, "array": [], "object": {}}
"""A valid stand-in of each type, for invalid values that cannot be left out, such as list items."""


def list_decoding_errors(raw: bytes, decode: Callable[[bytes], object]) -> tuple[tuple[str, str], ...]:
    """Return the path and message of every error in a JSON object. The result is empty if the object is valid.

    ``decode`` is the decoder for the object's kind. It must raise ``WireDecodeError`` for an invalid object.
    """
    obj = msgspec.json.decode(raw)

    def decode_again(patched_obj: object) -> object:
        return decode(msgspec.json.encode(patched_obj))

    def translate(error: WireDecodeError, _is_first_attempt: bool) -> list[RecoverableError]:
        return _translate_error(obj, error)

    # This writes the stand-ins into ``obj`` itself, so ``translate`` always sees what was decoded last.
    _, all_errors = decode_collecting_errors(obj, decode_again, WireDecodeError, translate)

    # An error without a path may have been caused by the stand-in for another error. So it is reported only if it
    # came first and no error has a path.
    errors = [error for error in all_errors if error.path]
    if not errors:
        errors = all_errors[:1]
    errors.sort(key=lambda error: path_sort_key(error.path))
    return tuple((format_field_path(error.path), error.message) for error in errors)


def _translate_error(obj: object, error: WireDecodeError) -> list[RecoverableError]:
    """Return a decoder's error with its path in ``obj``, a readable message, and a stand-in for the invalid value.

    For an invalid quantity, returns one error for every invalid quantity in the object.
    """
    if isinstance(error.__cause__, QuantityError):
        return list(_quantity_errors(obj, ()))

    problem, decoder_path = _split_message(str(error))
    wrong_type = _WRONG_TYPE.fullmatch(problem)
    actual_type = wrong_type["actual"] if wrong_type is not None else ""
    path = _resolve_path(obj, decoder_path, actual_type)

    if missing := _MISSING_FIELD.fullmatch(problem):
        return [_error_at((*path, missing["field"]), "is required", stand_in={})]
    value = _value_at(obj, path)
    if wrong_type is not None:
        return [_wrong_type_error(path, value, wrong_type["expected"])]
    if problem == _INVALID_TIME:
        return [_error_at(path, f'"{value}" is not a time such as 2026-11-20T12:00:00Z')]
    return [_error_at(path, problem[:1].lower() + problem[1:])]


def _split_message(message: str) -> tuple[str, str]:
    """Return the problem and the path in a decoder's error message. The path is "" if the message has none."""
    match = _PROBLEM_AND_PATH.fullmatch(message)
    if match is None:
        return message, ""
    return match["problem"], match["path"] or ""


def _error_at(path: FieldPath, message: str, stand_in: object = None) -> RecoverableError:
    """Return an error whose value is replaced with ``stand_in``, by default null, for the next attempt."""
    return RecoverableError(path=path, message=message, replaced_path=path, replacement=stand_in)


def _wrong_type_error(path: FieldPath, value: object, expected: str) -> RecoverableError:
    """Return the error for a value of the wrong type. ``expected`` is as msgspec writes it, such as ``int | null``."""
    expected_types = [type_name for type_name in expected.split(" | ") if type_name != "null"]
    stand_in = None if "null" in expected else _STAND_INS.get(expected_types[0])
    return _error_at(path, _wrong_type_message(expected_types, value), stand_in)


def _wrong_type_message(expected_types: list[str], value: object) -> str:
    """Return the message for a value that has none of the expected types, with a hint if quoting is the cause."""
    is_quantity_field = "float" in expected_types and "str" in expected_types
    if is_quantity_field:
        return "must be a quantity such as 500m or 4Gi"
    description = " or ".join(_TYPE_DESCRIPTIONS.get(type_name, type_name) for type_name in expected_types)
    if value is None:
        return f"must be {description}, not null"

    hint = ""
    if isinstance(value, bool | int | float) and expected_types == ["str"]:
        hint = f' (write "{str(value).lower()}")'
    elif isinstance(value, str) and "int" in expected_types and value.lstrip("-").isdigit():
        hint = f" (write {value}, without quotes)"
    elif isinstance(value, str) and "bool" in expected_types and value.lower() in {"true", "false"}:
        hint = f" (write {value.lower()}, without quotes)"
    return f"must be {description}{hint}"


def _quantity_errors(value: object, path: FieldPath) -> Iterator[RecoverableError]:
    """Yield an error for each invalid quantity in any resource list inside ``value``, which is at ``path``."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from _quantity_errors(item, (*path, index))
    elif isinstance(value, Mapping):
        for field, child in value.items():
            if field in _RESOURCE_LIST_FIELDS and isinstance(child, Mapping):
                yield from _resource_list_errors(child, (*path, field))
            yield from _quantity_errors(child, (*path, field))


def _resource_list_errors(resource_list: Mapping[str, Any], path: FieldPath) -> Iterator[RecoverableError]:
    """Yield an error for each invalid quantity in one resource list."""
    for resource, quantity in resource_list.items():
        if not isinstance(quantity, str | int | float):
            continue  # a wrong type gets an error of its own from the decoder
        try:
            parse_resource_list({resource: quantity})
        except WireDecodeError as error:
            yield _error_at((*path, resource), str(error).removeprefix(f"{resource}: "))


def _resolve_path(obj: object, decoder_path: str, actual_type: str) -> FieldPath:
    """Convert the path in a decoder's error message to the full path in ``obj``.

    Such a path omits the keys of maps, as in ``.metadata.labels[...]``. For each map, this picks the first entry whose
    value has ``actual_type``, the type that the decoder has rejected.
    """
    path: FieldPath = ()
    for field, subscript in _PATH_STEP.findall(decoder_path):
        if field:
            path = (*path, field)
        elif subscript.isdigit():
            path = (*path, int(subscript))
        elif (key := _first_key_of_type(_value_at(obj, path), actual_type)) is not None:
            path = (*path, key)
    return path


def _first_key_of_type(entries: object, type_name: str) -> str | None:
    """Return the first key of a map whose value has this type, or None if there is none."""
    if isinstance(entries, Mapping):
        for key, value in entries.items():
            if _type_name(value) == type_name:
                return str(key)
    return None


def _type_name(value: object) -> str:
    """Return msgspec's name for the type of a value."""
    if value is None:
        return "null"
    if isinstance(value, dict):
        return "object"
    if isinstance(value, list):
        return "array"
    return type(value).__name__


def _value_at(obj: object, path: FieldPath) -> object:
    """Return the value at ``path`` in ``obj``, or None if there is none."""
    value = obj
    for step in path:
        if isinstance(value, list) and isinstance(step, int) and step < len(value):
            value = value[step]
        elif isinstance(value, dict):
            value = value.get(str(step))
        else:
            return None
    return value
