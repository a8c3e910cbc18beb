"""Decodes request bodies in protobuf into the JSON form that the rest of the simulated API server uses.

Some kubectl commands, such as `kubectl create deployment`, send built-in kinds as protobuf. Responses are always JSON,
which every client accepts, so there is no encoder.

Protobuf identifies a field only by its number. `protobuf.json`, which tests/sim/apiserver/protobuf_fields.py generates
from Kubernetes' Go sources, has the JSON name and the type for each number:

    "apps.DaemonSetSpec": {"1": "selector *meta.LabelSelector", "4": "minReadySeconds int", ...}

A type is the name of another message, or one of the cases in ``_decode_value``. It can have a prefix: ``*`` for a Go
pointer, ``[]`` for a list, or ``map`` and a space for a map with string keys.

Format: kubernetes.io/docs/reference/using-api/api-concepts/#protobuf-encoding and
protobuf.dev/programming-guides/encoding.
"""

import base64
import json
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import cache
from importlib import resources
from typing import Any, Final

from agent.model.times import rfc3339
from agent.sim.apiserver.resources import Object

MEDIA_TYPE: Final = "application/vnd.kubernetes.protobuf"
_MAGIC_PREFIX: Final = b"k8s\x00"
_PACKAGE_BY_API_VERSION: Final = {
    "v1": "core",
    "apps/v1": "apps",
    "batch/v1": "batch",
    "policy/v1": "policy",
    "rbac.authorization.k8s.io/v1": "rbac",
    "scheduling.k8s.io/v1": "scheduling",
    "authentication.k8s.io/v1": "authentication",
}
"""The first part of a message's name in `protobuf.json`. The generator's ``PACKAGES`` must include each of them."""

# The field numbers of the messages that are not in `protobuf.json`. The envelope is Go's ``runtime.Unknown``.
_ENVELOPE_TYPE_META: Final = 1
_ENVELOPE_OBJECT: Final = 2
_TYPE_META_API_VERSION: Final = 1
_TYPE_META_KIND: Final = 2
_MAP_ENTRY_KEY: Final = 1
_MAP_ENTRY_VALUE: Final = 2
_QUANTITY_TEXT: Final = 1
_RAW_JSON: Final = 1
_TIME_SECONDS: Final = 1
_INT_OR_STRING_IS_STRING: Final = 1
_INT_OR_STRING_INT: Final = 2
_INT_OR_STRING_STRING: Final = 3

# The wire types, which say how long a field's value is.
_VARINT: Final = 0
_FIXED64: Final = 1
_LENGTH_PREFIXED: Final = 2
_FIXED32: Final = 5
_LENGTH_BY_WIRE_TYPE: Final = {_FIXED64: 8, _FIXED32: 4}

_INT64_SIGN_BIT: Final = 1 << 63
_MAX_VARINT_BYTES: Final = 10


def decode_object(body: bytes) -> Object:
    """Decode a Kubernetes object from protobuf. Raises ``ValueError`` if it is malformed or of an unknown kind."""
    if not body.startswith(_MAGIC_PREFIX):
        raise ValueError("it does not begin as an object does")
    envelope = dict(_read_fields(body.removeprefix(_MAGIC_PREFIX)))
    type_meta = dict(_read_fields(envelope.get(_ENVELOPE_TYPE_META, b"")))
    api_version = type_meta.get(_TYPE_META_API_VERSION, b"").decode()
    kind = type_meta.get(_TYPE_META_KIND, b"").decode()

    if kind == "DeleteOptions":
        message_name = "meta.DeleteOptions"  # the same message in every API group
    else:
        message_name = f"{_PACKAGE_BY_API_VERSION.get(api_version, '')}.{kind}"
    if message_name not in _field_table():
        raise ValueError(f"{api_version} {kind} is not known here as protobuf")
    fields = _decode_message(message_name, envelope.get(_ENVELOPE_OBJECT, b""))
    return {"apiVersion": api_version, "kind": kind} | fields


@cache
def _field_table() -> dict[str, dict[str, str]]:
    """Return the table in `protobuf.json`: for each message, the name and type of each field, by field number."""
    table_file = resources.files("agent.sim.apiserver").joinpath("protobuf.json")
    table: dict[str, dict[str, str]] = json.loads(table_file.read_bytes())
    return table


def _read_fields(data: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the number and raw value (an int or bytes) of each field of a protobuf message."""
    offset = 0
    while offset < len(data):
        tag, offset = _read_varint(data, offset)
        field_number = tag >> 3
        wire_type = tag & 0b111

        if wire_type == _VARINT:
            value, offset = _read_varint(data, offset)
            if value >= _INT64_SIGN_BIT:
                value -= 2 * _INT64_SIGN_BIT  # a negative number, in two's complement
            yield field_number, value
            continue

        if wire_type == _LENGTH_PREFIXED:
            length, offset = _read_varint(data, offset)
        elif wire_type in _LENGTH_BY_WIRE_TYPE:
            length = _LENGTH_BY_WIRE_TYPE[wire_type]
        else:
            raise ValueError(f"there is no wire type {wire_type}")
        if offset + length > len(data):
            raise ValueError("it ends too early")
        yield field_number, data[offset : offset + length]
        offset += length


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Read the varint at the offset, and return its value and the offset after it.

    Each byte has seven bits of the value, the lowest bits first. Its high bit is set if another byte follows.
    """
    value = 0
    for index, byte in enumerate(data[offset : offset + _MAX_VARINT_BYTES]):
        value |= (byte & 0x7F) << (7 * index)
        is_last_byte = not byte & 0x80
        if is_last_byte:
            return value, offset + index + 1
    raise ValueError("it ends too early")


def _decode_message(message_name: str, data: bytes) -> Object:
    """Decode a protobuf message into its JSON form, skipping unknown fields."""
    obj: Object = {}
    for field_number, raw_value in _read_fields(data):
        declaration = _field_table()[message_name].get(str(field_number))
        if declaration is None:
            continue
        name, _, field_type = declaration.partition(" ")

        # A map or a list is sent as the same field again and again, once for each entry.
        if field_type.startswith("map "):
            entry = dict(_read_fields(raw_value))
            value = _decode_value(field_type.removeprefix("map "), entry.get(_MAP_ENTRY_VALUE, b""))
            key = entry.get(_MAP_ENTRY_KEY, b"").decode()
            obj.setdefault(name, {})[key] = value
            continue
        if field_type.startswith("[]"):
            item = _decode_value(field_type.removeprefix("[]"), raw_value)
            obj.setdefault(name, []).append(item)
            continue

        value = _decode_value(field_type.removeprefix("*"), raw_value)
        is_pointer = field_type.startswith("*")
        if not name:
            # An embedded Go struct has no name in JSON; its fields are inlined.
            obj |= value
        elif value or is_pointer or isinstance(value, dict):
            # Go encodes non-pointer fields even when they are unset, so their zero values are left out here.
            obj[name] = value
    return obj


def _decode_value(value_type: str, raw_value: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Convert a field's raw value into its JSON form. ``value_type`` is a type in `protobuf.json`, without prefix."""
    match value_type:
        case "int":
            return raw_value
        case "bool":
            return bool(raw_value)
        case "string":
            return raw_value.decode()
        case "bytes":
            return base64.b64encode(raw_value).decode()
        case "Quantity":
            fields = dict(_read_fields(raw_value))
            return fields.get(_QUANTITY_TEXT, b"").decode()
        case "Raw":
            fields = dict(_read_fields(raw_value))
            return json.loads(fields.get(_RAW_JSON) or b"null")
        case "Time":
            fields = dict(_read_fields(raw_value))
            seconds = fields.get(_TIME_SECONDS)
            return rfc3339(datetime.fromtimestamp(seconds, UTC)) if seconds is not None else None
        case "IntOrString":
            fields = dict(_read_fields(raw_value))
            if fields.get(_INT_OR_STRING_IS_STRING):
                return fields.get(_INT_OR_STRING_STRING, b"").decode()
            return fields.get(_INT_OR_STRING_INT, 0)
        case _:
            return _decode_message(value_type, raw_value)
