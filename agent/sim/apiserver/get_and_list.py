"""Handles the simulated API server's reads: single objects, paged lists and watches.

Each can be requested as objects or, as ``kubectl get`` does, as a table. Objects are sent as the JSON that the store
has already encoded, unless they have to be converted to another API version (see ``events``).

All pages of a list show the cluster as it was when the first page was read. The continue token carries that page's
resourceVersion, and the store rebuilds the collection at that version from its history. A resourceVersion is the
store's *revision* as a string.
"""

import base64
import binascii
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Final

import msgspec

from agent.sim.apiserver import events, tables
from agent.sim.apiserver.http_messages import ApiRequest, ApiResponse, Clock, RequestTarget, json_response
from agent.sim.apiserver.resources import Object, Resource
from agent.sim.apiserver.selectors import Matcher, parse_selectors, required_name
from agent.sim.apiserver.status_errors import StatusError, bad_request, expired
from agent.sim.apiserver.store import HistoryGone, Key, RevisionStore, StoredObject, key_of
from agent.sim.apiserver.watches import WatchFilter, WatchStream

_DEFAULT_WATCH_TIMEOUT: Final = timedelta(minutes=30)
_CONTINUE_TOO_OLD_MESSAGE: Final = (
    "The provided continue parameter is too old to display a consistent list result. You can start a new list without "
    "the continue parameter."
)


class _ContinueToken(msgspec.Struct):
    """Where a paged list goes on. Clients get it as base64 of JSON."""

    rv: int
    """The resourceVersion of the first page."""
    after: tuple[str, str]
    """The namespace and name of the last object that has been returned."""


class GetHandler:
    """Handles GET requests for resources. Call its methods with the store's lock held."""

    def __init__(self, store: RevisionStore, clock: Clock) -> None:
        self._store = store
        self._clock = clock

    def object_response(
        self, resource: Resource, stored: StoredObject, request: ApiRequest, code: int = 200
    ) -> ApiResponse:
        """Return a response with one object, as a table if the request asks for one. Writes use this too."""
        if tables.is_requested(request.accept):
            return json_response(self._single_row_table(resource, stored, request), code)
        if events.is_alternate_version(resource) or stored.is_dry_run_result:  # a dry run's result has no ``json``
            return json_response(_in_requested_version(resource, stored.object), code)
        return ApiResponse(code, stored.json)

    def list_response(self, target: RequestTarget, request: ApiRequest) -> ApiResponse:
        """Return a response with the objects that match the request's selectors, or with one page of them."""
        resource = target.resource
        query = request.query
        label_selector = query.get("labelSelector", "")
        field_selector = query.get("fieldSelector", "")
        matches = parse_selectors(resource, label_selector, field_selector)

        if query.get("continue"):
            token = _parse_continue_token(query["continue"])
            revision = token.rv
            objects = _select(self._objects_at(resource, revision), target, matches, after=token.after)
        else:
            # The first page is always current, whichever older resourceVersion the client names.
            revision = self._store.revision
            self._reject_future_version(query.get("resourceVersion", ""))
            objects = _select(self._current_objects(target), target, matches, after=None)

        list_meta: Object = {"resourceVersion": str(revision)}
        limit = _query_number(query, "limit")
        if limit and len(objects) > limit:
            last_key = key_of(objects[limit - 1].object)
            list_meta["continue"] = _encode_continue_token(_ContinueToken(revision, last_key))
            # Like kube-apiserver, report the count only for a list without selectors.
            if not label_selector and not field_selector:
                list_meta["remainingItemCount"] = len(objects) - limit
            objects = objects[:limit]

        if tables.is_requested(request.accept):
            return json_response(self._table(resource, objects, str(revision), request) | {"metadata": list_meta})
        items: Sequence[Object | msgspec.Raw]
        if events.is_alternate_version(resource):
            items = [events.from_stored_form(resource, stored.object) for stored in objects]
        else:
            items = [msgspec.Raw(stored.json) for stored in objects]
        return json_response(
            {"kind": f"{resource.kind}List", "apiVersion": resource.api_version, "metadata": list_meta, "items": items}
        )

    def start_watch(self, target: RequestTarget, request: ApiRequest) -> WatchStream:
        """Start a watch of the changes after the request's resourceVersion.

        If the version is missing or 0, or ``sendInitialEvents`` is set, the watch begins with the existing objects.
        """
        resource = target.resource
        query = request.query
        field_selector = query.get("fieldSelector", "")
        matches = parse_selectors(resource, query.get("labelSelector", ""), field_selector)
        watch_filter = WatchFilter(
            collection=resource.collection,
            namespace=target.namespace,
            name=target.name or required_name(field_selector),
            matches=matches,
            render=self._renderer(resource, request),
            bookmark_type={"kind": resource.kind, "apiVersion": resource.api_version},
        )

        timeout_seconds = _query_number(query, "timeoutSeconds")
        timeout = timedelta(seconds=timeout_seconds) if timeout_seconds else _DEFAULT_WATCH_TIMEOUT
        deadline = self._clock() + timeout
        sends_bookmarks = query.get("allowWatchBookmarks") in {"true", "1"}
        stream = WatchStream(self._store, self._clock, watch_filter, deadline, sends_bookmarks=sends_bookmarks)

        version = query.get("resourceVersion", "")
        wants_initial_events = query.get("sendInitialEvents") == "true"
        if wants_initial_events or version in {"", "0"}:
            stream.start_with_existing_objects(end_with_bookmark=wants_initial_events and sends_bookmarks)
        else:
            stream.start_after(_parse_version(version))
        return stream

    def _renderer(self, resource: Resource, request: ApiRequest) -> Callable[[StoredObject], Object | msgspec.Raw]:
        """Return the function that turns a stored object into the form that the request asks for."""
        if tables.is_requested(request.accept):
            return lambda stored: self._single_row_table(resource, stored, request)
        if events.is_alternate_version(resource):
            return lambda stored: events.from_stored_form(resource, stored.object)
        return lambda stored: msgspec.Raw(stored.json)

    def _single_row_table(self, resource: Resource, stored: StoredObject, request: ApiRequest) -> Object:
        return self._table(resource, [stored], stored.object["metadata"]["resourceVersion"], request)

    def _table(self, resource: Resource, rows: Sequence[StoredObject], version: str, request: ApiRequest) -> Object:
        row_object: Callable[[Object], Object] = tables.partial_object_metadata
        # kubectl asks for whole objects when it sorts by one of their fields.
        if request.query.get("includeObject") == "Object":
            row_object = partial(_in_requested_version, resource)
        objects = [stored.object for stored in rows]
        return tables.render_table(resource, objects, version, self._clock(), row_object)

    def _current_objects(self, target: RequestTarget) -> dict[Key, StoredObject]:
        objects = self._store.all(target.resource.collection, target.namespace)
        return {key_of(stored.object): stored for stored in objects}

    def _objects_at(self, resource: Resource, revision: int) -> dict[Key, StoredObject]:
        """Return the objects of all namespaces at a revision. Raises StatusError (410) if that is too long ago."""
        try:
            return self._store.objects_at(resource.collection, revision)
        except HistoryGone as error:
            raise expired(_CONTINUE_TOO_OLD_MESSAGE) from error

    def _reject_future_version(self, version: str) -> None:
        """Raise StatusError (504) if a resourceVersion is requested that the store has not reached."""
        if version and _parse_version(version) > self._store.revision:
            message = f"Timeout: Too large resource version: {version}, current: {self._store.revision}"
            causes = [{"reason": "ResourceVersionTooLarge", "message": "Too large resource version"}]
            raise StatusError(504, "Timeout", message, details={"causes": causes}, retry_after_seconds=1)


def _select(
    objects_by_key: Mapping[Key, StoredObject], target: RequestTarget, matches: Matcher, after: Key | None
) -> list[StoredObject]:
    """Return the objects that the target and the selectors select, sorted by key.

    ``after`` is the key of the previous page's last object, or None for the first page.
    """
    selected = []
    for key in sorted(objects_by_key):
        namespace, name = key
        if target.namespace and namespace != target.namespace:
            continue
        if target.name and name != target.name:
            continue
        if after is not None and key <= after:
            continue
        stored = objects_by_key[key]
        if matches(stored.object):
            selected.append(stored)
    return selected


def _in_requested_version(resource: Resource, obj: Object) -> Object:
    """Return a stored object in the resource's API version. Only Events in events.k8s.io need converting."""
    return events.from_stored_form(resource, obj) if events.is_alternate_version(resource) else obj


def _parse_version(text: str) -> int:
    """Parse a resourceVersion. Raises StatusError (400) if it is not a number."""
    if not _is_decimal(text):
        raise bad_request(
            f'resourceVersion: Invalid value: "{text}": strconv.ParseUint: parsing "{text}": invalid syntax'
        )
    return int(text)


def _query_number(query: Mapping[str, str], name: str) -> int:
    """Return a numeric query parameter, or 0 if it is missing. Raises StatusError (400) if it is not a number."""
    text = query.get(name, "")
    if not text:
        return 0
    if not _is_decimal(text):
        raise bad_request(f"{name}: {text!r} is no number")
    return int(text)


def _is_decimal(text: str) -> bool:
    # ``isdigit`` alone also accepts characters such as superscripts, on which ``int`` fails.
    return text.isascii() and text.isdigit()


def _encode_continue_token(token: _ContinueToken) -> str:
    return base64.urlsafe_b64encode(msgspec.json.encode(token)).decode()


def _parse_continue_token(text: str) -> _ContinueToken:
    try:
        return msgspec.json.decode(base64.urlsafe_b64decode(text), type=_ContinueToken)
    except (binascii.Error, ValueError, msgspec.MsgspecError) as error:
        raise bad_request(f"continue key is not valid: {error}") from error
