"""Lists all faults of a Kubernetes object that cannot be decoded, each with its path and a readable message.

The decoders themselves stop at the first fault and word it technically, which keeps valid objects fast to read.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from agent.manifests.validation.collect_all_errors import RecoverableError, read_despite_faults
from agent.manifests.validation.error_messages import Place, order, path_text
from agent.model.quantity import QuantityError
from agent.wire import WireDecodeError
from agent.wire.common_fields import parse_resource_list

_AMOUNTS: Final = frozenset({"requests", "limits", "overhead", "capacity", "allocatable", "allocatedResources"})
"""Fields that hold resource lists, in every kind that a plan reads."""
_PLACED: Final = re.compile(r"(?P<what>.*?)(?: - at `\$(?P<place>[^`]*)`)?", re.DOTALL)
_STEP: Final = re.compile(r"\.([^.\[]+)|\[(\d+|\.\.\.)\]")
_TYPES: Final = re.compile(r"Expected `([^`]*)`, got `([^`]*)`")
_MISSING: Final = re.compile(r"Object missing required field `([^`]*)`")
_TIME: Final = "Invalid RFC3339 encoded datetime"
_TYPE_DESCRIPTIONS: Final = {
    "str": "a string",
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "array": "a list",
    "object": "a mapping of fields",
}
_STAND_INS: Final[dict[str, object]] = {"str": "", "int": 0, "float": 0, "bool": False, "array": [], "object": {}}
"""A valid stand-in of each type, for faulty values that cannot be left out, such as list items."""


def decoding_faults(encoded: bytes, read: Callable[[bytes], object]) -> tuple[tuple[str, str], ...]:
    """Return the path and message of every fault in a JSON object. The result is empty if the object is valid.

    ``read`` is the decoder that judges the object. It must raise ``WireDecodeError`` for a fault.
    """
    obj = msgspec.json.decode(encoded)
    _, wrong = read_despite_faults(
        obj, lambda whole: read(msgspec.json.encode(whole)), WireDecodeError, lambda e, _: _faults_from_error(obj, e)
    )
    # A fault without a place may have been caused by the stand-in for another fault.
    placed = [fault for fault in wrong if fault.at] or wrong[:1]
    return tuple((path_text(fault.at), fault.sentence) for fault in sorted(placed, key=lambda fault: order(fault.at)))


def _faults_from_error(obj: object, error: WireDecodeError) -> list[RecoverableError]:
    """Translate a decoder's error into faults.

    Each fault has its place in ``obj``, a readable message, and a substitute value with which decoding can go on.
    """
    if isinstance(error.__cause__, QuantityError):
        return list(_quantity_faults(obj, ()))
    match = _PLACED.fullmatch(str(error))
    what, path = (match["what"], match["place"] or "") if match is not None else (str(error), "")
    missing, types = _MISSING.fullmatch(what), _TYPES.fullmatch(what)
    got = types[2] if types is not None else ""
    place = _place_from_path(obj, path, got)
    if missing is not None:
        return [_wrong((*place, missing[1]), "is required", {})]
    value = _value_at(obj, place)
    if types is not None:
        kinds = [kind for kind in types[1].split(" | ") if kind != "null"]
        return [
            _wrong(
                place, _wrong_type_message(kinds, value), _STAND_INS.get(kinds[0]) if "null" not in types[1] else None
            )
        ]
    if what == _TIME:
        return [_wrong(place, f'"{value}" is not a time such as 2026-11-20T12:00:00Z')]
    return [_wrong(place, what[:1].lower() + what[1:])]


def _wrong(place: Place, sentence: str, instead: object = None) -> RecoverableError:
    return RecoverableError(place, sentence, place, instead)


def _wrong_type_message(kinds: list[str], value: object) -> str:
    """Return the message for a value that has none of the types in ``kinds``, with a hint if quoting is the cause."""
    if {"int", "str"} <= set(kinds):
        return "must be a quantity such as 500m or 4Gi"
    wanted = " or ".join(_TYPE_DESCRIPTIONS.get(kind, kind) for kind in kinds)
    if value is None:
        return f"must be {wanted}, not null"
    hint = ""
    if isinstance(value, bool | int | float) and "str" in kinds:
        hint = f' (write "{str(value).lower()}")'
    elif isinstance(value, str) and "int" in kinds and value.lstrip("-").isdigit():
        hint = f" (write {value}, without quotes)"
    elif isinstance(value, str) and "bool" in kinds and value.lower() in {"true", "false"}:
        hint = f" (write {value.lower()}, without quotes)"
    return f"must be {wanted}{hint}"


def _quantity_faults(value: object, place: Place) -> Iterator[RecoverableError]:
    """Yield a fault for each invalid quantity in the resource lists anywhere inside ``value``."""
    if isinstance(value, list):
        for number, item in enumerate(value):
            yield from _quantity_faults(item, (*place, number))
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            if key in _AMOUNTS and isinstance(inner, Mapping):
                yield from _resource_list_faults(inner, (*place, key))
            yield from _quantity_faults(inner, (*place, key))


def _resource_list_faults(listed: Mapping[str, Any], place: Place) -> Iterator[RecoverableError]:
    """Yield a fault for each invalid quantity in one resource list."""
    for name, amount in listed.items():
        if not isinstance(amount, str | int | float):
            continue
        try:
            parse_resource_list({name: amount})
        except WireDecodeError as error:
            yield _wrong((*place, name), str(error).removeprefix(f"{name}: "))


def _place_from_path(obj: object, path: str, got: str) -> Place:
    """Convert the path in a decoder's error message to a place in ``obj``.

    Such a path omits the keys of maps. For each map, this picks the first entry whose value has the type ``got``.
    """
    place: Place = ()
    for field, item in _STEP.findall(path):
        if field:
            place = (*place, field)
        elif item.isdigit():
            place = (*place, int(item))
        else:
            entries = _value_at(obj, place)
            listed = entries.items() if isinstance(entries, Mapping) else ()
            place = (*place, *[key for key, value in listed if _type_name(value) == got][:1])
    return place


def _type_name(value: object) -> str:
    """Return the decoder's name for the type of a value."""
    if value is None:
        return "null"
    return "object" if isinstance(value, dict) else "array" if isinstance(value, list) else type(value).__name__


def _value_at(obj: object, place: Place) -> object:
    """Return the value at ``place`` in ``obj``, or None if there is none."""
    for part in place:
        if isinstance(obj, list) and isinstance(part, int) and part < len(obj):
            obj = obj[part]
        else:
            obj = obj.get(str(part)) if isinstance(obj, dict) else None
    return obj
