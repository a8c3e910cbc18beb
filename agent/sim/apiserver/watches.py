"""Watches: streams of a collection's changes after a version, with bookmarks, until a timeout."""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any, Final

import msgspec

from agent.sim.apiserver.http_messages import Clock
from agent.sim.apiserver.resources import Object
from agent.sim.apiserver.selectors import Matcher
from agent.sim.apiserver.status_errors import expired
from agent.sim.apiserver.store import HistoryGone, ObjectChange, RevisionStore, StoredObject

BOOKMARK_EVERY: Final = timedelta(minutes=1)
BOOKMARK_BEFORE_END: Final = timedelta(seconds=2)
"""Like kube-apiserver, a watch sends a bookmark about once a minute and one shortly before it ends."""
INITIAL_END: Final = "k8s.io/initial-events-end"


class WatchFilter(msgspec.Struct, frozen=True):
    """Which objects a watch reports, and how they are rendered for its client."""

    kind: str
    namespace: str
    name: str
    matches: Matcher
    render: Callable[[StoredObject], Object | msgspec.Raw]
    bookmark: Object
    """The ``apiVersion`` and ``kind`` for the otherwise empty object in a bookmark."""


class WatchStream:
    """The events of one watch. Read them with ``poll``; ``Store.changed`` is notified when there may be more."""

    def __init__(
        self, store: RevisionStore, clock: Clock, selection: WatchFilter, ends: datetime, *, bookmarks: bool
    ) -> None:
        self.ended = False
        self.ends = ends
        self._store = store
        self._clock = clock
        self._selection = selection
        self._bookmarks = bookmarks
        self._version = store.revision
        self._latest_revision = self._sent_revision = 0
        self._begun = False
        self._pending: list[bytes] = []
        self._next_bookmark_at = clock() + BOOKMARK_EVERY
        self._final_bookmark_at = ends - BOOKMARK_BEFORE_END

    def since(self, version: int) -> None:
        """Start the watch with the changes after this version."""
        self._version = version

    def begin_with_present(self, *, tell_end: bool) -> None:
        """Start the watch with an ADDED event for each selected object, followed by a bookmark if ``tell_end``."""
        selection = self._selection
        for stored in self._store.all(selection.kind, selection.namespace):
            if self._selects(stored):
                self._pending.append(self._line("ADDED", selection.render(stored)))
        self._version = self._store.revision
        if tell_end:
            self._pending.append(self._bookmark({INITIAL_END: "true"}, self._version))

    def poll(self) -> list[bytes]:
        """Return the new events as JSON lines, without waiting.

        Sets ``ended`` when the watch times out, or after an ERROR event if the history it needs is gone.
        """
        with self._store.changed:
            lines, self._pending = self._pending, []
            if self.ended:
                return lines
            try:
                changes = self._store.since(self._selection.kind, self._version)
            except HistoryGone:
                self.ended = True
                gone = expired(f"too old resource version: {self._version} ({self._store.revision})")
                return [*lines, self._line("ERROR", gone.status)]
            lines += [line for change in changes if (line := self._report_change(change))]
            self._version = max(self._version, self._store.revision)
            self._latest_revision = changes[-1].revision if changes else self._latest_revision
            if not self._begun:
                # As on the real server, only changes made after the watch started cause a bookmark.
                self._begun, self._sent_revision = True, self._latest_revision
            return lines + self._check_timers()

    def pause(self, longest: timedelta) -> timedelta:
        """Return the time until the next bookmark or the end of the watch, at most ``longest``."""
        moments = [self.ends, *([min(self._next_bookmark_at, self._final_bookmark_at)] if self._bookmarks else [])]
        return max(timedelta(0), min(longest, *(moment - self._clock() for moment in moments)))

    def _check_timers(self) -> list[bytes]:
        """Return a bookmark if one is due and the client has not been sent the latest revision, else an empty list.

        Also sets ``ended`` if the watch has timed out.
        """
        now = self._clock()
        self.ended = now >= self.ends
        if not self._bookmarks or now < min(self._next_bookmark_at, self._final_bookmark_at):
            return []
        if now >= self._final_bookmark_at:
            self._final_bookmark_at = self.ends + BOOKMARK_EVERY
        self._next_bookmark_at = now + BOOKMARK_EVERY
        if self._latest_revision <= self._sent_revision:
            return []
        self._sent_revision = self._latest_revision
        return [self._bookmark({}, self._latest_revision)]

    def _selects(self, stored: StoredObject | None) -> bool:
        """Return whether the object matches the watch's namespace, name and selectors; False for None."""
        if stored is None:
            return False
        meta, selection = stored.object["metadata"], self._selection
        if selection.namespace and meta.get("namespace") != selection.namespace:
            return False
        return (not selection.name or meta["name"] == selection.name) and selection.matches(stored.object)

    def _report_change(self, change: ObjectChange) -> bytes | None:
        """Return the event line for a change and record its revision as sent, or None if the watch ignores it."""
        line = self._line_of(change)
        if line is not None:
            self._sent_revision = change.revision
        return line

    def _line_of(self, change: ObjectChange) -> bytes | None:
        """Return the event line for a change, or None if the watch ignores it.

        An object that starts to match the selection is reported as ADDED, and one that stops matching as DELETED.
        """
        before, after = self._selects(change.before), self._selects(change.after)
        if change.type == "DELETED":
            # The client knows only the state before the deletion, so that state decides whether it is reported.
            return self._line("DELETED", self._selection.render(change.after)) if before else None
        if after:
            return self._line("MODIFIED" if before else "ADDED", self._selection.render(change.after))
        if before:
            assert change.before is not None
            last = change.before.copy()
            last["metadata"]["resourceVersion"] = str(change.revision)
            return self._line("DELETED", self._selection.render(StoredObject(last, msgspec.json.encode(last))))
        return None

    def _bookmark(self, annotations: dict[str, str], version: int) -> bytes:
        """Return the line of a BOOKMARK event for this version."""
        meta: dict[str, Any] = {"resourceVersion": str(version), "creationTimestamp": None}
        if annotations:
            meta["annotations"] = annotations
        return self._line("BOOKMARK", self._selection.bookmark | {"metadata": meta})

    def _line(self, kind: str, obj: Object | msgspec.Raw) -> bytes:
        return msgspec.json.encode({"type": kind, "object": obj}) + b"\n"
