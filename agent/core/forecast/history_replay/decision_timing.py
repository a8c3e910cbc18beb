"""Says when a replay of recorded pods next runs the daemon's decision (see ``replay``).

A *search* is a decision that also looks for nodes to consolidate. An *ordinary decision* skips that, and is faster.

* At most one search is scheduled at a time: the earliest that was requested.
* Each search starts a pause. A search that is requested during the pause is postponed until its end.
* Pauses do not delay ordinary decisions, so those take care of pending pods and empty nodes.
"""

from datetime import datetime, timedelta
from typing import Final

from agent.core.forecast.history_replay.event_queue import EventKind, EventQueue

_MIN_SEARCH_INTERVAL: Final = timedelta(seconds=30)
PAUSE_AFTER_FUTILE_SEARCH: Final = timedelta(minutes=4)
"""The pause after a search that had candidates for consolidation, but removed none. Those take most of the run time.

Consolidation happens that much later, which adds up to 2% to the bill of a cluster whose pods change often.
"""
_MIN_RETRY_DELAY: Final = timedelta(seconds=30)
"""The shortest time until an ordinary decision retries what the last decision has left undone."""


class DecisionTiming:
    """Schedules the events ``SEARCH`` and ``DECIDE``."""

    def __init__(self, events: EventQueue, pause_after_futile_search: timedelta) -> None:
        self._events = events
        self._pause_after_futile_search = pause_after_futile_search
        self._paused_until = events.now
        self._next_search_at: datetime | None = None

    def request_search(self, time: datetime) -> None:
        """Schedule a search at ``time`` or after the pause, unless an earlier one is already scheduled."""
        time = max(time, self._paused_until)
        if self._next_search_at is None or time < self._next_search_at:
            self._next_search_at = time
            self._events.schedule(time, EventKind.SEARCH)

    def take_due_search(self) -> bool:
        """Return whether the scheduled search is due. If so, it no longer counts as scheduled.

        A ``SEARCH`` event alone does not say so, because it remains in the queue after an earlier search supersedes it.
        """
        if self._next_search_at is None or self._next_search_at > self._events.now:
            return False
        self._next_search_at = None
        return True

    def start_pause(self, *, was_search_futile: bool) -> None:
        """Postpone the searches that are requested from now on. One that is already scheduled still runs."""
        pause = self._pause_after_futile_search if was_search_futile else _MIN_SEARCH_INTERVAL
        self._paused_until = self._events.now + pause

    def decide_now(self) -> None:
        """Schedule an ordinary decision for the present time."""
        self._events.schedule(self._events.now, EventKind.DECIDE)

    def schedule_retry(self, not_before: datetime) -> None:
        """Schedule an ordinary decision for work that a limit or a disruption budget has held back."""
        self._events.schedule(max(not_before, self._events.now + _MIN_RETRY_DELAY), EventKind.DECIDE)
