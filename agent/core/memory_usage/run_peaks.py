"""Tracks the peak memory usage of a workload's *runs*: its pods that run to completion, such as CI builds.

A run is *finished* once it is no longer among ``pods``, which are the workload's unfinished pods.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from agent.core.memory_usage.safety_margin import MIB, mib_with_margin
from agent.model.inputs.memory_usage import MemoryPeak
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodUid, WorkloadKey

_MAX_FINISHED_RUNS: Final = 9
"""How many finished runs of a workload are remembered."""
_MIN_RUNS_FOR_MEDIAN: Final = 3
"""It takes this many finished runs to tell an exception from the rule."""


def updated_run_peaks(snapshot: Snapshot, key: WorkloadKey, pods: Sequence[Pod]) -> dict[PodUid, int]:
    """Return the peak bytes of each current or recently finished run of a workload, by pod UID, the oldest first."""
    run_peaks = dict(snapshot.in_process_state.job_pod_peak_bytes.get(key, {}))
    for pod in pods:
        if pod.restart_policy != "Always" and pod.key in snapshot.used_memory:
            run_peaks[pod.meta.uid] = max(run_peaks.get(pod.meta.uid, 0), snapshot.used_memory[pod.key])

    current_uids = {pod.meta.uid for pod in pods}
    finished_uids = [uid for uid in run_peaks if uid not in current_uids]
    for uid in finished_uids[:-_MAX_FINISHED_RUNS]:
        del run_peaks[uid]
    return run_peaks


def median_run_peak(
    snapshot: Snapshot, highest_peak: MemoryPeak, run_peaks: Mapping[PodUid, int], pods: Iterable[Pod]
) -> MemoryPeak:
    """Return the peak of the median finished run, or the workload's highest peak while too few have finished.

    With the highest peak alone, one large build would size all builds of the next week.
    """
    current_uids = {pod.meta.uid for pod in pods}
    finished_bytes = []
    for uid, used_bytes in run_peaks.items():
        if uid not in current_uids:
            # An evicted run never reached its peak, so assume the highest.
            was_evicted = uid in snapshot.in_process_state.kubelet_evictions
            finished_bytes.append(highest_peak.used_mib * MIB if was_evicted else used_bytes)
    if len(finished_bytes) < _MIN_RUNS_FOR_MEDIAN:
        return highest_peak

    median_bytes = sorted(finished_bytes)[len(finished_bytes) // 2]
    counted_mib = min(mib_with_margin(median_bytes), highest_peak.counted_mib)
    return MemoryPeak(highest_peak.day, math.ceil(median_bytes / MIB), counted_mib)
