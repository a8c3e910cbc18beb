"""Makes requests with a client token idempotent in the simulated EC2.

Joinery repeats a launch with the same token after a crash or a lost response, and relies on EC2 not to launch twice.
Moto would launch again. Here, for a day, a request with a known token gets the first response again (EC2 API reference,
"Ensuring idempotency").
"""

import hashlib
import time
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from agent.sim.aws.query_protocol import OK, AwsCall, AwsResponse, query_error

_TOKEN_LIFETIME_SECONDS: Final = 24 * 3600.0


class CallResult(NamedTuple):
    """The response to a call, and the IDs of the instances that the call launched."""

    response: AwsResponse
    instance_ids: tuple[str, ...] = ()


class _UsedToken(msgspec.Struct):
    request_digest: str
    result: CallResult
    used_at: float
    """In seconds of ``time.monotonic``."""


class ClientTokenCache:
    """Remembers each used client token with its request and response."""

    def __init__(self, is_terminated: Callable[[str], bool]) -> None:
        self._is_terminated = is_terminated
        """Returns whether the instance with this ID is terminated."""
        self._used_tokens: dict[tuple[str, str], _UsedToken] = {}
        """By action and token."""

    def execute_once(self, call: AwsCall, execute: Callable[[], CallResult]) -> AwsResponse:
        """Return the response of ``execute``, or the remembered one if the call's client token has been used."""
        token = call.form.get("ClientToken", "")
        if not token:
            return execute().response

        now = time.monotonic()
        key = (call.action, token)
        request_digest = _request_digest(call)
        used = self._used_tokens.get(key)
        if used is not None and now - used.used_at < _TOKEN_LIFETIME_SECONDS:
            return self._response_to_repeat(used, request_digest, token)

        result = execute()
        # A rejected request does not use up its token. A fleet that found no capacity does: its status is OK.
        if result.response.status == OK:
            self._used_tokens[key] = _UsedToken(request_digest, result, now)
        return result.response

    def clear(self) -> None:
        self._used_tokens.clear()

    def _response_to_repeat(self, used: _UsedToken, request_digest: str, token: str) -> AwsResponse:
        """Return the first response again, or an error if the parameters differ or all its instances are terminated."""
        if used.request_digest != request_digest:
            message = f"Arguments on this idempotent request are inconsistent with arguments used before: {token}"
            return query_error("IdempotentParameterMismatch", message)
        instance_ids = used.result.instance_ids
        if instance_ids and all(self._is_terminated(instance_id) for instance_id in instance_ids):
            message = f"The instance of client token {token} is terminated"
            return query_error("IdempotentInstanceTerminated", message)
        return used.result.response


def _request_digest(call: AwsCall) -> str:
    """Return a hash of the parameters that must not change when a request is repeated."""
    parameters = sorted((key, value) for key, value in call.form.items() if key not in {"ClientToken", "DryRun"})
    return hashlib.sha256(repr(parameters).encode()).hexdigest()
