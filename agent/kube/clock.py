"""Sources of time and randomness, which a simulation can replace."""

import random
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime

import msgspec


def utc_now() -> datetime:
    """Return the current time in UTC, with its time zone set."""
    return datetime.now(UTC)


class Clock(msgspec.Struct, frozen=True):
    """The time, randomness and sleep functions of threads that wait. A simulation passes in its own."""

    monotonic: Callable[[], float] = time.monotonic
    now: Callable[[], datetime] = utc_now
    jitter: Callable[[], float] = random.random
    """Returns a random number in [0, 1)."""
    wait: Callable[[threading.Event, float], bool] = threading.Event.wait
    """Sleeps for the given seconds or until the event is set, and returns whether it is set."""
