"""Handles API requests without sockets: authenticates, authorizes and routes each one."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from agent.kube.clock import utc_now
from agent.sim.apiserver import (
    defaults_and_validation,
    discovery,
    events,
    initial_objects,
    patching,
    protobuf,
    subresources,
)
from agent.sim.apiserver.authentication import Authenticator
from agent.sim.apiserver.authorization import AccessRequest, Authorizer, check_node_restriction
from agent.sim.apiserver.certificates import CertificateAuthority
from agent.sim.apiserver.get_and_list import GetHandler
from agent.sim.apiserver.http_messages import (
    ADMIN,
    ApiRequest,
    ApiResponse,
    AuthenticatedUser,
    Clock,
    RequestTarget,
    answer,
    locate,
)
from agent.sim.apiserver.object_writes import ObjectWriter
from agent.sim.apiserver.pods import PodSubresources, success
from agent.sim.apiserver.resources import BY_KIND, Object
from agent.sim.apiserver.selectors import exact_name, matcher
from agent.sim.apiserver.status_errors import StatusError, bad_request, no_such_path, not_allowed, unsupported
from agent.sim.apiserver.store import RevisionStore, StoredObject, key_of
from agent.sim.apiserver.watches import WatchStream

_VERBS: Final = {"POST": "create", "PUT": "update", "PATCH": "patch"}
_PATCHES: Final[dict[str, Callable[[Any, Any], Any]]] = {
    patching.MERGE: patching.merge,
    patching.JSON_PATCH: patching.json_patch,
    patching.STRATEGIC: patching.strategic,
}
_HEALTH: Final = frozenset({"/healthz", "/livez", "/readyz"})


class ApiRouter:
    """The API of one cluster. ``handle`` may be called from any thread.

    Args:
        server: The server's URL, which is published in cluster-info.
        clock: Returns the current time, for creation times, expiry and watches.
        seed: Makes UIDs and generated names the same in every run.
        cluster: The cluster's name in kubeadm-config.
    """

    def __init__(
        self,
        server: str = "https://127.0.0.1:6443",
        *,
        clock: Clock = utc_now,
        seed: int | None = None,
        cluster: str = "kubernetes",
    ) -> None:
        self.server = server
        self.store = RevisionStore()
        self.authority = CertificateAuthority()
        self.clock = clock
        self._authenticator = Authenticator(self.store, clock)
        self._authorizer = Authorizer(self.store)
        self._objects = ObjectWriter(self.store, clock, self.authority, seed)
        self._pods = PodSubresources(self.store, clock, self._objects)
        self._reader = GetHandler(self.store, clock)
        for obj in initial_objects.objects(server, self.authority.pem, cluster):
            resource = BY_KIND[obj["kind"]]
            target = RequestTarget(resource, obj["metadata"].get("namespace", ""))
            self._objects.create(target, obj, ADMIN, ApiRequest("POST", ""))

    def handle(self, request: ApiRequest) -> ApiResponse | WatchStream:
        """Return the response to a request, or the event stream if it is a watch.

        A refusal is returned as an error response, not raised.
        """
        try:
            with self.store.changed:
                return self._route(request, self._authenticator.user(request))
        except StatusError as refusal:
            return ApiResponse(refusal.code, refusal.body, retry_after_seconds=refusal.retry_after_seconds)

    def _route(self, request: ApiRequest, user: AuthenticatedUser) -> ApiResponse | WatchStream:
        """Authorize a request and route it by path: to a review, to a resource, or to discovery and health."""
        parts = request.path.strip("/").split("/")
        review = parts[-1] if (parts[1:2], parts[3:]) in _REVIEW_PATHS and request.method == "POST" else ""
        if review:
            _check_body_type(request)
            self._authorizer.check(user, AccessRequest("create", parts[1], review))
            return subresources.review(self._authorizer, user, review, request)
        if (parts[0] == "api" and len(parts) > 2) or (parts[0] == "apis" and len(parts) > 3):  # noqa: PLR2004
            return self._route_resource(request, user, locate(request.path, self._objects.reactions.served))
        self._authorizer.check(user, AccessRequest("get", path="/" + "/".join(parts)))
        if request.method != "GET":
            raise not_allowed()
        return self._describe_server(parts)

    def _describe_server(self, parts: list[str]) -> ApiResponse:
        """Answer a GET for health, version, discovery or OpenAPI. Raises a refusal (404) for any other path."""
        path = "/" + "/".join(parts)
        if path in _HEALTH:
            return ApiResponse(200, b"ok", "text/plain; charset=utf-8")
        if path == "/openapi/v2":
            return ApiResponse(200, discovery.EMPTY_OPENAPI_V2, "application/octet-stream")
        resources = list(self._objects.reactions.served.values())
        found: Object | None = None
        if path == "/version":
            found = discovery.version(initial_objects.VERSION)
        elif path == "/api":
            found = discovery.versions(self.server.partition("://")[2])
        elif path == "/apis":
            found = discovery.groups(resources)
        elif path == "/api/v1":
            found = discovery.resource_list(resources, "", "v1")
        elif path == "/openapi/v3":
            found = discovery.openapi_index(resources)
        elif path.startswith("/openapi/v3/"):
            found = discovery.openapi(resources, path.removeprefix("/openapi/v3"))
        elif parts[0] == "apis":
            found = discovery.group(resources, parts[1]) if len(parts) == 2 else None  # noqa: PLR2004
            found = found or (discovery.resource_list(resources, *parts[1:]) if len(parts) > 2 else None)  # noqa: PLR2004
        if found is None:
            raise no_such_path()
        return answer(found)

    def _route_resource(
        self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget
    ) -> ApiResponse | WatchStream:
        """Authorize a request for a resource and pass it to the handler of its HTTP method."""
        resource, sub = target.resource, target.subresource
        if sub and not _has_subresource(target):
            raise no_such_path()
        verb = _verb(request, target)
        name = target.name or exact_name(request.query.get("fieldSelector", ""))
        label = f"{resource.plural}/{sub}" if sub else resource.plural
        self._authorizer.check(user, AccessRequest(verb, resource.group, label, target.namespace, name))
        if request.method == "GET":
            return self._get(request, target)
        if request.method == "POST":
            return self._post(request, user, target)
        if request.method in {"PUT", "PATCH"} and target.name:
            return self._update(request, user, target)
        if request.method == "DELETE" and not sub:
            return (
                self._delete(request, user, target) if target.name else self._delete_collection(request, user, target)
            )
        raise not_allowed()

    def _get(self, request: ApiRequest, target: RequestTarget) -> ApiResponse | WatchStream:
        """Answer a GET with a watch, a list, an object's Scale or the object itself."""
        if request.watch:
            return self._reader.watch(target, request)
        if not target.name:
            return self._reader.list(target, request)
        stored = self._objects.stored(target)
        if target.subresource == "scale":
            return answer(subresources.scale_of(target.resource, stored.object))
        return self._reader.one(target.resource, stored, request)

    def _post(self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget) -> ApiResponse:
        """Answer a POST: create an object, evict or bind a pod, or issue a ServiceAccount token."""
        _check_body_type(request)
        if target.subresource == "eviction":
            return answer(self._pods.evict(target, request, user), 201)
        if target.subresource == "binding":
            return answer(self._pods.bind(target, request), 201)
        if target.subresource == "token":
            return subresources.token(self._authenticator, self._objects.stored(target).object, request)
        if target.name or (target.resource.namespaced and not target.namespace):
            raise not_allowed()
        obj = request.object()
        home = target
        if events.is_alternate_version(target.resource):
            obj, home = events.stored(obj), RequestTarget(BY_KIND["Event"], target.namespace)
        defaults_and_validation.check_shape(home.resource, obj)
        check_node_restriction(user, home.resource.store, obj | {"metadata": obj.get("metadata") or {}})
        stored = self._objects.create(home, obj, user, request)
        return self._reader.one(target.resource, stored, request, 201)

    def _update(self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget) -> ApiResponse:
        """Answer a PUT or PATCH of an object or of its status, scale or approval."""
        _check_update_type(request, target)
        before = self._objects.stored(target)
        check_node_restriction(user, target.resource.store, before.object)
        if target.subresource == "scale":
            scale = self._updated_object(request, subresources.scale_of(target.resource, before.object))
            obj = subresources.scaled(target.resource, before, scale)
            main = RequestTarget(target.resource, target.namespace, target.name)
            stored = self._objects.update(main, obj, user, request)
            return answer(subresources.scale_of(target.resource, stored.object))
        shown = (
            events.shown(target.resource, before.object)
            if events.is_alternate_version(target.resource)
            else before.copy()
        )
        obj = self._updated_object(request, shown)
        defaults_and_validation.check_shape(target.resource, obj)
        home = target
        if events.is_alternate_version(target.resource):
            obj, home = events.stored(obj), RequestTarget(BY_KIND["Event"], target.namespace, target.name)
        if target.subresource == "approval":
            subresources.prepare_approval(self._authorizer, user, before.object, obj, self.clock)
        return self._reader.one(target.resource, self._objects.update(home, obj, user, request), request)

    def _updated_object(self, request: ApiRequest, present: Object) -> Object:
        """Return the object to store: the body of a PUT, or ``present`` with the request's patch applied."""
        if request.method == "PUT":
            return request.object()
        apply = _PATCHES[request.media]
        patched = apply(present, request.json())
        if not isinstance(patched, dict) or not isinstance(patched.get("metadata"), dict):
            raise bad_request("the patched document is no object")
        return patched

    def _delete(self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget) -> ApiResponse:
        """Delete one object and answer with a success Status.

        Answers with the object instead if it is not gone yet, or if the real server does so for its kind.
        """
        resource = target.resource
        check_node_restriction(user, resource.store, self._objects.stored(target).object)
        last, gone = self._objects.delete(target, _delete_options(request), user, request)
        if gone and resource.kind not in {"Pod", "Namespace", "ServiceAccount", "PersistentVolume"}:
            return answer(success(target, last.object["metadata"]["uid"]))
        return self._reader.one(resource, last, request)

    def _delete_collection(self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget) -> ApiResponse:
        """Delete the objects of a collection that match the request's selectors, and answer with their list."""
        query, resource = request.query, target.resource
        matches = matcher(resource, query.get("labelSelector", ""), query.get("fieldSelector", ""))
        found: list[StoredObject] = [s for s in self.store.all(resource.store, target.namespace) if matches(s.object)]
        for stored in found:
            if self.store.get(resource.store, key_of(stored.object)) is not None:
                self._objects.delete(
                    RequestTarget(resource, *key_of(stored.object)), _delete_options(request), user, request
                )
        meta = {"resourceVersion": str(self.store.revision)}
        items = [msgspec.Raw(s.json) for s in found]
        identity = {"kind": f"{resource.kind}List", "apiVersion": resource.api_version}
        return answer(identity | {"metadata": meta, "items": items})


_REVIEW_PATHS: Final = [([group], [plural]) for group, plural, _ in discovery.REVIEWS]
_SUBRESOURCES: Final = {
    "Pod": {"eviction", "binding"},
    "ServiceAccount": {"token"},
    "CertificateSigningRequest": {"approval"},
}


def _has_subresource(target: RequestTarget) -> bool:
    """Return whether the target's resource has the subresource that the target names."""
    resource, sub = target.resource, target.subresource
    if sub == "status":
        return resource.status
    if sub == "scale":
        return resource.scale is not None
    return not resource.custom and sub in _SUBRESOURCES.get(resource.kind, ())


def _verb(request: ApiRequest, target: RequestTarget) -> str:
    """Return the request's RBAC verb, such as ``list``. Raises a refusal (405) for an unsupported HTTP method."""
    if request.method == "GET":
        return "watch" if request.watch else "get" if target.name else "list"
    if request.method == "DELETE":
        return "delete" if target.name else "deletecollection"
    if request.method not in _VERBS:
        raise not_allowed()
    return _VERBS[request.method]


def _check_body_type(request: ApiRequest) -> None:
    """Raise a refusal (415) if the request has a content type other than JSON or protobuf."""
    accepted = ("application/json", protobuf.MEDIA)
    if request.media and request.media not in accepted:
        message = f"the body of the request was in an unknown format ({request.media})"
        raise unsupported(f"{message}; accepted: {', '.join(accepted)}")


def _check_update_type(request: ApiRequest, target: RequestTarget) -> None:
    """Raise a refusal (415) if the content type of a PUT or PATCH is not supported for this resource."""
    kind = request.media
    if request.method == "PUT":
        _check_body_type(request)
    elif "apply-patch" in kind:
        raise unsupported("the sandbox does not support server-side apply; leave out --server-side")
    elif kind not in _PATCHES:
        raise unsupported(f"the body of the request was in an unknown format ({kind}); accepted: {', '.join(_PATCHES)}")
    elif kind == patching.STRATEGIC and target.resource.custom:
        message = "the body of the request was in an unknown format: custom resources take no strategic merge patch"
        raise unsupported(f"{message}; accepted: {patching.JSON_PATCH}, {patching.MERGE}")


def _delete_options(request: ApiRequest) -> Object:
    """Return the DeleteOptions from the body, completed from the query string, where older clients send them."""
    options = request.object()
    grace = request.query.get("gracePeriodSeconds")
    if grace is not None and grace.lstrip("-").isdigit():
        options.setdefault("gracePeriodSeconds", int(grace))
    if policy := request.query.get("propagationPolicy"):
        options.setdefault("propagationPolicy", policy)
    return options
