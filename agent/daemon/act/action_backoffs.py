"""Tracks when an action may run again. Without that, every cycle would repeat an action that is still planned.

* After a *failure*, the action backs off exponentially, with jitter.
* After a *conflict* (it was planned from an outdated object), it backs off only briefly.
* After a *success*, a few types of actions pause until their effect is visible.

Actions with the same ``backoff_key`` share one back-off, and each result replaces the previous one.
"""

import threading
from collections.abc import Iterable
from datetime import datetime, timedelta
from random import Random
from typing import NamedTuple

from agent.core.state.backoffs import exponential_delay
from agent.daemon.act.action_objects import POD_ACTIONS, backoff_key
from agent.model import actions as a
from agent.model.actions import Action

FIRST_FAILURE_BACKOFF = timedelta(seconds=1)
MAX_FAILURE_BACKOFF = timedelta(minutes=1)
FIRST_CONFLICT_BACKOFF = timedelta(milliseconds=200)
MAX_CONFLICT_BACKOFF = timedelta(seconds=2)
"""The next watch event usually resolves a conflict, so this back-off stays short. It grows if the watch stalls."""

PAUSE_AFTER_POD_ACTION = timedelta(seconds=2)
"""Prevents a second eviction or deletion of a pod before the watch has reported the first."""
PAUSE_AFTER_UNCORDON = timedelta(seconds=0.5)
"""The pause between the ``OpenNodes`` actions of one ProvisioningRequest, while kube-scheduler retries pending pods.

A retry drops a pod's nomination to a node that is still cordoned.
"""
PAUSE_AFTER_DISK_CHANGE = timedelta(seconds=30)
"""Prevents a change to DeleteOnTermination from being repeated before EC2 reports it."""


class _Backoff(NamedTuple):
    """A back-off after failures or after conflicts, or else a pause after a success. At most one count is above 0."""

    until: datetime
    """When the next action may start."""
    failures: int = 0
    """The number of consecutive failures."""
    conflicts: int = 0
    """The number of consecutive conflicts."""


class ActionBackoffs:
    """The back-offs of all actions. Any thread may call its methods."""

    def __init__(self) -> None:
        self._by_key: dict[str, _Backoff] = {}
        self._lock = threading.Lock()

    def due(self, actions: Iterable[Action], now: datetime) -> list[Action]:
        """Return the actions that are not backing off."""
        with self._lock:
            return [
                action
                for action in actions
                if (backoff := self._by_key.get(backoff_key(action))) is None or backoff.until <= now
            ]

    def next_end(self, after: datetime) -> datetime | None:
        """Return the earliest end of a back-off that is later than ``after``; None if there is none."""
        with self._lock:
            return min((backoff.until for backoff in self._by_key.values() if backoff.until > after), default=None)

    def record_success(self, action: Action, now: datetime) -> None:
        """Clear the action's back-off, or replace it with a pause if the action must not be repeated at once."""
        key = backoff_key(action)
        pause = _pause_after(action)
        with self._lock:
            if pause is None:
                self._by_key.pop(key, None)
            else:
                self._by_key[key] = _Backoff(now + pause)

    def record_conflict(self, action: Action, now: datetime) -> None:
        """Back off briefly, because the action was planned from an outdated object."""
        key = backoff_key(action)
        with self._lock:
            conflicts = self._by_key[key].conflicts + 1 if key in self._by_key else 1
            delay = exponential_delay(FIRST_CONFLICT_BACKOFF, MAX_CONFLICT_BACKOFF, conflicts)
            self._by_key[key] = _Backoff(now + delay, conflicts=conflicts)

    def record_failure(self, action: Action, now: datetime, min_delay: timedelta, random: Random) -> int:
        """Back off exponentially, but for at least ``min_delay``. Returns the number of consecutive failures."""
        key = backoff_key(action)
        with self._lock:
            failures = self._by_key[key].failures + 1 if key in self._by_key else 1
            delay = exponential_delay(FIRST_FAILURE_BACKOFF, MAX_FAILURE_BACKOFF, failures) * random.uniform(0.5, 1.0)
            self._by_key[key] = _Backoff(now + max(delay, min_delay), failures=failures)
        return failures

    def forget_old(self, now: datetime) -> None:
        """Forget the back-offs that ended long ago, because most objects never get another action."""
        # A back-off is kept for a while after its end, because it counts the consecutive failures.
        cutoff = now - MAX_FAILURE_BACKOFF
        with self._lock:
            self._by_key = {key: backoff for key, backoff in self._by_key.items() if backoff.until > cutoff}


def _pause_after(action: Action) -> timedelta | None:
    if isinstance(action, POD_ACTIONS):
        return PAUSE_AFTER_POD_ACTION
    if isinstance(action, a.OpenNodes):
        return PAUSE_AFTER_UNCORDON
    if isinstance(action, a.KeepDisks | a.ReleaseDisks):
        return PAUSE_AFTER_DISK_CHANGE
    return None
