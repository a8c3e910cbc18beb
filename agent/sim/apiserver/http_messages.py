"""The requests and responses of the simulated API server, and the parsing of request paths.

They are plain values without a socket, so that tests can call the API within their own process. ``https_server``
converts between them and HTTP.
"""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from agent.sim.apiserver import protobuf
from agent.sim.apiserver.resources import Object, Resource
from agent.sim.apiserver.status_errors import bad_request, no_such_path

JSON: Final = "application/json"
MASTERS: Final = "system:masters"
"""The group whose members may do everything, regardless of RBAC."""
AUTHENTICATED: Final = "system:authenticated"
"""The group of every user who is not anonymous."""

_NAMESPACE_SUBRESOURCES: Final = frozenset({"status", "finalize"})
_MAX_TARGET_SEGMENTS: Final = 3
"""After the API version and the namespace, a path has at most ``PLURAL/NAME/SUBRESOURCE``."""

Clock = Callable[[], datetime]


class AuthenticatedUser(msgspec.Struct, frozen=True):
    """The user who makes a request, as in Kubernetes' UserInfo."""

    name: str
    groups: tuple[str, ...] = ()
    uid: str = ""
    extra: dict[str, list[str]] = {}


ADMIN: Final = AuthenticatedUser("kubernetes-admin", (MASTERS, AUTHENTICATED))
"""An administrator, for callers within the process."""


class ApiRequest(msgspec.Struct, frozen=True):
    """An HTTP request to the API."""

    method: str
    path: str
    query: Mapping[str, str] = {}
    body: bytes = b""
    content_type: str = JSON
    accept: str = JSON
    authorization: str = ""
    """The Authorization header. It is only used if ``user`` is None."""
    user: AuthenticatedUser | None = None
    """The user in the verified client certificate, or the one that a caller within the process acts as."""

    @property
    def is_dry_run(self) -> bool:
        return self.query.get("dryRun") == "All"

    @property
    def is_watch(self) -> bool:
        return self.query.get("watch") in {"true", "1"}

    @property
    def media_type(self) -> str:
        """The content type without parameters such as ``charset``."""
        return self.content_type.partition(";")[0].strip()

    def json(self) -> Any:  # noqa: ANN401 - any JSON value
        """Return the body as decoded JSON, even if it was sent as protobuf. Raises StatusError (400) if malformed."""
        try:
            if self.media_type == protobuf.MEDIA_TYPE:
                return protobuf.decode_object(self.body)
            return msgspec.json.decode(self.body)
        except (msgspec.DecodeError, RecursionError, ValueError) as error:
            raise bad_request(f"the object provided is unrecognized: {error}") from error

    def object(self) -> Object:
        """Return the body as an object, empty if there is no body. Raises StatusError (400) if it is not an object."""
        decoded = self.json() if self.body.strip() else {}
        if not isinstance(decoded, dict):
            raise bad_request("the object provided is unrecognized (must be of type Object)")
        return decoded


class ApiResponse(msgspec.Struct, frozen=True):
    """The response to any request other than a watch."""

    code: int
    body: bytes
    content_type: str = JSON
    retry_after_seconds: int | None = None
    """The value of the Retry-After header, or None to send no such header."""


def json_response(value: Any, code: int = 200) -> ApiResponse:  # noqa: ANN401 - any JSON value
    return ApiResponse(code, msgspec.json.encode(value))


class RequestTarget(msgspec.Struct, frozen=True):
    """What a request's path addresses: a collection, an object, or a subresource of an object."""

    resource: Resource
    namespace: str = ""
    """Empty for a cluster-scoped resource, and for a collection across all namespaces."""
    name: str = ""
    """Empty for a collection."""
    subresource: str = ""


ServedResources = Mapping[tuple[str, str, str], Resource]
"""Resources by group, version and plural."""


def parse_resource_path(path: str, served: ServedResources) -> RequestTarget:
    """Return the target of a path such as ``/apis/apps/v1/namespaces/shop/deployments/web/scale``.

    The path must begin with ``/api/VERSION`` or ``/apis/GROUP/VERSION``. Raises StatusError (404) if no served resource
    has such a path. Whether the subresource exists is not checked.
    """
    all_segments = [unquote(segment) for segment in path.strip("/").split("/")]
    if all_segments[0] == "api":
        group = ""
        _, version, *segments = all_segments
    else:
        _, group, version, *segments = all_segments

    namespace = ""
    if _is_within_namespace(segments):
        _, namespace, *segments = segments

    if len(segments) > _MAX_TARGET_SEGMENTS:
        raise no_such_path()
    missing_segments = [""] * (_MAX_TARGET_SEGMENTS - len(segments))
    plural, name, subresource = segments + missing_segments

    resource = served.get((group, version, plural))
    if resource is None:
        raise no_such_path()
    if namespace and not resource.namespaced:
        raise no_such_path()
    # A collection can be addressed across all namespaces, but a single object cannot.
    if name and resource.namespaced and not namespace:
        raise no_such_path()
    return RequestTarget(resource, namespace, name, subresource)


def _is_within_namespace(segments: list[str]) -> bool:
    """Return whether the segments after the API version address objects in a namespace, as ``namespaces/x/pods`` does.

    ``namespaces/x`` and ``namespaces/x/status`` address the Namespace object itself.
    """
    match segments:
        case ["namespaces", _, next_segment, *_]:
            return next_segment not in _NAMESPACE_SUBRESOURCES
        case _:
            return False
