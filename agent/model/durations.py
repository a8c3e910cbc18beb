"""Parses durations such as ``1h30m`` into whole seconds.

Karpenter's manifests write durations in the format of Go's ``time.ParseDuration``: one or more numbers, each followed
by a unit. Some fields, such as ``expireAfter``, also accept "Never".
"""

import re
from decimal import Decimal
from typing import Final

NEVER: Final = "Never"
_NANOSECONDS_PER_UNIT: Final = {
    "ns": 1,
    "us": 10**3,
    "µs": 10**3,
    "μs": 10**3,
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3600 * 10**9,
}
"""As in Go, microseconds may be written with the micro sign or with the Greek letter mu."""
_PART: Final = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h)", re.ASCII)
"""Matches one number and its unit."""
_MAX_NANOSECONDS: Final = 2**63 - 1
"""Go's limit, which is about 292 years."""
_MAX_LENGTH: Final = 64


class DurationError(ValueError):
    """The text is not a valid duration."""


def parse_duration(text: str) -> int:
    """Parse a Go duration such as ``1h30m`` into seconds, rounded up.

    Raises:
        DurationError: The text is not a duration, is negative, or exceeds Go's maximum of 292 years.
    """
    if text == "0":  # the only duration that Go accepts without a unit
        return 0
    if len(text) > _MAX_LENGTH:
        raise DurationError(f'"{text}" is not a duration')
    parts = _PART.findall(text)
    # findall skips what it cannot match, such as a sign, so check that the parts add up to the whole text.
    matched_text = "".join(number + unit for number, unit in parts)
    if not parts or matched_text != text:
        raise DurationError(f'"{text}" is not a duration')
    nanoseconds = int(sum(Decimal(number) * _NANOSECONDS_PER_UNIT[unit] for number, unit in parts))
    if nanoseconds > _MAX_NANOSECONDS:
        raise DurationError(f'"{text}" exceeds the maximum duration')
    return -(-nanoseconds // 10**9)  # integer division that rounds up


def parse_duration_or_never(text: str | None) -> int | None:
    """Parse a Go duration into seconds. Returns None if ``text`` is None or "Never".

    Raises:
        DurationError: As for ``parse_duration``.
    """
    return None if text is None or text == NEVER else parse_duration(text)


def parse_duration_or_none(text: str | None) -> int | None:
    """Parse a Go duration into seconds, without raising an error.

    Returns None if ``text`` is None, "Never" or invalid. Validation reports invalid text elsewhere.
    """
    try:
        return parse_duration_or_never(text)
    except DurationError:
        return None
