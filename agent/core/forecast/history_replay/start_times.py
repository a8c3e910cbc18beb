"""Estimates how long a new node takes to become ready, for replays of recorded pods.

That time decides how long pods wait, and it differs between clusters and pools. So a replay uses the median of the most
recent starts that the daemon has recorded for each pool.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from statistics import median_high
from typing import Final

import msgspec

from agent.model.pod_wait_times import ESTIMATED_WAIT_SECONDS

RECENT_START_COUNT: Final = 9
"""How many of the most recent starts count. They are few, so that a faster image soon shows in the median."""


class RecordedStart(msgspec.Struct, frozen=True, order=True, array_like=True):
    """One node's start. It is stored as a JSON array and sorted by its fields, so their order must not change."""

    ready_at: datetime
    pool: str
    seconds: int
    """From the creation of its NodeClaim until it accepted pods."""


class StartTimes(msgspec.Struct, frozen=True):
    """The medians of the most recent starts, in seconds."""

    by_pool: dict[str, int] = {}
    default_seconds: int = ESTIMATED_WAIT_SECONDS
    """For pools that have launched no node: the median over all pools, or an estimate if there is no start at all."""

    @classmethod
    def of(cls, starts: Iterable[RecordedStart]) -> StartTimes:
        """Compute the medians. A start that was recorded twice counts once."""
        oldest_first = sorted(set(starts))
        if not oldest_first:
            return cls()
        starts_by_pool: dict[str, list[RecordedStart]] = defaultdict(list)
        for start in oldest_first:
            starts_by_pool[start.pool].append(start)
        median_by_pool = {pool: _recent_median(pool_starts) for pool, pool_starts in starts_by_pool.items()}
        return cls(median_by_pool, _recent_median(oldest_first))

    @property
    def is_measured(self) -> bool:
        """Whether any start was recorded. If not, all times are the estimate."""
        return bool(self.by_pool)

    def for_pool(self, pool: str) -> timedelta:
        """Return the time from the creation of a NodeClaim of this pool until its node accepts pods."""
        return timedelta(seconds=self.by_pool.get(pool, self.default_seconds))


NOT_MEASURED: Final = StartTimes()


def _recent_median(oldest_first: Sequence[RecordedStart]) -> int:
    return median_high(start.seconds for start in oldest_first[-RECENT_START_COUNT:])
