"""Collects pending pods for a short time, so that one decision covers all of them.

The window opens with the first pending pod. It closes when no new pod has come for the idle time, or after the longest
time at the latest. So a burst becomes one decision, and a steady trickle does not wait forever.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta


@dataclass
class BatchWindow:
    """Karpenter's batch window, which delays provisioning while new pending pods keep arriving.

    It tracks UIDs. A node whose pods have to move counts like a pending pod.
    """

    idle: timedelta
    longest: timedelta
    _seen: frozenset[str] = field(default=frozenset())
    _opened: datetime | None = None
    _last_new: datetime | None = None

    def offer(self, pending: Iterable[str], now: datetime) -> bool:
        """Record the UIDs that are pending now, and return whether provisioning may go ahead.

        A new UID opens or extends the window. The result is False only while the window is open.
        """
        uids = frozenset(pending)
        new = uids - self._seen
        self._seen = uids
        if not uids:
            self._opened = self._last_new = None
            return True
        if new:
            self._opened = self._opened or now
            self._last_new = now
        return self.closes_at() is None or now >= self.closes_at_or(now)

    def closes_at(self) -> datetime | None:
        """Return when the window closes if no new pod comes, or None if it is not open."""
        if self._opened is None or self._last_new is None:
            return None
        return min(self._last_new + self.idle, self._opened + self.longest)

    def closes_at_or(self, now: datetime) -> datetime:
        """Return when the window closes, or ``now`` if it is not open."""
        return self.closes_at() or now

    def decided(self) -> None:
        """Close the window after a decision. The next new pod opens it again."""
        self._opened = self._last_new = None
