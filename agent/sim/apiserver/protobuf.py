"""Decodes objects that kubectl sends as protobuf, as `kubectl create deployment` does, into their JSON form.

Format: kubernetes.io/docs/reference/using-api/api-concepts/#protobuf-encoding. `protobuf.json` lists the fields and is
written by tests/sim/apiserver/protobuf_fields.py. Responses are always JSON, which every client accepts.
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

MEDIA: Final = "application/vnd.kubernetes.protobuf"
_MAGIC: Final = b"k8s\x00"
_PACKAGES: Final = {
    "v1": "core",
    "apps/v1": "apps",
    "batch/v1": "batch",
    "policy/v1": "policy",
    "rbac.authorization.k8s.io/v1": "rbac",
    "scheduling.k8s.io/v1": "scheduling",
    "authentication.k8s.io/v1": "authentication",
}
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_SIGN: Final = 1 << 63


def decoded(body: bytes) -> Object:
    """Decode a Kubernetes object from protobuf. Raises ``ValueError`` if it is malformed or of an unknown kind."""
    if not body.startswith(_MAGIC):
        raise ValueError("it does not begin as an object does")
    envelope = dict(_fields(body[len(_MAGIC) :]))
    about = dict(_fields(envelope.get(1, b"")))
    version, kind = (about.get(number, b"").decode() for number in (1, 2))
    name = f"{_PACKAGES.get(version, '')}.{kind}"
    message = "meta.DeleteOptions" if kind == "DeleteOptions" else name
    if message not in _messages():
        raise ValueError(f"{version} {kind} is not known here as protobuf")
    return {"apiVersion": version, "kind": kind} | _decode_message(message, envelope.get(2, b""))


@cache
def _messages() -> dict[str, dict[str, str]]:
    """Return the table in `protobuf.json`: for each message, the name and type of each field, by field number."""
    found: dict[str, dict[str, str]] = json.loads(
        resources.files("agent.sim.apiserver").joinpath("protobuf.json").read_bytes()
    )
    return found


def _fields(data: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the number and raw value (an int or bytes) of each field of a protobuf message."""
    at = 0
    while at < len(data):
        tag, at = _read_varint(data, at)
        kind = tag & 7
        if kind == _VARINT:
            value, at = _read_varint(data, at)
            yield tag >> 3, value - 2 * _SIGN if value >= _SIGN else value
            continue
        length = {_FIXED64: 8, _FIXED32: 4}.get(kind, 0)
        if kind == _BYTES:
            length, at = _read_varint(data, at)
        elif not length:
            raise ValueError(f"there is no wire type {kind}")
        if at + length > len(data):
            raise ValueError("it ends too early")
        yield tag >> 3, data[at : at + length]
        at += length


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Read the varint at offset ``at``, and return its value and the offset after it."""
    value = shift = 0
    while at < len(data) and shift < 70:  # noqa: PLR2004 - a varint has at most ten bytes of seven bits
        value |= (data[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if data[at - 1] < 0x80:  # noqa: PLR2004 - the high bit is clear in the last byte
            return value, at
    raise ValueError("it ends too early")


def _decode_message(message: str, data: bytes) -> Object:
    """Decode a protobuf message of the named type into its JSON form, skipping unknown fields."""
    found: Object = {}
    for number, value in _fields(data):
        written = _messages()[message].get(str(number))
        if written is None:
            continue
        name, _, kind = written.partition(" ")
        if kind.startswith("map "):
            entry = dict(_fields(value))
            found.setdefault(name, {})[entry.get(1, b"").decode()] = _decode_value(kind[4:], entry.get(2, b""))
        elif kind.startswith("[]"):
            found.setdefault(name, []).append(_decode_value(kind[2:], value))
        elif not name:
            # An embedded Go struct has no name in JSON; its fields are inlined.
            found |= _decode_value(kind.removeprefix("*"), value)
        elif (item := _decode_value(kind.removeprefix("*"), value)) or kind.startswith("*") or isinstance(item, dict):
            # Go encodes non-pointer fields even when they are unset, so their zero values are left out here.
            found[name] = item
    return found


def _decode_value(kind: str, value: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Convert the raw value of a field of type ``kind`` into its JSON form."""
    match kind:
        case "int":
            return value
        case "bool":
            return bool(value)
        case "string":
            return value.decode()
        case "bytes":
            return base64.b64encode(value).decode()
        case "Quantity":
            return dict(_fields(value)).get(1, b"").decode()
        case "Raw":
            return json.loads(dict(_fields(value)).get(1) or b"null")
        case "Time":
            seconds = dict(_fields(value)).get(1)
            return rfc3339(datetime.fromtimestamp(seconds, UTC)) if seconds is not None else None
        case "IntOrString":
            either = dict(_fields(value))
            return either.get(3, b"").decode() if either.get(1) else either.get(2, 0)
        case _:
            return _decode_message(kind, value)
