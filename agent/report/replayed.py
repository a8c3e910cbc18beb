"""The summary of a replay, which `joinery report` writes to a file and the status page shows.

The command spends the time and memory that a replay needs. The daemon only reads this small file.
"""

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from agent.core.forecast.replay import Replay
from agent.kube.private_file import FileError, Owner, read_private, write_private
from agent.model.reasons import system_reason
from agent.report.json_text import dollars
from agent.report.weeks import DAY, HOUR

NAME: Final = "replayed.json"
"""The file's name. It is in the same folder as the demand record."""
MOST_BYTES: Final = 1 << 20
"""A larger file cannot be one that Joinery wrote, and is ignored."""


class Day(msgspec.Struct, frozen=True, rename="camel"):
    """The cost of all nodes on one UTC day, or on the part of it that was replayed."""

    at: datetime
    cost: float
    """In dollars, with the manifests as they were."""
    edited: float
    """In dollars, with the edits."""


class Replayed(msgspec.Struct, frozen=True, rename="camel"):
    """The summary of a replay for the status page."""

    edits: str
    """What was edited, in a few words."""
    began: datetime
    ended: datetime
    days: tuple[Day, ...]
    longer_wait_seconds: float = 0
    """How much longer the median pod waits for its node."""
    unserved: int = 0
    """How many more pods end up without a node with the edits than without them."""

    @property
    def cost(self) -> float:
        """The total cost with the manifests as they were."""
        return sum(day.cost for day in self.days)

    @property
    def edited(self) -> float:
        """The total cost with the edits."""
        return sum(day.edited for day in self.days)


def summarize_replays(edits: str, before: Replay, after: Replay, fixed_per_hour: Sequence[int]) -> Replayed:
    """Return a summary that compares two replays day by day, for the status page.

    Args:
        edits: A short description of the edits.
        before: The replay with the current manifests.
        after: The replay with the edited manifests.
        fixed_per_hour: What the nodes that Joinery did not launch cost, in nano-dollars per hour. The first value
            is without the edits, the second with them.
    """
    old, new, days = dict(before.days), dict(after.days), []
    for day in sorted(old.keys() | new.keys()):
        hours = (min(day + DAY, after.ended) - max(day, after.began)) / HOUR
        fixed, edited = (per_hour * hours for per_hour in fixed_per_hour)
        days.append(Day(day, dollars(old.get(day, 0) + fixed), dollars(new.get(day, 0) + edited)))
    waits, unserved = after.median_wait - before.median_wait, max(0, after.unserved - before.unserved)
    return Replayed(edits, after.began, after.ended, tuple(days), waits, unserved)


def publish(replay: Replayed, record: Path) -> Path:
    """Write the replay summary to a file for the daemon to read, and return that file's path.

    The file is put in the same folder as ``record``, and gets the same owner. Raises ``FileError`` on failure.
    """
    path = record.with_name(NAME)
    try:
        owner = record.stat()
    except OSError as error:
        raise FileError(f"{record} cannot be read: {system_reason(error)}") from error
    write_private(path, msgspec.json.encode(replay).decode(), Owner(owner.st_uid, owner.st_gid))
    return path


class Published:
    """Reads the replay summary that `joinery report` has written, and caches it until the file changes."""

    def __init__(self, record: Path) -> None:
        self._path = record.with_name(NAME)
        self._cached: tuple[int, Replayed | None] = (0, None)

    def last(self) -> Replayed | None:
        """Return the published replay, or None if the file is missing, too large or unreadable."""
        try:
            status = self._path.stat()
        except OSError:
            return None
        if status.st_mtime_ns != self._cached[0]:
            self._cached = (status.st_mtime_ns, self._read_file() if status.st_size <= MOST_BYTES else None)
        return self._cached[1]

    def _read_file(self) -> Replayed | None:
        """Read and decode the replay file. Returns None if that fails."""
        try:
            return msgspec.json.decode(read_private(self._path) or "", type=Replayed)
        except (FileError, msgspec.MsgspecError):
            return None
