"""Finds the latest timestamp in a set of objects, as an estimate of when they were exported from their cluster.

A plan from files needs a current time, for example to tell how old a node is, and the files may be days old.

An object is either a dict or, as an item of a large JSON List, still undecoded. For speed, an undecoded object's status
is searched as text. Both ways must find the same timestamps, which
``test_newest_timestamp_is_the_same_for_an_object_alone_and_in_a_json_list`` checks.
"""

import re
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final

import msgspec

from agent.model import names
from agent.model.times import parse_time


class _Metadata(msgspec.Struct, rename="camel"):
    creation_timestamp: Any = None
    deletion_timestamp: Any = None
    annotations: Any = None


class _TimestampedObject(msgspec.Struct):
    """The parts of an object that contain timestamps."""

    metadata: _Metadata | None = None
    status: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)


_decoder: Final = msgspec.json.Decoder(_TimestampedObject)
_POSSIBLE_TIMESTAMP: Final = re.compile(rb'"([0-9]{4}-[0-9]{2}-[0-9]{2}[Tt][^"]*)"(?!\s*:)')
"""Matches a string value (not a key) that may be a timestamp, in JSON without escapes."""


def latest_timestamp(objects: Iterable[Mapping[str, Any] | msgspec.Raw]) -> datetime | None:
    """Return the latest timestamp in the objects, or None if they have none.

    Considers creation times, deletion times, interruption notices and all times in a status. Specs and other
    annotations are ignored: their dates, such as a certificate's expiry, do not show the current time.
    """
    candidates: set[str] = set()  # strings that may be timestamps
    for obj in objects:
        if isinstance(obj, msgspec.Raw):
            _collect_from_json(obj, candidates)
        else:
            _collect_from_mapping(obj, candidates)
    times = (parse_time(text) for text in candidates)
    return max((time for time in times if time is not None), default=None)


def _collect_from_mapping(obj: Mapping[str, Any], candidates: set[str]) -> None:
    """Add the possible timestamps in a decoded object's metadata and status to ``candidates``."""
    fields = obj.get("metadata")
    if isinstance(fields, Mapping):
        metadata = _Metadata(
            creation_timestamp=fields.get("creationTimestamp"),
            deletion_timestamp=fields.get("deletionTimestamp"),
            annotations=fields.get("annotations"),
        )
        _collect_from_metadata(metadata, candidates)
    _collect_all_strings(obj.get("status"), candidates)


def _collect_from_json(raw: msgspec.Raw, candidates: set[str]) -> None:
    """Add the possible timestamps in an undecoded object's metadata and status to ``candidates``."""
    try:
        obj = _decoder.decode(raw)
        status_json = bytes(obj.status)
        if b"\\" in status_json:  # the pattern cannot handle escapes
            _collect_all_strings(msgspec.json.decode(status_json), candidates)
        else:
            candidates.update(map(bytes.decode, _POSSIBLE_TIMESTAMP.findall(status_json)))
    except msgspec.MsgspecError:  # the object's own decoder reports this error
        return
    if obj.metadata is not None:
        _collect_from_metadata(obj.metadata, candidates)


def _collect_from_metadata(metadata: _Metadata, candidates: set[str]) -> None:
    annotations = metadata.annotations
    interruption_time = annotations.get(names.INTERRUPTION) if isinstance(annotations, dict) else None
    values = (metadata.creation_timestamp, metadata.deletion_timestamp, interruption_time)
    candidates.update(value for value in values if isinstance(value, str))


def _collect_all_strings(status: object, candidates: set[str]) -> None:
    """Add every string value in a status, at any depth, to ``candidates``."""
    stack = [status]
    while stack:
        value = stack.pop()
        if isinstance(value, str):
            candidates.add(value)
        elif isinstance(value, dict):
            stack.extend(value.values())
        elif isinstance(value, list):
            stack.extend(value)
