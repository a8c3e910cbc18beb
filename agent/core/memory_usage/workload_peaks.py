"""Tracks the peak memory usage of each workload that uses more than it requests, for a week.

Present usage is a poor basis for sizing nodes: it drops at night, and after every deploy. So Joinery remembers each
workload's peak, and stores it in a ConfigMap so that it survives a restart. Start with ``updated_peaks``.

A ``MemoryPeak`` has two figures. ``used_mib`` is what the workload's median pod used. ``counted_mib`` is what Joinery
plans for each pod: that usage plus a margin, but no more than the cap from ``compute_caps_mib``.

A workload's *history* has its peaks by day, oldest first. Each is higher than all later ones, because
``without_superseded`` drops a peak that a later day has reached.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from datetime import date

from agent.core.memory_usage.leaks import find_fixed_leaks
from agent.core.memory_usage.median_replica import current_peaks
from agent.core.memory_usage.peak_history import PEAK_RETENTION, newest, without_superseded
from agent.core.state.pod_owners import workload_key
from agent.model.inputs.memory_usage import MemoryPeaksByWorkload, PeakHistory
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey, WorkloadKey


def pods_by_workload(snapshot: Snapshot) -> dict[WorkloadKey, list[Pod]]:
    """Return the unfinished pods by ``workload_key``, which is the workload's kind and ``namespace/name``."""
    pods_by_key: dict[WorkloadKey, list[Pod]] = defaultdict(list)
    # Finding the top owner is slow, so it is done once for all pods with the same owner and name prefix.
    key_cache: dict[tuple[str, str], str] = {}
    for pod in snapshot.pods:
        if pod.is_finished:
            continue
        name_prefix = pod.meta.name.rpartition("-")[0]
        siblings = (pod.owner_uid or pod.key, name_prefix)
        if siblings not in key_cache:
            key_cache[siblings] = workload_key(snapshot, pod)
        pods_by_key[key_cache[siblings]].append(pod)
    return pods_by_key


def updated_peaks(
    snapshot: Snapshot, workloads: Mapping[WorkloadKey, list[Pod]], cap_mib_by_pod: Mapping[PodKey, int]
) -> MemoryPeaksByWorkload:
    """Return each workload's peaks: those in this process, those in the ConfigMap, and those that the snapshot shows.

    ``workloads`` is the result of ``pods_by_workload``, and ``cap_mib_by_pod`` that of ``compute_caps_mib``. Every
    workload in the result has at least one peak.
    """
    leak_band_by_workload = find_fixed_leaks(snapshot, workloads)
    peaks = _remembered_peaks(snapshot, leak_band_by_workload)

    today = snapshot.now.date()
    for key, peak in current_peaks(snapshot, workloads, cap_mib_by_pod, leak_band_by_workload):
        known = peaks.get(key, ())
        is_covered_today = known and newest(known).day >= today and newest(known).counted_mib >= peak.counted_mib
        if not is_covered_today:
            peaks[key] = without_superseded((*known, peak))
    return _without_expired(peaks, snapshot, workloads)


def _remembered_peaks(snapshot: Snapshot, leak_band_by_workload: Mapping[WorkloadKey, range]) -> MemoryPeaksByWorkload:
    """Return the peaks in this process and in the ConfigMap, except those of a memory leak that has been fixed.

    A *leak band* is the range of ``used_mib`` that is attributed to such a leak. No history in the result is empty.
    """
    peaks = dict(snapshot.in_process_state.peak_memory)
    for key, stored_peaks in snapshot.configmap.peak_memory.items():
        if peaks.get(key) != stored_peaks:
            peaks[key] = without_superseded((*peaks.get(key, ()), *stored_peaks))
    for key in leak_band_by_workload.keys() & peaks.keys():
        peaks[key] = tuple(peak for peak in peaks[key] if peak.used_mib not in leak_band_by_workload[key])
    return {key: history for key, history in peaks.items() if history}


def _without_expired(
    peaks: MemoryPeaksByWorkload, snapshot: Snapshot, workloads: Mapping[WorkloadKey, list[Pod]]
) -> MemoryPeaksByWorkload:
    """Return the peaks that are recent enough, without the workloads that have none.

    Peaks expire only while their pods are measured, so they outlast a failure of the metrics API or of one kubelet.
    """
    if not snapshot.used_memory:
        return peaks
    cutoff = snapshot.now.date() - PEAK_RETENTION
    kept = {key: _unexpired(history, cutoff, snapshot, workloads.get(key, ())) for key, history in peaks.items()}
    return {key: history for key, history in kept.items() if history}


def _unexpired(history: PeakHistory, cutoff: date, snapshot: Snapshot, pods: Iterable[Pod]) -> PeakHistory:
    oldest = history[0]
    if oldest.day >= cutoff or _is_unmeasured(snapshot, pods):
        return history
    return tuple(peak for peak in history if peak.day >= cutoff)


def _is_unmeasured(snapshot: Snapshot, pods: Iterable[Pod]) -> bool:
    """Return whether the workload has running pods, and none of them is measured."""
    running = [pod for pod in pods if pod.phase == "Running"]
    return bool(running) and not any(pod.key in snapshot.used_memory for pod in running)
