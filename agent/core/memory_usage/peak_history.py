"""Keeps a workload's daily memory peaks in order, and decides when to store them in the ConfigMap.

A workload keeps each day's peak until a later day reaches it. For example, after 900 MiB on Monday, 500 on Tuesday and
700 on Wednesday, it has the peaks 900 and 700, the highest first. When Monday's peak expires, 700 takes its place,
rather than whatever is measured at that moment. Peaks are compared by ``counted_mib``, which is what Joinery plans for
them. The usage behind that, ``used_mib``, only breaks ties.
"""

from collections.abc import Collection, Iterable
from datetime import date, timedelta
from typing import Final

from agent.model.inputs.memory_usage import MemoryPeak, MemoryPeaksByWorkload, PeakHistory
from agent.model.names import WorkloadKey

PEAK_RETENTION: Final = timedelta(days=7)
MAX_STORED_WORKLOADS: Final = 2000
"""Only this many workloads are stored, the largest ones, because a ConfigMap holds 1 MiB."""
_URGENT_WRITE_FACTOR: Final = 1.1
"""A peak is stored at once if it exceeds the stored one by this factor. Smaller changes wait for the next day."""


def without_superseded(peaks: Iterable[MemoryPeak]) -> PeakHistory:
    """Return the peaks that no other of the same or a later day reaches. The oldest, and so the highest, is first."""
    newest_first = sorted(peaks, key=lambda peak: (peak.day, peak.counted_mib, peak.used_mib), reverse=True)
    kept: list[MemoryPeak] = []
    for peak in newest_first:
        if not kept or peak.counted_mib > kept[-1].counted_mib:
            kept.append(peak)
    return tuple(reversed(kept))


def highest(history: PeakHistory) -> MemoryPeak:
    """Return the highest peak of a history that is not empty. It is also the oldest."""
    return history[0]


def newest(history: PeakHistory) -> MemoryPeak:
    return history[-1]


def peaks_to_store(peaks: MemoryPeaksByWorkload) -> MemoryPeaksByWorkload:
    """Return the peaks of the largest workloads, as many as fit in the ConfigMap."""
    largest_first = sorted(peaks, key=lambda key: (-highest(peaks[key]).counted_mib, key))
    return {key: peaks[key] for key in largest_first[:MAX_STORED_WORKLOADS]}


def is_write_due(
    peaks: MemoryPeaksByWorkload,
    stored: MemoryPeaksByWorkload,
    today: date,
    urgent_workloads: Collection[WorkloadKey] = (),
) -> bool:
    """Return whether the ``stored`` peaks should be overwritten now.

    Peaks creep up with many readings. So after the first write of a day, only a new workload, a drop or a large rise
    causes another one. For the ``urgent_workloads``, any rise does.
    """
    desired = peaks_to_store(peaks)
    has_stored_today = any(history and newest(history).day >= today for history in stored.values())
    if not has_stored_today:
        return desired != stored

    for key, stored_history in stored.items():
        if not stored_history:
            continue
        if key not in desired or highest(desired[key]).counted_mib < highest(stored_history).counted_mib:
            return True

    for key, history in desired.items():
        if not stored.get(key):
            return True
        factor = 1 if key in urgent_workloads else _URGENT_WRITE_FACTOR
        if highest(history).counted_mib > factor * highest(stored[key]).counted_mib:
            return True
    return False
