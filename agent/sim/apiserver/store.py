"""Stores the current version of every object, and the history of changes that watches read.

A single revision counts all changes, as in etcd. The history has a limited length: a watch or list at a revision that
has been dropped or compacted away is answered with Expired.
"""

import threading
from bisect import bisect_right
from collections.abc import Iterable
from typing import Final, Literal

import msgspec

from agent.sim.apiserver.resources import Object

HISTORY_LENGTH: Final = 20_000
"""How many changes are kept: a few minutes' worth in a busy small cluster."""

Key = tuple[str, str]
"""Namespace (empty for an object without one) and name."""


class StoredObject(msgspec.Struct, frozen=True):
    """One version of an object, with its JSON encoded once for all readers."""

    object: Object
    json: bytes

    def copy(self) -> Object:
        """Return a deep copy of the object, which the caller may change."""
        decoded: Object = msgspec.json.decode(self.json)
        return decoded


class ObjectChange(msgspec.Struct, frozen=True):
    """One change of an object. For a deletion, ``after`` is its last state with the deletion's revision."""

    revision: int
    type: Literal["ADDED", "MODIFIED", "DELETED"]
    kind: str
    key: Key
    before: StoredObject | None
    after: StoredObject


class HistoryGone(Exception):  # noqa: N818 - named after what happened
    """The revision asked for is older than the history."""


def key_of(obj: Object) -> Key:
    """Return the object's key within its collection: its namespace and name."""
    meta = obj["metadata"]
    return meta.get("namespace", ""), meta["name"]


class RevisionStore:
    """All objects, by collection (``kind``) and key.

    ``changed`` is the store's lock: hold it to make several calls atomic. Every change notifies it.
    """

    def __init__(self, history_length: int = HISTORY_LENGTH) -> None:
        self.changed = threading.Condition(threading.RLock())
        self.revision = 1
        self.compacted = 1
        """The oldest revision from which a watch can start; the changes up to it are forgotten."""
        self._length = history_length
        self._objects: dict[str, dict[Key, StoredObject]] = {}
        self._history: list[ObjectChange] = []
        self._owned: dict[str, set[tuple[str, Key]]] = {}

    def get(self, kind: str, key: Key) -> StoredObject | None:
        """Return the current version of an object, or None if it does not exist."""
        return self._objects.get(kind, {}).get(key)

    def all(self, kind: str, namespace: str = "") -> list[StoredObject]:
        """Return a collection's objects in one namespace, or in all if none is given, sorted by key."""
        held = self._objects.get(kind, {})
        return [held[key] for key in sorted(held) if not namespace or key[0] == namespace]

    def kinds(self) -> Iterable[str]:
        """Return the names of the collections that are not empty."""
        return [kind for kind, held in self._objects.items() if held]

    def at(self, kind: str, revision: int) -> dict[Key, StoredObject]:
        """Return a collection's objects as they were at a revision, by undoing the later changes.

        Raises:
            HistoryGone: The history does not go back that far.
        """
        then = dict(self._objects.get(kind, {}))
        for change in reversed(self.since(kind, revision)):
            if change.before is None:
                then.pop(change.key, None)
            else:
                then[change.key] = change.before
        return then

    def since(self, kind: str, revision: int) -> list[ObjectChange]:
        """Return a collection's changes after a revision, oldest first.

        Raises:
            HistoryGone: The history does not go back that far.
        """
        if revision < self.compacted and revision < self.revision:
            raise HistoryGone
        start = bisect_right(self._history, revision, key=lambda c: c.revision)
        return [change for change in self._history[start:] if change.kind == kind]

    def owned_by(self, uid: str) -> list[tuple[str, Key]]:
        """Return the collection and key of each object that has an owner reference to this UID."""
        return sorted(self._owned.get(uid, ()))

    def put(self, kind: str, obj: Object) -> StoredObject:
        """Store an object under a new revision, which becomes its resourceVersion, and return the stored version.

        The caller must not change the object afterwards.
        """
        with self.changed:
            self.revision += 1
            obj["metadata"]["resourceVersion"] = str(self.revision)
            stored = StoredObject(obj, msgspec.json.encode(obj))
            key = key_of(obj)
            held = self._objects.setdefault(kind, {})
            before = held.get(key)
            held[key] = stored
            if before is not None:
                self._index_owners(kind, key, before, present=False)
            self._index_owners(kind, key, stored, present=True)
            self._record(ObjectChange(self.revision, "MODIFIED" if before else "ADDED", kind, key, before, stored))
            return stored

    def remove(self, kind: str, key: Key) -> StoredObject:
        """Remove an object and return its last state, with the removal's revision as its resourceVersion."""
        with self.changed:
            self.revision += 1
            before = self._objects[kind].pop(key)
            self._index_owners(kind, key, before, present=False)
            last = before.copy()
            last["metadata"]["resourceVersion"] = str(self.revision)
            stored = StoredObject(last, msgspec.json.encode(last))
            self._record(ObjectChange(self.revision, "DELETED", kind, key, before, stored))
            return stored

    def compact(self) -> None:
        """Forget all history: watches and continue tokens from before now are answered with 410."""
        with self.changed:
            self.compacted = self.revision
            self._history.clear()
            self.changed.notify_all()

    def _index_owners(self, kind: str, key: Key, stored: StoredObject, *, present: bool) -> None:
        """Add the object to the index of each of its owners' dependents, or remove it if ``present`` is False."""
        for owner in stored.object["metadata"].get("ownerReferences") or ():
            held = self._owned.setdefault(owner.get("uid", ""), set())
            if present:
                held.add((kind, key))
            else:
                held.discard((kind, key))

    def _record(self, change: ObjectChange) -> None:
        """Append a change to the history, drop the oldest changes if it is too long, and wake the watches."""
        self._history.append(change)
        if len(self._history) > self._length + self._length // 10:
            # Trim in batches: removing one item from the front of a list costs as much as removing a thousand.
            cut = len(self._history) - self._length
            self.compacted = self._history[cut - 1].revision
            del self._history[:cut]
        self.changed.notify_all()
