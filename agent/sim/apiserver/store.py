"""The simulated API server's replacement for etcd: the current objects, and the history of their changes.

Watches and paged lists need to know what has changed since a resourceVersion. As in etcd, a single revision number
counts the changes of all objects, and an object's resourceVersion is the revision of its last change. The history has
a limited length. A client that asks for an older revision gets a 410 (Expired), and has to list again.

Objects are grouped into collections, one for each resource, with names such as ``pods`` or
``leases.coordination.k8s.io`` (``Resource.collection``).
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
"""An object's namespace (empty if it is cluster-scoped) and name."""


class StoredObject(msgspec.Struct, frozen=True):
    """One version of an object."""

    object: Object
    """Shared by all readers and by the history, so it must not be changed. Use ``copy``."""
    json: bytes
    """The same object, encoded once for all readers. It is empty in the result of a dry run, which is never stored."""

    @property
    def is_dry_run_result(self) -> bool:
        return not self.json

    def copy(self) -> Object:
        """Return a deep copy of the object, which the caller may change. Fails for the result of a dry run."""
        decoded: Object = msgspec.json.decode(self.json)
        return decoded


class ObjectChange(msgspec.Struct, frozen=True):
    """One entry in the history."""

    revision: int
    type: Literal["ADDED", "MODIFIED", "DELETED"]
    collection: str
    key: Key
    before: StoredObject | None
    """None if the object was added."""
    after: StoredObject
    """For a deletion, the object's last state, with the deletion's revision as its resourceVersion."""


class HistoryGone(Exception):  # noqa: N818 - named after what happened
    """The requested revision is older than the history."""


def key_of(obj: Object) -> Key:
    meta = obj["metadata"]
    return meta.get("namespace", ""), meta["name"]


class RevisionStore:
    """All objects, by collection and key.

    The methods that write take ``lock`` themselves, but those that read do not. Hold it to read while other
    threads may write, or to make several calls atomic.
    """

    def __init__(self, history_length: int = HISTORY_LENGTH) -> None:
        self.lock = threading.Condition(threading.RLock())
        """The store's reentrant lock. Every change notifies it, which wakes the watches."""
        self.revision = 1
        """The revision of the latest change."""
        self._compacted_revision = 1
        """The oldest revision from which a watch can start. The changes up to and including it are forgotten."""
        self._history_length = history_length
        self._collections: dict[str, dict[Key, StoredObject]] = {}
        self._history: list[ObjectChange] = []
        """The changes of all collections, sorted by revision."""
        self._dependents_by_owner_uid: dict[str, set[tuple[str, Key]]] = {}
        """The collection and key of each dependent. Every write must keep this in step with ``_collections``."""

    def get(self, collection: str, key: Key) -> StoredObject | None:
        """Return the current version of an object, or None if it does not exist."""
        return self._collections.get(collection, {}).get(key)

    def all(self, collection: str, namespace: str = "") -> list[StoredObject]:
        """Return a new list of a collection's objects, sorted by key. An empty ``namespace`` means all namespaces."""
        objects = self._collections.get(collection, {})
        return [
            objects[object_namespace, name]
            for object_namespace, name in sorted(objects)
            if not namespace or object_namespace == namespace
        ]

    def collections(self) -> Iterable[str]:
        """Return the names of the collections that are not empty."""
        return [collection for collection, objects in self._collections.items() if objects]

    def objects_at(self, collection: str, revision: int) -> dict[Key, StoredObject]:
        """Return a collection's objects as they were at a revision, by undoing the later changes.

        Raises:
            HistoryGone: The history does not go back that far.
        """
        objects = dict(self._collections.get(collection, {}))
        for change in reversed(self.changes_since(collection, revision)):
            if change.before is None:
                objects.pop(change.key, None)
            else:
                objects[change.key] = change.before
        return objects

    def changes_since(self, collection: str, revision: int) -> list[ObjectChange]:
        """Return a collection's changes after a revision, oldest first.

        Raises:
            HistoryGone: The history does not go back that far.
        """
        if revision < self._compacted_revision and revision < self.revision:
            raise HistoryGone
        start = bisect_right(self._history, revision, key=lambda change: change.revision)
        return [change for change in self._history[start:] if change.collection == collection]

    def dependents_of(self, owner_uid: str) -> list[tuple[str, Key]]:
        """Return the collection and key of each object that has an owner reference to this UID."""
        return sorted(self._dependents_by_owner_uid.get(owner_uid, ()))

    def put(self, collection: str, obj: Object) -> StoredObject:
        """Store an object under a new revision, which becomes its resourceVersion, and return the stored version.

        The object is not copied, so the caller must not change it afterwards.
        """
        with self.lock:
            self.revision += 1
            obj["metadata"]["resourceVersion"] = str(self.revision)
            stored = StoredObject(obj, msgspec.json.encode(obj))

            key = key_of(obj)
            objects = self._collections.setdefault(collection, {})
            before = objects.get(key)
            objects[key] = stored

            if before is not None:
                self._remove_from_owner_index(collection, key, before)
            self._add_to_owner_index(collection, key, stored)
            self._record(
                ObjectChange(self.revision, "MODIFIED" if before else "ADDED", collection, key, before, stored)
            )
            return stored

    def remove(self, collection: str, key: Key) -> StoredObject:
        """Remove an existing object and return its last state, with the removal's revision as its resourceVersion."""
        with self.lock:
            self.revision += 1
            before = self._collections[collection].pop(key)
            self._remove_from_owner_index(collection, key, before)

            last_state = before.copy()
            last_state["metadata"]["resourceVersion"] = str(self.revision)
            stored = StoredObject(last_state, msgspec.json.encode(last_state))
            self._record(ObjectChange(self.revision, "DELETED", collection, key, before, stored))
            return stored

    def compact(self) -> None:
        """Forget all history, so that watches and continue tokens with an older revision get a 410."""
        with self.lock:
            self._compacted_revision = self.revision
            self._history.clear()
            self.lock.notify_all()

    def _add_to_owner_index(self, collection: str, key: Key, stored: StoredObject) -> None:
        for owner in stored.object["metadata"].get("ownerReferences") or ():
            dependents = self._dependents_by_owner_uid.setdefault(owner.get("uid", ""), set())
            dependents.add((collection, key))

    def _remove_from_owner_index(self, collection: str, key: Key, stored: StoredObject) -> None:
        for owner in stored.object["metadata"].get("ownerReferences") or ():
            dependents = self._dependents_by_owner_uid.setdefault(owner.get("uid", ""), set())
            dependents.discard((collection, key))

    def _record(self, change: ObjectChange) -> None:
        """Append a change to the history, drop the oldest changes if it is too long, and wake the watches."""
        self._history.append(change)
        # Trim in batches: removing one item from the front of a list costs as much as removing a thousand.
        batch_size = self._history_length // 10
        excess = len(self._history) - self._history_length
        if excess > batch_size:
            self._compacted_revision = self._history[excess - 1].revision
            del self._history[:excess]
        self.lock.notify_all()
