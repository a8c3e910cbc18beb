"""Fault injection for the simulated AWS: refuse a call, lose its answer, delay it, or throttle it."""

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Literal

import msgspec

from agent.sim.aws.query_protocol import AwsCall, AwsResponse, json_error, query_error


class FaultRule(msgspec.Struct, omit_defaults=True):
    """A fault to inject into the calls that match ``action`` and ``match``.

    ``moment`` selects the fault. ``before`` returns the error without executing the call. ``cut`` drops the connection
    without executing it. ``after`` executes it and then drops the connection, so that the answer is lost. ``delay``
    only waits.
    """

    action: str
    match: dict[str, str] = {}
    """The values that the call's parameters must have. A value that ends in ``*`` matches as a prefix."""
    code: str = "InternalError"
    message: str = "injected"
    status: int = 400
    times: int = 1
    """How many more calls the rule applies to; -1 for all."""
    delay_seconds: float = 0.0
    moment: Literal["before", "cut", "after", "delay"] = "before"


class Throttle(msgspec.Struct):
    """A token bucket for one action, as EC2 has for each."""

    action: str
    burst: float
    per_second: float
    tokens: float = 0.0
    at: float = 0.0


EC2_RATES = {
    "RunInstances": (5.0, 2.0),
    "TerminateInstances": (100.0, 5.0),
    "CreateTags": (100.0, 10.0),
    "Describe": (100.0, 20.0),
    "Create": (50.0, 5.0),
    "Delete": (50.0, 5.0),
}
"""EC2's own rate limits as (burst, per second), by action or prefix of an action. The longest match applies."""
LOGGED = 20_000


class FaultInjector:
    """The active fault rules and throttles, and a log of the calls."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self.rules: list[FaultRule] = []
        self.throttles: dict[str, Throttle] = {}
        self.calls: deque[dict[str, object]] = deque(maxlen=LOGGED)
        self._like_ec2 = False

    def log(self, call: AwsCall) -> None:
        """Record a call with its time and parameters, leaving out an SSM parameter's secret value."""
        hidden = {k: v for k, v in call.json.items() if k != "Value"}
        with self._lock:
            self.calls.append(
                {"at": time.time(), "service": call.service, "action": call.action, "form": call.form, "json": hidden}
            )

    def throttled(self, call: AwsCall) -> AwsResponse | None:
        """Take a token from the action's bucket. Returns a RequestLimitExceeded error if it is empty, else None."""
        with self._lock:
            bucket = self.throttles.get(call.action) or (self._ec2_bucket(call) if self._like_ec2 else None)
            if bucket is None:
                return None
            now = self._clock()
            bucket.tokens = min(bucket.burst, bucket.tokens + (now - bucket.at) * bucket.per_second)
            bucket.at = now
            if bucket.tokens >= 1:
                bucket.tokens -= 1
                return None
        return refusal(call, "RequestLimitExceeded", "Request limit exceeded.", 503)

    def clear(self) -> None:
        """Remove all fault rules and throttles."""
        with self._lock:
            self.rules.clear()
            self.throttles.clear()
            self._like_ec2 = False

    def throttle_like_ec2(self) -> None:
        """Begin to throttle every EC2 action at EC2's own rates."""
        self._like_ec2 = True

    def _ec2_bucket(self, call: AwsCall) -> Throttle | None:
        """Return the action's token bucket, created at EC2's own rate if needed, or None if EC2 has no rate for it."""
        names = [n for n in EC2_RATES if call.service == "ec2" and call.action.startswith(n)]
        if not names:
            return None
        burst, per_second = EC2_RATES[max(names, key=len)]
        made = Throttle(call.action, burst, per_second, burst, self._clock())
        return self.throttles.setdefault(call.action, made)

    def throttle(self, rule: Throttle) -> None:
        """Begin to throttle an action, with a full bucket."""
        rule.tokens, rule.at = rule.burst, self._clock()
        with self._lock:
            self.throttles[rule.action] = rule

    def take(self, call: AwsCall) -> FaultRule | None:
        """Return the first rule that matches the call and count one use of it, or None if no rule matches."""
        with self._lock:
            for rule in self.rules:
                if rule.times != 0 and rule.action in {call.action, "*"} and _matches(rule, call):
                    if rule.times > 0:
                        rule.times -= 1
                    return rule
        return None


def _matches(rule: FaultRule, call: AwsCall) -> bool:
    values = call.form or {k: str(v) for k, v in call.json.items()}
    return all(_matches_value(values.get(key, ""), wanted) for key, wanted in rule.match.items())


def _matches_value(value: str, wanted: str) -> bool:
    return value.startswith(wanted[:-1]) if wanted.endswith("*") else value == wanted


def refusal(call: AwsCall, code: str, message: str, status: int) -> AwsResponse:
    """Return an error answer in the call's protocol, query or JSON."""
    return query_error(code, message, status) if call.form else json_error(code, message, status)
