"""The watches of the simulated API server: streams of a collection's changes, with bookmarks and a timeout.

A ``WatchStream`` has no thread and never blocks, so a test can drive it with a fake clock. Each ``poll`` reads the new
changes from the store's history, and checks the timers. ``https_server`` does the waiting between two polls.

A bookmark is an event that carries only a resourceVersion. It lets a client whose selectors hide the latest changes
resume from a recent version, which is still in the history.
"""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any, Final

import msgspec

from agent.sim.apiserver.http_messages import Clock
from agent.sim.apiserver.resources import Object
from agent.sim.apiserver.selectors import Matcher
from agent.sim.apiserver.status_errors import expired
from agent.sim.apiserver.store import HistoryGone, ObjectChange, RevisionStore, StoredObject

# Like kube-apiserver, a watch sends a bookmark about once a minute, and one shortly before it ends.
BOOKMARK_EVERY: Final = timedelta(minutes=1)
BOOKMARK_BEFORE_END: Final = timedelta(seconds=2)

INITIAL_EVENTS_END: Final = "k8s.io/initial-events-end"
"""The annotation on the bookmark that tells a client that it has received all existing objects."""


class WatchFilter(msgspec.Struct, frozen=True):
    """Which objects a watch reports, and how they are rendered for its client."""

    collection: str
    namespace: str
    """Empty for all namespaces."""
    name: str
    """Empty for all names."""
    matches: Matcher
    """Tests an object against the watch's label and field selectors."""
    render: Callable[[StoredObject], Object | msgspec.Raw]
    bookmark_type: Object
    """The ``apiVersion`` and ``kind`` for the otherwise empty object in a bookmark."""


class WatchStream:
    """The events of one watch.

    Call ``start_after`` or ``start_with_existing_objects`` once, and then ``poll`` until ``ended`` is set. The store's
    ``lock`` is notified when there may be more events.
    """

    def __init__(
        self,
        store: RevisionStore,
        clock: Clock,
        watch_filter: WatchFilter,
        deadline: datetime,
        *,
        sends_bookmarks: bool,
    ) -> None:
        self.ended = False
        self._store = store
        self._clock = clock
        self._filter = watch_filter
        self._deadline = deadline
        self._sends_bookmarks = sends_bookmarks
        self._initial_lines: list[bytes] = []
        self._is_first_poll = True

        self._read_revision = store.revision
        """The revision up to which the store's history has been read."""
        self._latest_revision = 0
        """The revision of the collection's latest change that was read, even if the filter hid it. 0 if none was."""
        self._sent_revision = 0
        """The latest revision that the client is taken to know. A bookmark is only sent for a later one.

        For example, the client got revision 5, the filter hid 7, and 9 changed another collection. Then the sent
        revision is 5, the latest 7 and the read one 9, and the next bookmark has 7.
        """

        self._next_bookmark_at = clock() + BOOKMARK_EVERY
        self._final_bookmark_at = deadline - BOOKMARK_BEFORE_END

    def start_after(self, revision: int) -> None:
        """Start the watch with the changes after this revision."""
        self._read_revision = revision

    def start_with_existing_objects(self, *, end_with_bookmark: bool) -> None:
        """Start the watch with an ADDED event for each selected object. Call this with the store's lock held."""
        for stored in self._store.all(self._filter.collection, self._filter.namespace):
            if self._selects(stored):
                self._initial_lines.append(_event_line("ADDED", self._filter.render(stored)))
        self._read_revision = self._store.revision
        if end_with_bookmark:
            self._initial_lines.append(self._bookmark_line({INITIAL_EVENTS_END: "true"}, self._read_revision))

    def poll(self) -> list[bytes]:
        """Return the new events as JSON lines, without waiting.

        Sets ``ended`` when the watch times out, or after an ERROR event if the history it needs is gone.
        """
        with self._store.lock:
            lines = self._initial_lines
            self._initial_lines = []
            if self.ended:
                return lines

            try:
                changes = self._store.changes_since(self._filter.collection, self._read_revision)
            except HistoryGone:
                self.ended = True
                error = expired(f"too old resource version: {self._read_revision} ({self._store.revision})")
                return [*lines, _event_line("ERROR", error.status)]

            for change in changes:
                line = self._line_of_change(change)
                if line is not None:
                    lines.append(line)
                    self._sent_revision = change.revision
            # A client may have asked for a revision that the store has not reached yet.
            self._read_revision = max(self._read_revision, self._store.revision)
            if changes:
                self._latest_revision = changes[-1].revision
            if self._is_first_poll:
                # As on the real server, only changes made after the watch started cause a bookmark.
                self._is_first_poll = False
                self._sent_revision = self._latest_revision

            now = self._clock()
            self.ended = now >= self._deadline
            return lines + self._take_due_bookmark(now)

    def time_until_next_timer(self, limit: timedelta) -> timedelta:
        """Return the time until the next bookmark or the end of the watch, between zero and ``limit``."""
        timers = [self._deadline]
        if self._sends_bookmarks:
            timers.append(self._bookmark_due_at())
        shortest_wait = min(timer - self._clock() for timer in timers)
        return max(timedelta(0), min(limit, shortest_wait))

    def _bookmark_due_at(self) -> datetime:
        return min(self._next_bookmark_at, self._final_bookmark_at)

    def _take_due_bookmark(self, now: datetime) -> list[bytes]:
        """Return a list with one bookmark if it is due and has news for the client, otherwise an empty list.

        The timers are advanced whenever a bookmark is due, even if none is sent.
        """
        if not self._sends_bookmarks or now < self._bookmark_due_at():
            return []
        if now >= self._final_bookmark_at:
            # Move this timer past the deadline, so that it fires only once.
            self._final_bookmark_at = self._deadline + BOOKMARK_EVERY
        self._next_bookmark_at = now + BOOKMARK_EVERY

        if self._latest_revision <= self._sent_revision:
            return []
        self._sent_revision = self._latest_revision
        return [self._bookmark_line({}, self._latest_revision)]

    def _selects(self, stored: StoredObject | None) -> bool:
        """Return whether the object matches the watch's namespace, name and selectors; False for None."""
        if stored is None:
            return False
        meta = stored.object["metadata"]
        if self._filter.namespace and meta.get("namespace") != self._filter.namespace:
            return False
        if self._filter.name and meta["name"] != self._filter.name:
            return False
        return self._filter.matches(stored.object)

    def _line_of_change(self, change: ObjectChange) -> bytes | None:
        """Return the event line for a change, or None if the watch ignores it.

        An object that starts to match the filter is reported as ADDED, and one that stops matching as DELETED.
        """
        was_selected = self._selects(change.before)
        is_selected = self._selects(change.after)
        if change.type == "DELETED":
            # The client knows only the state before the deletion, so that state decides whether it is reported.
            return _event_line("DELETED", self._filter.render(change.after)) if was_selected else None
        if is_selected:
            return _event_line("MODIFIED" if was_selected else "ADDED", self._filter.render(change.after))
        if not was_selected:
            return None

        # Like kube-apiserver, send the last state that matched, with the revision at which it stopped matching.
        assert change.before is not None
        last_state = change.before.copy()
        last_state["metadata"]["resourceVersion"] = str(change.revision)
        last_stored = StoredObject(last_state, msgspec.json.encode(last_state))
        return _event_line("DELETED", self._filter.render(last_stored))

    def _bookmark_line(self, annotations: dict[str, str], revision: int) -> bytes:
        meta: dict[str, Any] = {"resourceVersion": str(revision), "creationTimestamp": None}
        if annotations:
            meta["annotations"] = annotations
        return _event_line("BOOKMARK", self._filter.bookmark_type | {"metadata": meta})


def _event_line(event_type: str, obj: Object | msgspec.Raw) -> bytes:
    return msgspec.json.encode({"type": event_type, "object": obj}) + b"\n"
