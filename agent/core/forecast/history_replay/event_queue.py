"""Holds the future events of a replay of recorded pods (see ``replay``), and the simulated clock."""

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
    """The daemon's decision runs, without consolidation."""
    SEARCH = auto()
    """The decision may run with consolidation. Only ``decision_timing`` schedules this, to space searches out."""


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

    def schedule(self, time: datetime, kind: EventKind, subject: str = "") -> None:
        """Add an event. One in the past is due at once."""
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
