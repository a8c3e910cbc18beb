"""Forwards the names of ``agent.core.lifecycle.backoff``, most of them to ``launch_backoff``."""

from datetime import timedelta

from agent.core.state.backoffs import BackoffKind, doubled
from agent.model.old_python_names import keep_old_names

FIRST = BackoffKind.LAUNCH.first
LONGEST = BackoffKind.LAUNCH.longest


def pause(tries: int, first: timedelta = FIRST, longest: timedelta = LONGEST) -> timedelta:
    """Return the delay after ``tries`` failures in a row."""
    return doubled(first, longest, tries)


keep_old_names(
    globals(),
    FORGOTTEN="agent.core.state.backoffs:FORGOTTEN",
    MOST="agent.core.state.backoffs:MOST",
    in_force="agent.core.state.backoffs:remembered",
    STEADY="agent.core.lifecycle.failed_launches:STEADY",
    NOT_WANTED="agent.core.lifecycle.failed_launches:NOT_WANTED",
    backoffs="agent.core.lifecycle.launch_backoff:updated_backoffs",
    held_back="agent.core.lifecycle.launch_backoff:held_back",
    need_of="agent.core.lifecycle.launch_backoff:need_of",
    next_at="agent.core.lifecycle.launch_backoff:next_at",
)
