"""Requests and responses as plain values, and the parsing of request paths."""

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
AUTHENTICATED: Final = "system:authenticated"

Clock = Callable[[], datetime]


class AuthenticatedUser(msgspec.Struct, frozen=True):
    """The user who makes a request."""

    name: str
    groups: tuple[str, ...] = ()
    uid: str = ""
    extra: dict[str, list[str]] = {}


ADMIN: Final = AuthenticatedUser("kubernetes-admin", (MASTERS, AUTHENTICATED))
"""An administrator, for callers within the process."""


class ApiRequest(msgspec.Struct, frozen=True):
    """One request. ``user`` comes from the client certificate; if it is None, the Authorization header decides."""

    method: str
    path: str
    query: Mapping[str, str] = {}
    body: bytes = b""
    content_type: str = JSON
    accept: str = JSON
    authorization: str = ""
    user: AuthenticatedUser | None = None

    @property
    def dry(self) -> bool:
        """Whether this is a dry run, which stores nothing."""
        return self.query.get("dryRun") == "All"

    @property
    def watch(self) -> bool:
        """Whether this is a watch request."""
        return self.query.get("watch") in {"true", "1"}

    @property
    def media(self) -> str:
        """The content type without its parameters."""
        return self.content_type.partition(";")[0].strip()

    def json(self) -> Any:  # noqa: ANN401 - any JSON value
        """Return the decoded body. Raises a refusal (400) if it is neither JSON nor an object in protobuf."""
        try:
            if self.media == protobuf.MEDIA:
                return protobuf.decoded(self.body)
            return msgspec.json.decode(self.body)
        except (msgspec.DecodeError, RecursionError, ValueError) as error:
            raise bad_request(f"the object provided is unrecognized: {error}") from error

    def object(self) -> Object:
        """Return the body as an object, empty if there is no body. Raises a refusal (400) if it is not an object."""
        decoded = self.json() if self.body.strip() else {}
        if not isinstance(decoded, dict):
            raise bad_request("the object provided is unrecognized (must be of type Object)")
        return decoded


class ApiResponse(msgspec.Struct, frozen=True):
    """The response to a request."""

    code: int
    body: bytes
    content_type: str = JSON
    retry_after_seconds: int | None = None


def answer(value: Any, code: int = 200) -> ApiResponse:  # noqa: ANN401 - any JSON value
    """Return a response with the value as its JSON body."""
    return ApiResponse(code, msgspec.json.encode(value))


class RequestTarget(msgspec.Struct, frozen=True):
    """The target of a request: a collection, one object (if ``name`` is set), or a subresource of an object."""

    resource: Resource
    namespace: str = ""
    name: str = ""
    subresource: str = ""


Served = Mapping[tuple[str, str, str], Resource]
"""Resources by group, version and plural."""


def locate(path: str, served: Served) -> RequestTarget:
    """Parse a path below /api or /apis into its target.

    Raises:
        Refusal: 404, if no served resource has such a path.
    """
    parts = [unquote(part) for part in path.strip("/").split("/")]
    group = "" if parts[0] == "api" else parts[1]
    rest = parts[2:] if parts[0] == "api" else parts[3:]
    version = parts[1] if parts[0] == "api" else parts[2]
    namespace = ""
    # /namespaces/x and its subresources address the Namespace itself; other longer paths address objects in it.
    if len(rest) > 2 and rest[0] == "namespaces" and rest[2] not in {"status", "finalize"}:  # noqa: PLR2004
        namespace, rest = rest[1], rest[2:]
    resource = served.get((group, version, rest[0] if rest else ""))
    if resource is None or len(rest) > 3 or (namespace and not resource.namespaced):  # noqa: PLR2004
        raise no_such_path()
    name, subresource = [*rest[1:], "", ""][:2]
    if name and resource.namespaced and not namespace:
        raise no_such_path()
    return RequestTarget(resource, namespace, name, subresource)
