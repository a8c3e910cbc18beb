"""Makes requests with a client token idempotent."""

import hashlib
import time
from collections.abc import Callable

import msgspec

from agent.sim.aws.query_protocol import AwsCall, AwsResponse, query_error

OK = 200
KEPT_SECONDS = 24 * 3600.0


class _Used(msgspec.Struct):
    digest: str
    answer: AwsResponse
    instances: tuple[str, ...]
    at: float


class ClientTokenCache:
    """Remembers each used client token with its request and answer. A refused request does not use up its token."""

    def __init__(self, ended: Callable[[str], bool]) -> None:
        self._is_terminated = ended
        self._used: dict[tuple[str, str], _Used] = {}

    def once(self, call: AwsCall, carry_out: Callable[[], tuple[AwsResponse, tuple[str, ...]]]) -> AwsResponse:
        """Execute a call, or answer it from memory if its client token has been used before.

        ``carry_out`` executes it, and returns the answer and the IDs of the instances that it launched.
        """
        token = call.form.get("ClientToken", "")
        if not token:
            return carry_out()[0]
        now, key = time.monotonic(), (call.action, token)
        digest = _digest(call)
        used = self._used.get(key)
        if used is not None and now - used.at < KEPT_SECONDS:
            return self._repeated_answer(used, digest, token)
        answer, instances = carry_out()
        if answer.status == OK:
            self._used[key] = _Used(digest, answer, instances, now)
        return answer

    def clear(self) -> None:
        """Forget all tokens."""
        self._used.clear()

    def _repeated_answer(self, used: _Used, digest: str, token: str) -> AwsResponse:
        """Return the first answer again, or an error if the parameters differ or all its instances are terminated."""
        if used.digest != digest:
            message = f"Arguments on this idempotent request are inconsistent with arguments used before: {token}"
            return query_error("IdempotentParameterMismatch", message)
        if used.instances and all(self._is_terminated(i) for i in used.instances):
            message = f"The instance of client token {token} is terminated"
            return query_error("IdempotentInstanceTerminated", message)
        return used.answer


def _digest(call: AwsCall) -> str:
    wanted = sorted((k, v) for k, v in call.form.items() if k not in {"ClientToken", "DryRun"})
    return hashlib.sha256(repr(wanted).encode()).hexdigest()
