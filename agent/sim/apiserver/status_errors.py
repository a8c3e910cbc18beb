"""The error responses of the simulated API server.

Clients decide how to react from the code, reason and details of the Status object in the response (meta/v1 Status), so
these follow kube-apiserver. Each function here only returns the error. A handler raises it, and ``ApiRouter.handle``
turns it into the response.
"""

from typing import Any

import msgspec

from agent.sim.apiserver.resources import Resource


class StatusError(Exception):
    """Rejects a request with an HTTP error code and a Status object.

    Args:
        code: The HTTP status code.
        reason: The machine-readable reason, such as ``NotFound``. An empty one is left out of the Status.
        message: The text that kubectl prints.
        details: The Status's ``details``. Empty ones are left out.
        retry_after_seconds: If given, it is added to the details, and sent in the Retry-After header.
    """

    def __init__(
        self,
        code: int,
        reason: str,
        message: str,
        *,
        details: dict[str, Any] | None = None,
        retry_after_seconds: int | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.retry_after_seconds = retry_after_seconds
        if retry_after_seconds:
            details = (details or {}) | {"retryAfterSeconds": retry_after_seconds}

        self.status: dict[str, Any] = {
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": message,
        }
        if reason:
            self.status["reason"] = reason
        if details:
            self.status["details"] = details
        self.status["code"] = code

    @property
    def body(self) -> bytes:
        """The Status as JSON."""
        return msgspec.json.encode(self.status)


def _object_details(resource: Resource, name: str) -> dict[str, Any]:
    """Return the ``details`` that identify an object. As in kube-apiserver, their ``kind`` is the resource's plural."""
    details = {"name": name}
    if resource.group:
        details["group"] = resource.group
    details["kind"] = resource.plural
    return details


def not_found(resource: Resource, name: str) -> StatusError:
    """Return a 404 for an object that does not exist."""
    message = f'{resource.qualified_name} "{name}" not found'
    return StatusError(404, "NotFound", message, details=_object_details(resource, name))


def no_such_path() -> StatusError:
    """Return a 404 for a path that is not served."""
    return StatusError(404, "NotFound", "the server could not find the requested resource", details={})


def already_exists(resource: Resource, name: str) -> StatusError:
    """Return a 409 for creating an object whose name is taken."""
    message = f'{resource.qualified_name} "{name}" already exists'
    return StatusError(409, "AlreadyExists", message, details=_object_details(resource, name))


def conflict(resource: Resource, name: str, cause: str = "") -> StatusError:
    """Return a 409 for the conflict that ``cause`` describes, by default an outdated resourceVersion."""
    if not cause:
        cause = "the object has been modified; please apply your changes to the latest version and try again"
    message = f'Operation cannot be fulfilled on {resource.qualified_name} "{name}": {cause}'
    return StatusError(409, "Conflict", message, details=_object_details(resource, name))


def invalid(resource: Resource, name: str, violations: list[tuple[str, str]]) -> StatusError:
    """Return a 422 for an object that fails validation. Each violation is (field path, message)."""
    qualified_kind = f"{resource.kind}.{resource.group}" if resource.group else resource.kind
    descriptions = [f"{path}: {message}" for path, message in violations]
    summary = descriptions[0] if len(descriptions) == 1 else f"[{', '.join(descriptions)}]"
    causes = [{"reason": "FieldValueInvalid", "message": message, "field": path} for path, message in violations]
    # Unlike the other errors, kube-apiserver names the kind here, and not the resource's plural.
    details = _object_details(resource, name) | {"kind": resource.kind, "causes": causes}
    return StatusError(422, "Invalid", f'{qualified_kind} "{name}" is invalid: {summary}', details=details)


def invalid_field(resource: Resource, name: str, path: str, message: str) -> StatusError:
    """Return a 422 for an object with a single invalid field."""
    return invalid(resource, name, [(path, message)])


def bad_request(message: str) -> StatusError:
    """Return a 400 for a malformed request."""
    return StatusError(400, "BadRequest", message)


def patch_failed(explanation: str) -> StatusError:
    """Return a 422 for a patch that cannot be applied."""
    cause = {"reason": "UnexpectedServerResponse", "message": explanation}
    message = "the server rejected our request due to an error in our request"
    return StatusError(422, "Invalid", message, details={"causes": [cause]})


def unsupported_media_type(message: str) -> StatusError:
    """Return a 415 for an unsupported content type."""
    return StatusError(415, "UnsupportedMediaType", message)


def method_not_allowed() -> StatusError:
    """Return a 405 for an HTTP method that the path does not support."""
    return StatusError(405, "MethodNotAllowed", "the server does not allow this method on the requested resource")


def expired(message: str) -> StatusError:
    """Return a 410 for a resourceVersion that is older than the stored history."""
    return StatusError(410, "Expired", message)


def unauthorized() -> StatusError:
    """Return a 401 for invalid credentials."""
    return StatusError(401, "Unauthorized", "Unauthorized")


def internal_error(message: str) -> StatusError:
    """Return a 500."""
    cause = {"message": message}
    return StatusError(500, "InternalError", f"Internal error occurred: {message}", details={"causes": [cause]})
