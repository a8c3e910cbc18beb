"""Collects pending pods for a short time, so that one decision covers a whole burst.

Launching a node for each pod as it appears would give many small nodes. As in Karpenter, a window opens with the first
pending pod, and delays provisioning. It closes when no new pod has arrived for the idle time. It also has a maximum
duration, so that a steady trickle of pods does not wait forever.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta


@dataclass
class BatchWindow:
    """Delays provisioning while new pending pods keep arriving.

    It tracks opaque keys. Most are pod UIDs, but the caller may add others, such as nodes whose pods need new nodes.
    """

    idle: timedelta
    """The window closes this long after the last new key."""
    longest: timedelta
    """The window closes this long after it opened, at the latest."""
    _previous_keys: frozenset[str] = field(default=frozenset())
    _opened_at: datetime | None = None
    _last_arrival_at: datetime | None = None

    def offer(self, pending: Iterable[str], now: datetime) -> bool:
        """Record the keys that are pending now, and return whether provisioning may go ahead.

        A new key opens or extends the window. The result is False only while the window is open.
        """
        keys = frozenset(pending)
        new_keys = keys - self._previous_keys
        self._previous_keys = keys
        if not keys:
            self._reset()
            return True

        if new_keys:
            if self._opened_at is None:
                self._opened_at = now
            self._last_arrival_at = now
        closing_time = self.closes_at()
        return closing_time is None or now >= closing_time

    def closes_at(self) -> datetime | None:
        """Return when the window closes if no new key arrives, or None if there is no window.

        The time may be in the past: a closed window is kept until ``decided`` is called, or no key is left.
        """
        if self._opened_at is None or self._last_arrival_at is None:
            return None
        return min(self._last_arrival_at + self.idle, self._opened_at + self.longest)

    def decided(self) -> None:
        """Discard the window after a provisioning decision. Pods that stay pending do not open a new one."""
        self._reset()

    def _reset(self) -> None:
        self._opened_at = None
        self._last_arrival_at = None
