"""Writes and reads the record of observe mode (`joinery run --dry-run`): what each plan would have done."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from agent.model.actions import Action
from agent.model.plan import Plan, Snapshot
from agent.report.records.dry_run_totals import Line, record_line
from agent.report.records.jsonl_file import REPEAT_AFTER, Record, read_lines
from agent.report.records.log_and_events import Publisher

MOST_BYTES: Final = 8 << 20


class Observing:
    """A publisher that records what each plan would do, and forwards everything to another publisher."""

    def __init__(self, publisher: Publisher, path: Path, most_bytes: int = MOST_BYTES) -> None:
        self._publisher = publisher
        self._record = Record[Line](path, "what was observed", most_bytes)
        self._last: Line | None = None

    def publish(self, snapshot: Snapshot, plan: Plan, started: tuple[Action, ...]) -> None:
        """Pass the cycle on to the wrapped publisher, and append the plan's decisions to the record.

        Unchanged decisions are appended again only after ``REPEAT_AFTER``.
        """
        self._publisher.publish(snapshot, plan, started)
        observed = record_line(snapshot, plan, self._last)
        # The last line is in the future if the clock has been set back.
        news = self._last is None or not observed.same(self._last) or abs(observed.at - self._last.at) >= REPEAT_AFTER
        if news and self._record.append(observed):
            self._last = observed

    def completed(self, actions: Iterable[Action]) -> None:
        """Forward the actions that have succeeded."""
        self._publisher.completed(actions)

    def waiting(self, sentence: str) -> None:
        """Forward the reason why no decision is possible."""
        self._publisher.waiting(sentence)


def read(path: Path) -> tuple[list[Line], int]:
    """Return the record's lines, oldest first, and the number of unreadable lines. Raises ``OSError``."""
    return read_lines(path, Line)
