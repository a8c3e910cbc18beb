"""Writes and reads the dry-run record: what each plan of `joinery run --dry-run` would have done.

A dry run changes nothing in the cluster, so this file is what `joinery report` later uses to show which nodes Joinery
would have launched and removed. ``dry_run_totals`` defines its lines.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from agent.model.actions import Action
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Plan
from agent.report.records.dry_run_totals import DryRunLine, line_for_plan
from agent.report.records.jsonl_file import REPEAT_LINE_AFTER, JsonlFile, read_lines
from agent.report.records.log_and_events import Publisher

MAX_FILE_BYTES: Final = 8 << 20
"""The size at which the file is rotated: 8 MiB."""


class DryRunRecorder:
    """A publisher that records what each plan would do, and forwards everything to another publisher."""

    def __init__(self, publisher: Publisher, path: Path, max_bytes: int = MAX_FILE_BYTES) -> None:
        self._publisher = publisher
        self._file = JsonlFile[DryRunLine](path, "the dry run's decisions", max_bytes)
        self._last_written: DryRunLine | None = None

    def publish(self, snapshot: Snapshot, plan: Plan, started: tuple[Action, ...]) -> None:
        """Pass the cycle on to the wrapped publisher, and append the plan's decisions to the record."""
        self._publisher.publish(snapshot, plan, started)
        line = line_for_plan(snapshot, plan, self._last_written)
        if self._should_write(line) and self._file.append(line):
            self._last_written = line

    def _should_write(self, line: DryRunLine) -> bool:
        """Return whether the decisions have changed, or are due to be repeated to show that the daemon is running."""
        if self._last_written is None or not line.equals_except_time(self._last_written):
            return True
        # abs(), because the last line is in the future if the clock has been set back.
        return abs(line.at - self._last_written.at) >= REPEAT_LINE_AFTER

    def completed(self, actions: Iterable[Action]) -> None:
        """Forward the actions that have succeeded."""
        self._publisher.completed(actions)

    def waiting(self, sentence: str) -> None:
        """Forward the reason why no decision is possible."""
        self._publisher.waiting(sentence)


def read_dry_run_lines(path: Path) -> tuple[list[DryRunLine], int]:
    """Return the record's lines, oldest first, and the number of unreadable lines. Raises ``OSError``."""
    return read_lines(path, DryRunLine)
