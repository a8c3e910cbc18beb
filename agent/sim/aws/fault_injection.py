"""Lets tests make calls to the simulated AWS fail, hang or be throttled, and logs every call.

Joinery has to cope with errors, lost responses and rate limits, which moto never produces. A test posts a ``FaultRule``
to the admin path ``/_faults``, or a ``Throttle`` to ``/_throttle``, so their field names are JSON keys. For example,
this lets the next CreateFleet succeed, but loses its response::

    {"action": "CreateFleet", "moment": "after"}

This module only selects the rule for a call. ``server.SimulatedAws`` carries it out.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final, Literal

import msgspec

from agent.sim.aws.query_protocol import AwsCall, AwsResponse, json_error, query_error


class FaultRule(msgspec.Struct, omit_defaults=True):
    """A fault to inject into the calls that match ``action`` and ``match``."""

    action: str
    """An AWS action, or ``*`` for all."""
    match: dict[str, str] = {}
    """The values that the call's parameters must have. A value that ends in ``*`` matches as a prefix."""
    code: str = "InternalError"
    """With ``message`` and ``status``, the error to return. Only the moment ``before`` uses them."""
    message: str = "injected"
    status: int = 400
    times: int = 1
    """How many more calls the rule applies to; -1 for all."""
    delay_seconds: float = 0.0
    """How long the call waits first, with any ``moment``."""
    moment: Literal["before", "cut", "after", "delay"] = "before"
    """The kind of fault.

    * ``before``: return the error without executing the call.
    * ``cut``: drop the connection without executing the call.
    * ``after``: execute the call and then drop the connection, so that the response is lost.
    * ``delay``: execute the call normally, after the delay.
    """


class Throttle(msgspec.Struct):
    """A token bucket for one action, as EC2 has for each. Every call takes one token."""

    action: str
    burst: float
    """The size of the bucket."""
    per_second: float
    """The rate at which it refills."""
    tokens: float = 0.0
    """The tokens that are left. ``add_throttle`` overwrites this and ``at``, whatever a test has posted."""
    at: float = 0.0
    """When ``tokens`` was last brought up to date, in seconds of the injector's clock."""


_EC2_RATE_LIMITS: Final = {
    "RunInstances": (5.0, 2.0),
    "TerminateInstances": (100.0, 5.0),
    "CreateTags": (100.0, 10.0),
    "Describe": (100.0, 20.0),
    "Create": (50.0, 5.0),
    "Delete": (50.0, 5.0),
}
"""EC2's own rate limits as (burst, per second), by action or prefix of an action. The longest match applies."""
_MAX_LOGGED_CALLS: Final = 20_000


class FaultInjector:
    """The active fault rules and throttles, and a log of the most recent calls.

    It has a lock of its own, because the server consults it before taking the lock around moto.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self.rules: list[FaultRule] = []
        self.calls: deque[dict[str, object]] = deque(maxlen=_MAX_LOGGED_CALLS)
        self._buckets_by_action: dict[str, Throttle] = {}
        self._uses_ec2_rate_limits = False

    def log_call(self, call: AwsCall) -> None:
        # The Value of an SSM parameter is a secret, such as the bootstrap token.
        json_parameters = {name: value for name, value in call.json.items() if name != "Value"}
        with self._lock:
            self.calls.append(
                {
                    "at": time.time(),
                    "service": call.service,
                    "action": call.action,
                    "form": call.form,
                    "json": json_parameters,
                }
            )

    def clear(self) -> None:
        """Remove all fault rules and throttles. The log of calls is kept."""
        with self._lock:
            self.rules.clear()
            self._buckets_by_action.clear()
            self._uses_ec2_rate_limits = False

    def add_throttle(self, bucket: Throttle) -> None:
        """Begin to throttle one action, with a full bucket."""
        bucket.tokens = bucket.burst
        bucket.at = self._clock()
        with self._lock:
            self._buckets_by_action[bucket.action] = bucket

    def throttle_like_ec2(self) -> None:
        """Begin to throttle EC2's actions at EC2's own rates. An action with its own throttle keeps that."""
        self._uses_ec2_rate_limits = True

    def take_token(self, call: AwsCall) -> AwsResponse | None:
        """Take a token from the action's bucket. Return a RequestLimitExceeded error if it is empty, else None."""
        with self._lock:
            bucket = self._buckets_by_action.get(call.action)
            if bucket is None and self._uses_ec2_rate_limits:
                bucket = self._create_ec2_bucket(call)
            if bucket is None:
                return None

            now = self._clock()
            refill = (now - bucket.at) * bucket.per_second
            bucket.tokens = min(bucket.burst, bucket.tokens + refill)
            bucket.at = now
            if bucket.tokens >= 1:
                bucket.tokens -= 1
                return None
        return error_response(call, "RequestLimitExceeded", "Request limit exceeded.", 503)

    def _create_ec2_bucket(self, call: AwsCall) -> Throttle | None:
        """Store and return a full bucket with EC2's rate for the action, or return None if it has no known rate."""
        prefixes = [prefix for prefix in _EC2_RATE_LIMITS if call.action.startswith(prefix)]
        if call.service != "ec2" or not prefixes:
            return None
        burst, per_second = _EC2_RATE_LIMITS[max(prefixes, key=len)]
        bucket = Throttle(call.action, burst, per_second, tokens=burst, at=self._clock())
        return self._buckets_by_action.setdefault(call.action, bucket)

    def take_rule(self, call: AwsCall) -> FaultRule | None:
        """Return the first rule that matches the call and count one use of it, or return None if no rule matches."""
        with self._lock:
            for rule in self.rules:
                is_used_up = rule.times == 0
                if is_used_up or not _matches_call(rule, call):
                    continue
                if rule.times > 0:  # a negative count is unlimited
                    rule.times -= 1
                return rule
        return None


def _matches_call(rule: FaultRule, call: AwsCall) -> bool:
    if rule.action not in {call.action, "*"}:
        return False
    # The parameters are a form in the query protocol, which EC2 uses, and JSON for services such as SSM.
    parameters = call.form or {name: str(value) for name, value in call.json.items()}
    return all(_matches_pattern(parameters.get(name, ""), pattern) for name, pattern in rule.match.items())


def _matches_pattern(value: str, pattern: str) -> bool:
    if pattern.endswith("*"):
        return value.startswith(pattern.removesuffix("*"))
    return value == pattern


def error_response(call: AwsCall, code: str, message: str, status: int) -> AwsResponse:
    """Return an error in the call's protocol, query or JSON."""
    return query_error(code, message, status) if call.form else json_error(code, message, status)
