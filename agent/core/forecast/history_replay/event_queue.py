"""Holds the future events of a replay of recorded pods (see ``replay``), and the simulated clock.

A *search* is a decision of the daemon that also looks for nodes to consolidate. Searches are slow, so at most one is
scheduled at a time, and each is followed by a pause.
"""

from datetime import datetime, timedelta
from enum import Enum, auto
from heapq import heappop, heappush
from itertools import count
from typing import Final, NamedTuple

EVENT_BATCH_WINDOW: Final = timedelta(seconds=10)
"""Events within this time after the first one are handled together, and share one decision."""


class EventKind(Enum):
    POD_CREATED = auto()
    POD_ENDED = auto()
    RELEASE_RESERVATION = auto()
    """A new node has joined, so the capacity that it reserves for the pods of removed nodes is released."""
    DRAIN_NODE = auto()
    CHECK_IF_EMPTY = auto()
    """The consolidateAfter of a node that was empty has run out."""
    TIME_WINDOW_CHANGED = auto()
    """The closing time of a pool, or a time window of its headroom, begins or ends."""
    DECIDE = auto()
    SEARCH = auto()


class Event(NamedTuple):
    time: datetime
    sequence: int
    """Makes the heap return simultaneous events in the order in which they were scheduled."""
    kind: EventKind
    subject: str
    """The pod's key or the node's name, or "" if the event concerns the whole cluster."""


class EventQueue:
    """The events that are still to happen, the earliest first."""

    def __init__(self, began: datetime) -> None:
        """Start the clock at ``began``, with no events."""
        self.now = began
        """The simulated time. Only ``pop_batch`` advances it."""
        self._heap: list[Event] = []
        self._sequence = count()
        self._next_search_at: datetime | None = None
        """None if no search is scheduled."""
        self._no_search_before = began

    def schedule(self, time: datetime, kind: EventKind, subject: str = "") -> None:
        """Add an event. One in the past is due at once. For a search, use ``schedule_search``."""
        heappush(self._heap, Event(time, next(self._sequence), kind, subject))

    def has_event_before(self, time: datetime) -> bool:
        """Return whether an event is scheduled for an earlier time than this."""
        return bool(self._heap) and self._heap[0].time < time

    def pop_batch(self) -> list[Event]:
        """Remove and return the next event and those within ``EVENT_BATCH_WINDOW`` of it.

        Advance the clock to the last of them.
        """
        batch_end = self._heap[0].time + EVENT_BATCH_WINDOW
        batch: list[Event] = []
        while self._heap and self._heap[0].time <= batch_end:
            event = heappop(self._heap)
            self.now = max(self.now, event.time)
            batch.append(event)
        return batch

    def schedule_search(self, time: datetime) -> None:
        """Schedule a search at ``time`` or after the current pause, unless an earlier one is already scheduled."""
        time = max(time, self._no_search_before)
        if self._next_search_at is None or time < self._next_search_at:
            self._next_search_at = time
            self.schedule(time, EventKind.SEARCH)

    def take_due_search(self) -> bool:
        """Return whether the scheduled search is due. If so, it no longer counts as scheduled.

        A ``SEARCH`` event alone does not say so, because it remains in the queue after an earlier search supersedes it.
        """
        if self._next_search_at is None or self._next_search_at > self.now:
            return False
        self._next_search_at = None
        return True

    def pause_searches(self, duration: timedelta) -> None:
        """Make ``schedule_search`` postpone searches until this long from now. One that is scheduled still runs."""
        self._no_search_before = self.now + duration
