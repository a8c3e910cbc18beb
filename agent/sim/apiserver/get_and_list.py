"""Answers reads: single objects, paged lists and watches, either as objects or as tables for kubectl."""

import base64
import binascii
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Final

import msgspec

from agent.sim.apiserver import events, tables
from agent.sim.apiserver.http_messages import ApiRequest, ApiResponse, Clock, RequestTarget, answer
from agent.sim.apiserver.resources import Object, Resource
from agent.sim.apiserver.selectors import exact_name, matcher
from agent.sim.apiserver.status_errors import StatusError, bad_request, expired
from agent.sim.apiserver.store import HistoryGone, Key, RevisionStore, StoredObject
from agent.sim.apiserver.watches import WatchFilter, WatchStream

_DEFAULT_WATCH: Final = timedelta(minutes=30)
_TOO_OLD: Final = (
    "The provided continue parameter is too old to display a consistent list result. You can start a new list without "
    "the continue parameter."
)


class _Continue(msgspec.Struct):
    """The content of a continue token: the list's resourceVersion and the key of the last object returned."""

    rv: int
    after: tuple[str, str]


class GetHandler:
    """Answers GET requests. Call its methods with the store's lock held."""

    def __init__(self, store: RevisionStore, clock: Clock) -> None:
        self._store = store
        self._clock = clock

    def one(self, resource: Resource, stored: StoredObject, request: ApiRequest, code: int = 200) -> ApiResponse:
        """Return a response with one object, as a table if the request asks for one."""
        if tables.wanted(request.accept):
            return answer(self._table(resource, [stored], stored.object["metadata"]["resourceVersion"], request), code)
        if events.is_alternate_version(resource) or not stored.json:
            return answer(shown(resource, stored.object), code)
        return ApiResponse(code, stored.json)

    def list(self, target: RequestTarget, request: ApiRequest) -> ApiResponse:
        """Return a response with the objects that match the request's selectors, or with one page of them."""
        resource, query = target.resource, request.query
        matches = matcher(resource, query.get("labelSelector", ""), query.get("fieldSelector", ""))
        token = _parse_continue(query["continue"]) if query.get("continue") else None
        version = token.rv if token else self._store.revision
        if not token:
            self._check_version(query.get("resourceVersion", ""))
        held = self._objects_at(resource, version) if token else self._current_objects(resource, target.namespace)
        keys = sorted(k for k in held if not target.namespace or k[0] == target.namespace)
        if token:
            keys = [key for key in keys if key > token.after]
        name = target.name
        found = [held[k] for k in keys if (not name or k[1] == name) and matches(held[k].object)]
        limit = _query_number(query, "limit")
        meta: Object = {"resourceVersion": str(version)}
        if limit and len(found) > limit:
            last = found[limit - 1].object["metadata"]
            meta["continue"] = _encode_continue(_Continue(version, (last.get("namespace", ""), last["name"])))
            if not query.get("labelSelector") and not query.get("fieldSelector"):
                meta["remainingItemCount"] = len(found) - limit
            found = found[:limit]
        if tables.wanted(request.accept):
            return answer(self._table(resource, found, str(version), request) | {"metadata": meta})
        kind = {"kind": f"{resource.kind}List", "apiVersion": resource.api_version}
        items = [msgspec.Raw(s.json) if not resource.stored_as else shown(resource, s.object) for s in found]
        return answer(kind | {"metadata": meta, "items": items})

    def watch(self, target: RequestTarget, request: ApiRequest) -> WatchStream:
        """Start a watch of the changes after the request's resourceVersion.

        If the version is missing or 0, or ``sendInitialEvents`` is set, the watch begins with the existing objects.
        """
        resource, query = target.resource, request.query
        fields = query.get("fieldSelector", "")
        matches = matcher(resource, query.get("labelSelector", ""), fields)
        selection = WatchFilter(
            resource.store,
            target.namespace,
            target.name or exact_name(fields),
            matches,
            self._renderer(resource, request),
            {"kind": resource.kind, "apiVersion": resource.api_version},
        )
        seconds = _query_number(query, "timeoutSeconds")
        ends = self._clock() + (timedelta(seconds=seconds) if seconds else _DEFAULT_WATCH)
        bookmarks = query.get("allowWatchBookmarks") in {"true", "1"}
        stream = WatchStream(self._store, self._clock, selection, ends, bookmarks=bookmarks)
        version = query.get("resourceVersion", "")
        first = query.get("sendInitialEvents") == "true"
        if first or version in {"", "0"}:
            stream.begin_with_present(tell_end=first and bookmarks)
        else:
            stream.since(_parse_version(version))
        return stream

    def _renderer(self, resource: Resource, request: ApiRequest) -> Callable[[StoredObject], Object | msgspec.Raw]:
        """Return the function that turns a stored object into the form that the request asks for."""
        if tables.wanted(request.accept):
            return lambda s: self._table(resource, [s], s.object["metadata"]["resourceVersion"], request)
        if resource.stored_as:
            return lambda s: shown(resource, s.object)
        return lambda s: msgspec.Raw(s.json)

    def _table(self, resource: Resource, found: Sequence[StoredObject], version: str, request: ApiRequest) -> Object:
        # kubectl asks for whole objects when it sorts by one of their fields.
        whole = request.query.get("includeObject") == "Object"
        beside = (lambda obj: shown(resource, obj)) if whole else tables.metadata_alone
        return tables.table(resource, [s.object for s in found], version, self._clock(), beside)

    def _current_objects(self, resource: Resource, namespace: str) -> dict[Key, StoredObject]:
        found = self._store.all(resource.store, namespace)
        return {(s.object["metadata"].get("namespace", ""), s.object["metadata"]["name"]): s for s in found}

    def _objects_at(self, resource: Resource, version: int) -> dict[Key, StoredObject]:
        """Return the resource's objects as they were at a version. Raises a refusal (410) if that is too long ago."""
        try:
            return self._store.at(resource.store, version)
        except HistoryGone as error:
            raise expired(_TOO_OLD) from error

    def _check_version(self, text: str) -> None:
        """Raise a refusal (504) if the requested resourceVersion is newer than the store's."""
        if text and _parse_version(text) > self._store.revision:
            message = f"Timeout: Too large resource version: {text}, current: {self._store.revision}"
            causes = [{"reason": "ResourceVersionTooLarge", "message": "Too large resource version"}]
            raise StatusError(504, "Timeout", message, details={"causes": causes}, retry_after_seconds=1)


def shown(resource: Resource, obj: Object) -> Object:
    """Return a stored object in the resource's API version. Only Events in events.k8s.io need converting."""
    return events.shown(resource, obj) if events.is_alternate_version(resource) else obj


def _parse_version(text: str) -> int:
    """Parse a resourceVersion. Raises a refusal (400) if it is not a number."""
    if not (text.isascii() and text.isdigit()):
        raise bad_request(
            f'resourceVersion: Invalid value: "{text}": strconv.ParseUint: parsing "{text}": invalid syntax'
        )
    return int(text)


def _query_number(query: Mapping[str, str], name: str) -> int:
    """Return a numeric query parameter, or 0 if it is missing. Raises a refusal (400) if it is not a number."""
    text = query.get(name, "")
    if text and not (text.isascii() and text.isdigit()):
        raise bad_request(f"{name}: {text!r} is no number")
    return int(text or 0)


def _encode_continue(value: _Continue) -> str:
    return base64.urlsafe_b64encode(msgspec.json.encode(value)).decode()


def _parse_continue(text: str) -> _Continue:
    try:
        return msgspec.json.decode(base64.urlsafe_b64decode(text), type=_Continue)
    except (binascii.Error, ValueError, msgspec.MsgspecError) as error:
        raise bad_request(f"continue key is not valid: {error}") from error
