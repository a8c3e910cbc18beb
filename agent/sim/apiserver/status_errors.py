"""The API's error responses, as the Status objects that Kubernetes returns (reference: meta/v1 Status)."""

from typing import Any

import msgspec

from agent.sim.apiserver.resources import Resource


class StatusError(Exception):
    """An error response. ``details`` and ``retry_after_seconds`` go into ``Status.details``."""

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
            **({"reason": reason} if reason else {}),
            **({"details": details} if details else {}),
            "code": code,
        }

    @property
    def body(self) -> bytes:
        """The Status as JSON."""
        return msgspec.json.encode(self.status)


def _details(resource: Resource, name: str) -> dict[str, Any]:
    return {"name": name, **({"group": resource.group} if resource.group else {}), "kind": resource.plural}


def not_found(resource: Resource, name: str) -> StatusError:
    """Return a 404 for an object that does not exist."""
    return StatusError(404, "NotFound", f'{resource.label} "{name}" not found', details=_details(resource, name))


def no_such_path() -> StatusError:
    """Return a 404 for a path that is not served."""
    return StatusError(404, "NotFound", "the server could not find the requested resource", details={})


def already_exists(resource: Resource, name: str) -> StatusError:
    """Return a 409 for creating an object whose name is taken."""
    return StatusError(
        409, "AlreadyExists", f'{resource.label} "{name}" already exists', details=_details(resource, name)
    )


def conflict(resource: Resource, name: str, why: str = "") -> StatusError:
    """Return a 409 for an outdated resourceVersion, or for the conflict that ``why`` describes."""
    why = why or "the object has been modified; please apply your changes to the latest version and try again"
    text = f'Operation cannot be fulfilled on {resource.label} "{name}": {why}'
    return StatusError(409, "Conflict", text, details=_details(resource, name))


def invalid(resource: Resource, name: str, faults: list[tuple[str, str]]) -> StatusError:
    """Return a 422 that lists all faults, each given as (field path, message)."""
    label = f"{resource.kind}.{resource.group}" if resource.group else resource.kind
    listed = [f"{path}: {text}" for path, text in faults]
    summary = listed[0] if len(listed) == 1 else f"[{', '.join(listed)}]"
    causes = [{"reason": "FieldValueInvalid", "message": text, "field": path} for path, text in faults]
    details = _details(resource, name) | {"kind": resource.kind, "causes": causes}
    return StatusError(422, "Invalid", f'{label} "{name}" is invalid: {summary}', details=details)


def bad_request(message: str) -> StatusError:
    """Return a 400 for a malformed request."""
    return StatusError(400, "BadRequest", message)


def unprocessable(why: str) -> StatusError:
    """Return a 422 for a patch that cannot be applied."""
    cause = {"reason": "UnexpectedServerResponse", "message": why}
    text = "the server rejected our request due to an error in our request"
    return StatusError(422, "Invalid", text, details={"causes": [cause]})


def unsupported(message: str) -> StatusError:
    """Return a 415 for an unsupported content type."""
    return StatusError(415, "UnsupportedMediaType", message)


def not_allowed() -> StatusError:
    """Return a 405 for an HTTP method that the path does not support."""
    return StatusError(405, "MethodNotAllowed", "the server does not allow this method on the requested resource")


def expired(message: str) -> StatusError:
    """Return a 410 for a resourceVersion that is older than the stored history."""
    return StatusError(410, "Expired", message)


def unauthorized() -> StatusError:
    """Return a 401 for invalid credentials."""
    return StatusError(401, "Unauthorized", "Unauthorized")


def internal(message: str) -> StatusError:
    """Return a 500 for an internal error."""
    cause = {"message": message}
    return StatusError(500, "InternalError", f"Internal error occurred: {message}", details={"causes": [cause]})
