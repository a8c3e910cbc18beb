"""Defines the *records* in the NodeClaim annotation joinery.sh/data, which name the data on the node's disks.

Some data shows only through the pod that uses it. Its record blocks the node's removal after that pod is gone.

A record is one of these strings. They are stored, so do not change their format:

    folder:NAMESPACE/KIND/NAME:PATH    a workload's hostPath directory; NAME, or KIND and NAME, may be missing
    claim:NAMESPACE/NAME               the hostPath PersistentVolume of this PersistentVolumeClaim (PVC)
    volume:NAME                        a retained PersistentVolume that has lost its PVC
    copies:DRIVER                      replicas that this CSI driver may keep on the node
    forgotten                          whatever is on an adopted instance
    unreadable                         stands for an annotation that could not be parsed
"""

from datetime import datetime
from enum import StrEnum
from typing import NamedTuple

import msgspec

from agent.core.state.disposable_annotations import DataOwner
from agent.model import names
from agent.model.kubernetes import NodeClaim
from agent.model.times import parse_time


class RecordKind(StrEnum):
    """The part of a record before its first colon."""

    DIRECTORY = "folder"
    PVC = "claim"
    RETAINED_VOLUME = "volume"
    REPLICAS = "copies"
    ADOPTED_INSTANCE = "forgotten"
    """This is the whole record. A cluster that was restored from a backup does not know the instance's volumes."""


class Record(NamedTuple):
    """A parsed record."""

    text: str
    """The record as it is stored."""
    kind: str
    """A ``RecordKind``, or a kind that this release does not know."""
    subject: str
    """The part after the first colon."""
    owner: DataOwner
    """The workload that wrote to ``directory``. It has no meaning for other kinds of record."""
    directory: str
    """The path in a ``DIRECTORY`` record, else ""."""


def recorded_data(claim: NodeClaim) -> dict[str, datetime | None]:
    """Return the NodeClaim's records, each with the time since which no pod uses the data, or None if one does."""
    annotation = claim.meta.annotations.get(names.OBSERVED_DATA)
    if not annotation:
        return {}
    try:
        records = msgspec.json.decode(annotation, type=dict[str, str | None])
    except msgspec.DecodeError:
        # There was data, and nobody has said that it may be lost. A record of an unknown kind counts as data.
        return {"unreadable": None}
    return {record: parse_time(unused_since or "") for record, unused_since in records.items()}


def directory_record(owner: DataOwner, directory: str) -> str:
    """Return the record for a workload's hostPath directory."""
    return f"{RecordKind.DIRECTORY}:{owner.namespace}/{owner.kind}/{owner.name}:{directory}"


def pvc_record(pvc_key: str) -> str:
    """Return the record for the hostPath PersistentVolume of the PVC with this ``namespace/name``."""
    return f"{RecordKind.PVC}:{pvc_key}"


def retained_volume_record(volume_name: str) -> str:
    return f"{RecordKind.RETAINED_VOLUME}:{volume_name}"


def parse_record(text: str) -> Record:
    """Split a stored record into its parts. Any string is accepted."""
    kind, _, subject = text.partition(":")
    owner_text, _, path = subject.partition(":")
    namespace, _, kind_and_name = owner_text.partition("/")
    owner_kind, _, name_and_rest = kind_and_name.partition("/")
    name = name_and_rest.partition("/")[0]
    directory = path if kind == RecordKind.DIRECTORY else ""
    return Record(text, kind, subject, DataOwner(namespace, owner_kind, name), directory)
