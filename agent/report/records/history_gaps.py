"""Finds the periods that the history lacks, so that no report takes them for quiet times.

Each control-plane node keeps its own history. A gap therefore says nothing about the cluster: another daemon may have
led meanwhile, or this one may have worked with a full disk.
"""

from collections.abc import Sequence
from datetime import datetime
from itertools import pairwise
from typing import Literal, Protocol

import msgspec

from agent.report.records.jsonl_file import LONGEST_GAP


class Line(Protocol):
    """The fields of a line of the history that show gaps."""

    @property
    def at(self) -> datetime:
        """When the line was written."""

    @property
    def down_since(self) -> datetime | None:
        """In the first line of a process, when the process before it wrote its last line."""


class Gap(msgspec.Struct, frozen=True):
    """A period of which the history may lack events."""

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
        elif line.at - before.at > LONGEST_GAP:
            gaps.append(Gap(before.at, line.at, "NotWritten"))
    return gaps


def gaps_until(lines: Sequence[Line], now: datetime) -> list[Gap]:
    """Return the gaps between the lines, and one after the last line if the next is overdue."""
    gaps = gaps_between(lines)
    if lines and now - lines[-1].at > LONGEST_GAP:
        gaps.append(Gap(lines[-1].at, None, "NotWritten"))
    return gaps
