"""Chooses the most recent part of the recorded pod history that can be replayed in about half a minute.

Replaying weeks of a busy cluster would keep the user of `joinery report` waiting. The run time depends on how often
pods are created and deleted, because each such change takes a few decisions of the daemon. So this module walks back
from the end of the record and adds up the estimated work, until a budget is used up.

The unit of work is one pod that is created and deleted in an otherwise empty cluster.
"""

from collections.abc import Collection
from datetime import datetime, timedelta
from itertools import groupby
from math import sqrt
from typing import Final, NamedTuple

from agent.core.forecast.history_replay.event_queue import EVENT_BATCH_WINDOW
from agent.core.forecast.history_replay.replay_records import PodLifetime

DEFAULT_WORK_BUDGET: Final = 400
"""The default budget, in units of work."""
PODS_AT_HALF_SPEED: Final = 200
"""With this many pods in the cluster, a decision takes twice as long as in an empty one."""
_DAY: Final = timedelta(days=1)


class _Change(NamedTuple):
    """The creation or the deletion of a pod."""

    time: datetime
    pods_added_by_undoing: int
    """How the number of pods changes when walking back past this time: -1 for a creation, and 1 for a deletion."""


def choose_quick_period_start(
    lifetimes: Collection[PodLifetime], began: datetime, ended: datetime, budget: int = DEFAULT_WORK_BUDGET
) -> datetime:
    """Return the earliest time, not before ``began``, from which a replay until ``ended`` is within the budget."""
    changes = [_Change(lifetime.created_at, -1) for lifetime in lifetimes if lifetime.created_at > began]
    for lifetime in lifetimes:
        if lifetime.ended_at is not None and lifetime.ended_at > began:
            changes.append(_Change(lifetime.ended_at, 1))
    newest_first = sorted(changes, reverse=True)

    pod_count = sum(lifetime.ended_at is None for lifetime in lifetimes)
    work = 0.0
    for _, group in groupby(newest_first, key=lambda change: (ended - change.time) // EVENT_BATCH_WINDOW):
        batch = list(group)
        slowdown = 1 + pod_count / PODS_AT_HALF_SPEED
        # The changes in one batch share their decisions, so they count as the square root of their number.
        # A unit of work is two changes.
        work += sqrt(len(batch)) * slowdown / 2
        if work > budget:
            return _round_to_whole_days(batch[0].time, ended)
        pod_count += sum(change.pods_added_by_undoing for change in batch)
    return began


def _round_to_whole_days(start: datetime, ended: datetime) -> datetime:
    """Return a later start that makes the period whole days long, or ``start`` if it is shorter than one day.

    A part of a day says little about a month.
    """
    whole_days = (ended - start) // _DAY
    return ended - whole_days * _DAY if whole_days > 0 else start
