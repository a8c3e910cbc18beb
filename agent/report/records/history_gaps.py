"""Finds the periods that are missing from the daemon's history, so that no report mistakes them for quiet times.

A running daemon writes a line at regular intervals. So there is a gap where two lines are more than ``MAX_LINE_GAP``
apart, and at every restart.

Each control-plane node keeps its own history. A gap therefore says nothing about the cluster: another daemon may have
been the leader meanwhile, or this one may have kept working with a full disk.
"""

from collections.abc import Sequence
from datetime import datetime
from itertools import pairwise
from typing import Literal, Protocol

import msgspec

from agent.report.records.jsonl_file import MAX_LINE_GAP


class Line(Protocol):
    """The fields of a line of the history that show gaps."""

    @property
    def at(self) -> datetime:
        """When the line was written."""

    @property
    def down_since(self) -> datetime | None:
        """When the previous process wrote its last line. None except in the first line after a restart."""


class Gap(msgspec.Struct, frozen=True):
    """A period whose events may be missing from the history."""

    began: datetime
    ended: datetime | None
    """None if the history ends with this gap."""
    reason: Literal["Restart", "NotWritten"]
    """Restart means that a new process wrote the next line. The old one may have lost its last events."""


def gaps_between(lines: Sequence[Line]) -> list[Gap]:
    """Return the gaps between the lines, which must be in time order."""
    gaps: list[Gap] = []
    for before, line in pairwise(lines):
        if line.down_since is not None:
            gaps.append(Gap(before.at, line.at, "Restart"))
        elif line.at - before.at > MAX_LINE_GAP:
            gaps.append(Gap(before.at, line.at, "NotWritten"))
    return gaps


def gaps_until(lines: Sequence[Line], now: datetime) -> list[Gap]:
    """Return the gaps between the lines, and one after the last line if the next is overdue."""
    gaps = gaps_between(lines)
    if lines and now - lines[-1].at > MAX_LINE_GAP:
        gaps.append(Gap(lines[-1].at, None, "NotWritten"))
    return gaps
