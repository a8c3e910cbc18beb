"""The entry point of the simulated API server: authenticates, authorizes and routes each request.

``ApiRouter`` uses no sockets, so tests can call it directly; ``https_server`` puts it behind HTTPS. It handles one
request at a time, under the store's lock, so every request is atomic. Any step can reject a request by raising
StatusError, which becomes the response.

There are three kinds of path: resources (``/api/v1/pods``), reviews (``.../selfsubjectreviews``, which store nothing),
and the server's description of itself (health, version, discovery and OpenAPI).
"""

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
    json_response,
    parse_resource_path,
)
from agent.sim.apiserver.object_writes import ObjectWriter
from agent.sim.apiserver.pods import PodSubresources, success_status
from agent.sim.apiserver.resources import BY_KIND, Object
from agent.sim.apiserver.selectors import parse_selectors, required_name
from agent.sim.apiserver.status_errors import (
    StatusError,
    bad_request,
    method_not_allowed,
    no_such_path,
    unsupported_media_type,
)
from agent.sim.apiserver.store import RevisionStore, StoredObject, key_of
from agent.sim.apiserver.watches import WatchStream

_VERB_BY_WRITE_METHOD: Final = {"POST": "create", "PUT": "update", "PATCH": "patch"}
_PATCH_FUNCTION_BY_MEDIA_TYPE: Final[dict[str, Callable[[Any, Any], Any]]] = {
    patching.MERGE: patching.apply_merge_patch,
    patching.JSON_PATCH: patching.apply_json_patch,
    patching.STRATEGIC: patching.apply_strategic_merge_patch,
}
_HEALTH_PATHS: Final = frozenset({"/healthz", "/livez", "/readyz"})
_REVIEW_RESOURCES: Final = frozenset((review.group, review.plural) for review in discovery.REVIEWS)
_KINDS_RETURNED_ON_DELETE: Final = frozenset({"Pod", "Namespace", "ServiceAccount", "PersistentVolume"})
"""For these kinds, kube-apiserver responds to a deletion with the object instead of a Status."""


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
        self._writer = ObjectWriter(self.store, clock, self.authority, seed)
        """Its ``effects.served`` is the routing table, because writes of CRDs change what is served."""
        self._pods = PodSubresources(self.store, clock, self._writer)
        self._reader = GetHandler(self.store, clock)

        for obj in initial_objects.new_cluster_objects(server, self.authority.pem, cluster):
            target = RequestTarget(BY_KIND[obj["kind"]], obj["metadata"].get("namespace", ""))
            self._writer.create(target, obj, ADMIN, ApiRequest("POST", ""))

    def handle(self, request: ApiRequest) -> ApiResponse | WatchStream:
        """Return the response to a request, or the event stream if it is a watch.

        A rejected request gets an error response; StatusError is not raised.
        """
        try:
            with self.store.lock:
                user = self._authenticator.authenticate(request)
                return self._route(request, user)
        except StatusError as error:
            return ApiResponse(error.code, error.body, retry_after_seconds=error.retry_after_seconds)

    def _route(self, request: ApiRequest, user: AuthenticatedUser) -> ApiResponse | WatchStream:
        """Authorize a request and route it by path: to a review, to a resource, or to discovery and health."""
        segments = request.path.strip("/").split("/")
        match segments:
            # Reviews come first: their paths look like those of resources, but they are not in ``served``.
            case [_, group, _version, plural] if (group, plural) in _REVIEW_RESOURCES and request.method == "POST":
                _check_body_type(request)
                self._authorizer.check(user, AccessRequest("create", group, plural))
                return subresources.handle_review(self._authorizer, user, plural, request)
            case ["api", _version, _plural, *_] | ["apis", _, _version, _plural, *_]:
                target = parse_resource_path(request.path, self._writer.effects.served)
                return self._route_resource(request, user, target)
            case _:
                path = "/" + "/".join(segments)
                self._authorizer.check(user, AccessRequest("get", path=path))
                if request.method != "GET":
                    raise method_not_allowed()
                return self._describe_server(path)

    def _describe_server(self, path: str) -> ApiResponse:
        """Respond to a GET for health, version, discovery or OpenAPI. Raises StatusError (404) for any other path."""
        if path in _HEALTH_PATHS:
            return ApiResponse(200, b"ok", "text/plain; charset=utf-8")
        if path == "/openapi/v2":
            return ApiResponse(200, discovery.EMPTY_OPENAPI_V2, "application/octet-stream")
        document = self._discovery_document(path)
        if document is None:
            raise no_such_path()
        return json_response(document)

    def _discovery_document(self, path: str) -> Object | None:
        """Return the JSON document about the server that is at this path, or None if there is none."""
        resources = list(self._writer.effects.served.values())
        match path.removeprefix("/").split("/"):
            case ["version"]:
                return discovery.version_info(initial_objects.KUBERNETES_VERSION)
            case ["api"]:
                _, _, address = self.server.partition("://")
                return discovery.api_versions(address)
            case ["api", "v1"]:
                return discovery.api_resource_list(resources, "", "v1")
            case ["apis"]:
                return discovery.api_group_list(resources)
            case ["apis", group]:
                return discovery.api_group(resources, group)
            case ["apis", group, version]:
                return discovery.api_resource_list(resources, group, version)
            case ["openapi", "v3"]:
                return discovery.openapi_index(resources)
            case ["openapi", "v3", *_]:
                return discovery.openapi_document(resources, path.removeprefix("/openapi/v3"))
            case _:
                return None

    def _route_resource(
        self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget
    ) -> ApiResponse | WatchStream:
        """Authorize a request for a resource and pass it to the handler of its HTTP method."""
        if target.subresource and not discovery.has_subresource(target.resource, target.subresource):
            raise no_such_path()
        self._authorizer.check(user, _access_request(request, target))

        if request.method == "GET":
            return self._get(request, target)
        if request.method == "POST":
            return self._post(request, user, target)
        if request.method in {"PUT", "PATCH"} and target.name:
            return self._update(request, user, target)
        if request.method == "DELETE" and not target.subresource:
            if target.name:
                return self._delete(request, user, target)
            return self._delete_collection(request, user, target)
        raise method_not_allowed()

    def _get(self, request: ApiRequest, target: RequestTarget) -> ApiResponse | WatchStream:
        """Respond to a GET with a watch, a list, an object's Scale or the object itself."""
        if request.is_watch:
            return self._reader.start_watch(target, request)
        if not target.name:
            return self._reader.list_response(target, request)
        stored = self._writer.get_existing(target)
        if target.subresource == "scale":
            return json_response(subresources.scale_of(target.resource, stored.object))
        return self._reader.object_response(target.resource, stored, request)

    def _post(self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget) -> ApiResponse:
        """Handle a POST: evict or bind a pod, issue a ServiceAccount token, or create an object."""
        _check_body_type(request)
        if target.subresource == "eviction":
            return json_response(self._pods.evict(target, request, user), 201)
        if target.subresource == "binding":
            return json_response(self._pods.bind(target, request), 201)
        if target.subresource == "token":
            account = self._writer.get_existing(target).object
            return subresources.handle_token_request(self._authenticator, account, request)

        # An object is created in a collection, which must belong to one namespace if the resource is namespaced.
        lacks_namespace = target.resource.namespaced and not target.namespace
        if target.name or lacks_namespace:
            raise method_not_allowed()
        storage_target, obj = _to_storage_version(target, request.object())
        defaults_and_validation.check_shape(storage_target.resource, obj)
        # The client may have sent no metadata, which ``create`` rejects only later.
        with_metadata = obj | {"metadata": obj.get("metadata") or {}}
        check_node_restriction(user, storage_target.resource.collection, with_metadata)
        stored = self._writer.create(storage_target, obj, user, request)
        return self._reader.object_response(target.resource, stored, request, 201)

    def _update(self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget) -> ApiResponse:
        """Handle a PUT or PATCH of an object or of its status, scale or approval."""
        resource = target.resource
        _check_update_type(request, target)
        before = self._writer.get_existing(target)
        check_node_restriction(user, resource.collection, before.object)  # a kubelet may change only its own objects
        if target.subresource == "scale":
            return self._update_scale(request, user, target, before)

        # A patch refers to the fields of the API version that the client uses.
        if events.is_alternate_version(resource):
            current = events.from_stored_form(resource, before.object)
        else:
            current = before.copy()
        obj = _updated_object(request, current)
        defaults_and_validation.check_shape(resource, obj)

        storage_target, obj = _to_storage_version(target, obj)
        if target.subresource == "approval":
            subresources.prepare_approval(self._authorizer, user, before.object, obj, self.clock)
        stored = self._writer.update(storage_target, obj, user, request)
        return self._reader.object_response(resource, stored, request)

    def _update_scale(
        self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget, before: StoredObject
    ) -> ApiResponse:
        """Apply a PUT or PATCH of a Scale to the workload itself, and respond with its new Scale."""
        resource = target.resource
        scale = _updated_object(request, subresources.scale_of(resource, before.object))
        workload = subresources.with_scale(resource, before, scale)
        workload_target = RequestTarget(resource, target.namespace, target.name)
        stored = self._writer.update(workload_target, workload, user, request)
        return json_response(subresources.scale_of(resource, stored.object))

    def _delete(self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget) -> ApiResponse:
        """Delete one object. Respond with a success Status, or with the object if it is not removed yet."""
        resource = target.resource
        check_node_restriction(user, resource.collection, self._writer.get_existing(target).object)
        result = self._writer.delete(target, _delete_options(request), user, request)
        if result.is_removed and resource.kind not in _KINDS_RETURNED_ON_DELETE:
            return json_response(success_status(target, result.latest.object["metadata"]["uid"]))
        return self._reader.object_response(resource, result.latest, request)

    def _delete_collection(self, request: ApiRequest, user: AuthenticatedUser, target: RequestTarget) -> ApiResponse:
        """Delete the objects that match the request's selectors, and respond with them as they were before."""
        resource = target.resource
        query = request.query
        matches = parse_selectors(resource, query.get("labelSelector", ""), query.get("fieldSelector", ""))
        selected = [
            stored for stored in self.store.all(resource.collection, target.namespace) if matches(stored.object)
        ]
        for stored in selected:
            key = key_of(stored.object)
            if self.store.get(resource.collection, key) is None:
                continue  # it was removed as a dependent of an earlier object
            self._writer.delete(RequestTarget(resource, *key), _delete_options(request), user, request)

        deleted_list = {
            "kind": f"{resource.kind}List",
            "apiVersion": resource.api_version,
            "metadata": {"resourceVersion": str(self.store.revision)},
            "items": [msgspec.Raw(stored.json) for stored in selected],
        }
        return json_response(deleted_list)


def _access_request(request: ApiRequest, target: RequestTarget) -> AccessRequest:
    """Return the access that the request needs. Raises StatusError (405) for an unsupported HTTP method."""
    resource = target.resource
    return AccessRequest(
        verb=_rbac_verb(request, target),
        group=resource.group,
        resource=f"{resource.plural}/{target.subresource}" if target.subresource else resource.plural,
        namespace=target.namespace,
        # As in Kubernetes, a rule with ``resourceNames`` covers a list or watch that selects one of those names.
        name=target.name or required_name(request.query.get("fieldSelector", "")),
    )


def _rbac_verb(request: ApiRequest, target: RequestTarget) -> str:
    if request.method == "GET":
        if request.is_watch:
            return "watch"
        return "get" if target.name else "list"
    if request.method == "DELETE":
        return "delete" if target.name else "deletecollection"
    if request.method not in _VERB_BY_WRITE_METHOD:
        raise method_not_allowed()
    return _VERB_BY_WRITE_METHOD[request.method]


def _to_storage_version(target: RequestTarget, obj: Object) -> tuple[RequestTarget, Object]:
    """Return the target and the object as they are stored. Only Events in events.k8s.io need converting."""
    if not events.is_alternate_version(target.resource):
        return target, obj
    return RequestTarget(BY_KIND["Event"], target.namespace, target.name), events.to_stored_form(obj)


def _updated_object(request: ApiRequest, current: Object) -> Object:
    """Return the object to store: the body of a PUT, or ``current`` with the request's patch applied."""
    if request.method == "PUT":
        return request.object()
    # ``_check_update_type`` has rejected all other media types.
    apply_patch = _PATCH_FUNCTION_BY_MEDIA_TYPE[request.media_type]
    patched = apply_patch(current, request.json())
    if not isinstance(patched, dict) or not isinstance(patched.get("metadata"), dict):
        raise bad_request("the patched document is no object")
    return patched


def _check_body_type(request: ApiRequest) -> None:
    """Raise StatusError (415) if the request has a content type other than JSON or protobuf."""
    accepted = ("application/json", protobuf.MEDIA_TYPE)
    if request.media_type and request.media_type not in accepted:
        message = f"the body of the request was in an unknown format ({request.media_type})"
        raise unsupported_media_type(f"{message}; accepted: {', '.join(accepted)}")


def _check_update_type(request: ApiRequest, target: RequestTarget) -> None:
    """Raise StatusError (415) if the content type of a PUT or PATCH is not supported for this resource."""
    if request.method == "PUT":
        _check_body_type(request)
        return
    media_type = request.media_type
    if "apply-patch" in media_type:
        raise unsupported_media_type("the sandbox does not support server-side apply; leave out --server-side")
    if media_type not in _PATCH_FUNCTION_BY_MEDIA_TYPE:
        accepted = ", ".join(_PATCH_FUNCTION_BY_MEDIA_TYPE)
        raise unsupported_media_type(
            f"the body of the request was in an unknown format ({media_type}); accepted: {accepted}"
        )
    if media_type == patching.STRATEGIC and target.resource.is_custom:
        message = "the body of the request was in an unknown format: custom resources take no strategic merge patch"
        raise unsupported_media_type(f"{message}; accepted: {patching.JSON_PATCH}, {patching.MERGE}")


def _delete_options(request: ApiRequest) -> Object:
    """Return the DeleteOptions from the body, completed from the query string, where older clients send them."""
    options = request.object()
    grace_period = request.query.get("gracePeriodSeconds")
    if grace_period is not None and grace_period.lstrip("-").isdigit():
        options.setdefault("gracePeriodSeconds", int(grace_period))
    if policy := request.query.get("propagationPolicy"):
        options.setdefault("propagationPolicy", policy)
    return options
