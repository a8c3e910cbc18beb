"""Finds the latest timestamp in a set of objects."""

import re
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final

import msgspec

from agent.model import names
from agent.model.times import parse_time

_KEYS: Final = ("creationTimestamp", "deletionTimestamp", "annotations")


class _Metadata(msgspec.Struct, rename="camel"):
    creation_timestamp: Any = None
    deletion_timestamp: Any = None
    annotations: Any = None


class _Dated(msgspec.Struct):
    """The parts of an object that contain timestamps."""

    metadata: _Metadata | None = None
    status: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)


_decoder: Final = msgspec.json.Decoder(_Dated)
_IN_JSON: Final = re.compile(rb'"([0-9]{4}-[0-9]{2}-[0-9]{2}[Tt][^"]*)"(?!\s*:)')
"""Matches a string value (not a key) that may be a timestamp, in JSON without escapes."""


def latest_timestamp(objects: Iterable[Mapping[str, Any] | msgspec.Raw]) -> datetime | None:
    """Return the latest timestamp in the objects, or None if they have none.

    Considers creation times, deletion times, interruption notices and all times in a status. Specs and other
    annotations are ignored: their dates, such as a certificate's expiry, do not show the current time.
    """
    texts: set[str] = set()
    for obj in objects:
        if isinstance(obj, msgspec.Raw):
            _collect_raw(obj, texts)
        else:
            metadata = obj.get("metadata")
            stamps = (metadata.get(key) for key in _KEYS) if isinstance(metadata, Mapping) else ()
            _collect_metadata(_Metadata(*stamps), texts)
            _collect_strings(obj.get("status"), texts)
    return max((found for text in texts if (found := parse_time(text)) is not None), default=None)


def _collect_raw(raw: msgspec.Raw, texts: set[str]) -> None:
    """Add the possible timestamps in an undecoded object's metadata and status to ``texts``."""
    try:
        dated = _decoder.decode(raw)
        status = bytes(dated.status)
        if b"\\" in status:
            _collect_strings(msgspec.json.decode(status), texts)
        else:
            texts.update(map(bytes.decode, _IN_JSON.findall(status)))
    except msgspec.MsgspecError:  # the object's reader reports this fault
        return
    if dated.metadata is not None:
        _collect_metadata(dated.metadata, texts)


def _collect_metadata(metadata: _Metadata, texts: set[str]) -> None:
    noticed = metadata.annotations.get(names.INTERRUPTION) if isinstance(metadata.annotations, dict) else None
    stamps = (metadata.creation_timestamp, metadata.deletion_timestamp, noticed)
    texts.update(text for text in stamps if isinstance(text, str))


def _collect_strings(status: object, texts: set[str]) -> None:
    """Add every string in a status, at any depth, to ``texts``."""
    waiting = [status]
    while waiting:
        value = waiting.pop()
        if isinstance(value, str):
            texts.add(value)
        elif isinstance(value, dict):
            waiting.extend(value.values())
        elif isinstance(value, list):
            waiting.extend(value)
