"""Tracks the peak memory usage of each workload that uses more than it requests, for a week.

Present usage is a poor basis for sizing nodes: it drops at night, and after every deploy. So Joinery remembers each
workload's peak, and stores it in a ConfigMap so that it survives a restart. Start with ``updated_peaks``.

A ``MemoryPeak`` has two figures. ``used_mib`` is what the workload's median pod used. ``counted_mib`` is what Joinery
plans for each pod: that usage plus a margin, but no more than the cap from ``compute_caps_mib``.

A workload keeps each day's peak until a later day reaches it. For example, after 900 MiB on Monday, 500 on Tuesday and
700 on Wednesday, it has the peaks 900 and 700, the highest first. When Monday's peak expires, 700 takes its place,
rather than whatever is measured at that moment.

Terms: a *victim* is a pod that was evicted or OOM-killed because its node ran out of memory. A *run* is a pod that runs
to completion, such as a CI build.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from typing import Final

from agent.core.state.failing_pods import is_stably_ready
from agent.core.state.kubelet_evictions import (
    EVICTION_SERIES_WINDOW,
    is_for_memory,
    memory_evictions_by_workload,
    usable_memory_bytes,
)
from agent.core.state.pod_owners import revision_of, workload_key
from agent.model.inputs.memory_usage import KubeletEviction, MemoryPeak, MemoryPeaksByWorkload
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod

MIB: Final = 1 << 20
PEAK_RETENTION: Final = timedelta(days=7)
STEP_MIB: Final = 32
"""Planned amounts are multiples of this, so that plans do not change with every reading."""
SMALL_POD_FRACTION: Final = 0.25
"""A pod that uses less than this fraction of a node is not what fills it, and so keeps its margin."""
MAX_STORED_WORKLOADS: Final = 2000
"""Only this many workloads are stored, the largest ones, because a ConfigMap holds 1 MiB."""

_MARGIN: Final = 1.25
"""Usage is multiplied by this: the true peak may lie between two readings, and kube-scheduler packs less tightly."""
_FULL_NODE_FRACTION: Final = 0.95
"""The fraction of a full node's memory that is shared out among its pods. The rest lets the DaemonSets grow."""
_URGENT_WRITE_FACTOR: Final = 1.1
"""A peak is stored at once if it exceeds the stored one by this factor. Smaller changes wait for the next day."""
_MAX_FINISHED_RUNS: Final = 9
"""How many finished runs of a workload are remembered."""
_MIN_RUNS_FOR_MEDIAN: Final = 3
"""It takes this many finished runs to tell an exception from the rule."""
_LEAK_FACTOR: Final = 2
"""A leak counts as fixed if its victims used more than this many times what the pods of the next deploy use."""

_Reading = tuple[int, int, float]
"""One replica's (used bytes, requested bytes, cap in MiB). It is a plain tuple because one is made for every pod.

Readings are compared as tuples, so the used bytes must come first. A cap of ``math.inf`` means none.
"""
_NO_READING: Final[_Reading] = (0, 0, 0)


def mib_with_margin(used_bytes: int) -> int:
    """Return the MiB to plan for a pod that was seen to use this many bytes, rounded up to ``STEP_MIB``."""
    return math.ceil(used_bytes * _MARGIN / MIB / STEP_MIB) * STEP_MIB


def recommend_request_mib(used_bytes: int, limit_bytes: int) -> int:
    """Return the memory request to recommend, in MiB. ``limit_bytes`` is the pod's memory limit, or 0 for none."""
    request_mib = mib_with_margin(used_bytes)
    if limit_bytes:
        return min(request_mib, limit_bytes // MIB)  # Kubernetes rejects a request above the limit
    return request_mib


def pods_by_workload(snapshot: Snapshot) -> dict[str, list[Pod]]:
    """Return the unfinished pods by ``workload_key``, which is the workload's kind and ``namespace/name``."""
    pods_by_key: dict[str, list[Pod]] = defaultdict(list)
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


# Caps for the pods on full nodes


def compute_caps_mib(snapshot: Snapshot) -> dict[str, int]:
    """Return, by pod key, the most MiB to plan for each large pod on a full node. Other pods have no cap.

    Measured usage includes the page cache, with which a database fills any node. If Joinery planned more for a node's
    pods than the node has, every upgrade would launch a larger one. A pod that really needs more gets evicted, and the
    cap does not apply to what it used then.
    """
    usage_by_node: dict[str | None, list[tuple[Pod, int]]] = defaultdict(list)
    for pod in snapshot.pods:
        if not pod.is_finished:
            usage_by_node[pod.node_name].append((pod, snapshot.used_memory.get(pod.key, 0)))

    cap_mib_by_pod: dict[str, int] = {}
    for node in snapshot.nodes:
        node_bytes = usable_memory_bytes(node) * _FULL_NODE_FRACTION
        usage = usage_by_node.get(node.name, ())
        if _MARGIN * sum(used_bytes for _, used_bytes in usage) > node_bytes:
            cap_mib_by_pod |= _caps_on_full_node(node_bytes, usage)
    return cap_mib_by_pod


def _caps_on_full_node(node_bytes: float, usage: Iterable[tuple[Pod, int]]) -> dict[str, int]:
    """Return the caps for one full node: its large pods share what the others leave, in proportion to their usage."""
    remaining_bytes = node_bytes
    small_pod_bytes = node_bytes * SMALL_POD_FRACTION
    usage_of_large_pods: dict[str, int] = {}
    for pod, used_bytes in usage:
        if used_bytes <= pod.requested_bytes:
            remaining_bytes -= pod.requested_bytes
        elif pod.is_daemonset_pod or used_bytes < small_pod_bytes:
            remaining_bytes -= mib_with_margin(used_bytes) * MIB
        else:
            usage_of_large_pods[pod.key] = used_bytes
    if not usage_of_large_pods:
        return {}

    # For example, if 9 GiB remain for pods that use 6 and 4 GiB, the scale is 0.9, and the caps are about 5.4 and 3.6.
    # The scale has a minimum, because neighbors that request far more than they use would make a pod look small.
    scale = max(remaining_bytes / sum(usage_of_large_pods.values()), 1 / _MARGIN)
    cap_mib_by_pod = {}
    for pod_key, used_bytes in usage_of_large_pods.items():
        steps = int(used_bytes * scale / MIB / STEP_MIB)
        cap_mib_by_pod[pod_key] = max(1, steps) * STEP_MIB
    return cap_mib_by_pod


# Peaks


def updated_peaks(
    snapshot: Snapshot, workloads: Mapping[str, list[Pod]], cap_mib_by_pod: Mapping[str, int]
) -> MemoryPeaksByWorkload:
    """Return each workload's peaks: those in this process, those in the ConfigMap, and those that the snapshot shows.

    ``workloads`` is the result of ``pods_by_workload``, and ``cap_mib_by_pod`` that of ``compute_caps_mib``. Every
    workload in the result has at least one peak, so callers may read ``[0]``.
    """
    peaks = dict(snapshot.in_process_state.peak_memory)
    for key, stored_peaks in snapshot.configmap.peak_memory.items():
        if peaks.get(key) != stored_peaks:
            peaks[key] = _without_superseded((*peaks.get(key, ()), *stored_peaks))

    # This must follow the merge above, or the ConfigMap would bring the leak's peaks back.
    leaked_mib_by_workload = find_fixed_leaks(snapshot, workloads)
    for key in leaked_mib_by_workload.keys() & peaks.keys():
        peaks[key] = tuple(peak for peak in peaks[key] if peak.used_mib not in leaked_mib_by_workload[key])

    today = snapshot.now.date()
    for key, peak in _current_peaks(snapshot, workloads, cap_mib_by_pod, leaked_mib_by_workload):
        known = peaks.get(key, ())
        is_covered_today = known and known[-1].day >= today and known[-1].counted_mib >= peak.counted_mib
        if not is_covered_today:
            peaks[key] = _without_superseded((*known, peak))

    _drop_expired(peaks, snapshot, workloads)
    return peaks


def _drop_expired(peaks: MemoryPeaksByWorkload, snapshot: Snapshot, workloads: Mapping[str, list[Pod]]) -> None:
    """Remove the peaks that are too old, and the workloads that have no peak left.

    Peaks expire only while their pods are measured, so they outlast a failure of the metrics API or of one kubelet.
    """
    cutoff = snapshot.now.date() - PEAK_RETENTION if snapshot.used_memory else date.min
    outdated_keys = [key for key, history in peaks.items() if not history or history[0].day < cutoff]
    for key in outdated_keys:
        if peaks[key] and _is_unmeasured(snapshot, workloads.get(key, ())):
            continue
        history = peaks.pop(key)
        if recent := tuple(peak for peak in history if peak.day >= cutoff):
            peaks[key] = recent


def _is_unmeasured(snapshot: Snapshot, pods: Iterable[Pod]) -> bool:
    """Return whether the workload has running pods, and none of them is measured."""
    running = [pod for pod in pods if pod.phase == "Running"]
    return bool(running) and not any(pod.key in snapshot.used_memory for pod in running)


def _without_superseded(peaks: Iterable[MemoryPeak]) -> tuple[MemoryPeak, ...]:
    """Return the peaks that no other of the same or a later day reaches. The oldest, and so the highest, is first.

    All users of a workload's peaks rely on that order: ``[0]`` is the highest and oldest, and ``[-1]`` the newest.
    """
    newest_first = sorted(peaks, key=lambda peak: (peak.day, peak.counted_mib, peak.used_mib), reverse=True)
    kept: list[MemoryPeak] = []
    for peak in newest_first:
        if not kept or peak.counted_mib > kept[-1].counted_mib:
            kept.append(peak)
    return tuple(reversed(kept))


def _current_peaks(
    snapshot: Snapshot,
    workloads: Mapping[str, list[Pod]],
    cap_mib_by_pod: Mapping[str, int],
    workloads_with_fixed_leak: Collection[str],
) -> Iterator[tuple[str, MemoryPeak]]:
    """Yield each workload's key with the present usage of its median replica, if that exceeds the replica's request."""
    recent_victims: dict[str, list[KubeletEviction]] = defaultdict(list)
    for eviction in snapshot.in_process_state.kubelet_evictions.values():
        if is_for_memory(eviction) and snapshot.now - eviction.at < EVICTION_SERIES_WINDOW:
            recent_victims[eviction.workload_key].append(eviction)
    keys_without_pods = sorted(recent_victims.keys() - workloads.keys())

    for key in (*workloads, *keys_without_pods):
        victims = [] if key in workloads_with_fixed_leak else recent_victims.get(key, [])
        reading = _median_reading(snapshot, key, workloads.get(key, ()), victims, cap_mib_by_pod)
        used_bytes, requested_bytes, cap_mib = reading
        if used_bytes <= requested_bytes:
            continue
        if counted_mib := int(min(mib_with_margin(used_bytes), cap_mib)):
            yield key, MemoryPeak(snapshot.now.date(), math.ceil(used_bytes / MIB), counted_mib)


def _median_reading(
    snapshot: Snapshot,
    key: str,
    pods: Iterable[Pod],
    victims: list[KubeletEviction],
    cap_mib_by_pod: Mapping[str, int],
) -> _Reading:
    """Return the reading of the workload's median replica, or ``_NO_READING`` if it has no replica.

    The median keeps one leaking replica from setting the size of all. Of two middle readings, the lower one counts.
    """
    # Static pods are not replicas. Nor is a pod that Joinery has released from its ReplicaSet in order to replace it.
    running = [pod for pod in pods if pod.node_name and not (pod.is_mirror or pod.released_from)]
    if not victims:
        # A ready replica on a node without metrics must not pull the median down to zero.
        running = [pod for pod in running if pod.key in snapshot.used_memory or not is_stably_ready(pod, snapshot.now)]

    # A DaemonSet's successive pods on one node are one replica, although each has a new name.
    is_daemonset = key.startswith("DaemonSet ")  # ``workload_key`` begins with the kind
    readings: dict[str | None, _Reading] = {}  # the highest of each replica
    for pod in running:
        replica = pod.node_name if is_daemonset else pod.key
        reading = (snapshot.used_memory.get(pod.key, 0), pod.requested_bytes, cap_mib_by_pod.get(pod.key, math.inf))
        readings[replica] = max(readings.get(replica, _NO_READING), reading)
    for victim in victims:
        # A victim counts as a replica, with what it used at the end. It has outgrown its node, so it has no cap.
        evicted_replica = victim.node if is_daemonset else victim.pod
        reading = (victim.used_bytes, victim.requested_bytes, math.inf)
        readings[evicted_replica] = max(readings.get(evicted_replica, _NO_READING), reading)
    if not readings:
        return _NO_READING

    # A victim and its replacement pod give two readings for one replica. So the median is that of the ``replica_count``
    # highest readings. For a single replica that was evicted at 900 MiB and now uses 100, it is 900.
    replica_count = min(_count_replicas(running, victims), len(readings))
    highest_first = sorted(readings.values(), reverse=True)
    return highest_first[replica_count // 2]


def _count_replicas(running: list[Pod], victims: list[KubeletEviction]) -> int:
    """Return the number of replicas. The last victim is one of them, even while its replacement pod has no node."""
    if not victims:
        return len(running)
    last_victim = max(victims, key=lambda victim: victim.at)
    # A pod that was created before the eviction is another replica, and not the victim's replacement.
    sibling_count = sum(
        pod.key != last_victim.pod and pod.meta.created_at is not None and pod.meta.created_at < last_victim.at
        for pod in running
    )
    return max(len(running), sibling_count + 1)


# Memory leaks


def outgrows_nodes(victims: Sequence[KubeletEviction]) -> bool:
    """Return whether a workload has filled one node, and then used clearly more on another, as with a memory leak.

    ``victims`` must be sorted with the oldest first.
    """
    measured = [victim for victim in victims if victim.used_bytes]
    if not measured:
        return False
    latest = measured[-1]
    return any(victim.node != latest.node and victim.used_bytes * _MARGIN <= latest.used_bytes for victim in measured)


def find_fixed_leaks(snapshot: Snapshot, workloads: Mapping[str, list[Pod]]) -> dict[str, range]:
    """Return each workload whose memory leak a deploy has fixed, with the range of ``MemoryPeak.used_mib`` to forget.

    A bad deploy reaches the largest allowed node within minutes, and its peak would then size every replica for a week.
    """
    leaked_mib_by_workload = {}
    for key, victims in memory_evictions_by_workload(snapshot).items():
        pods = workloads.get(key, ())
        has_stable_pod = any(pod.restart_policy == "Always" and is_stably_ready(pod, snapshot.now) for pod in pods)
        if not has_stable_pod:
            continue

        threshold_bytes = _LEAK_FACTOR * max(snapshot.used_memory.get(pod.key, 0) for pod in pods)
        leak_victims = [victim for victim in victims if victim.used_bytes > threshold_bytes]
        if not outgrows_nodes(leak_victims):
            continue
        leaking_revisions = {victim.revision for victim in leak_victims}
        if any(revision_of(pod) in leaking_revisions for pod in pods):
            continue

        # A peak above that of the largest victim is kept, because a pod has used that much and survived.
        largest_victim_mib = math.ceil(max(victim.used_bytes for victim in leak_victims) / MIB)
        leaked_mib_by_workload[key] = range(threshold_bytes // MIB + 1, largest_victim_mib + 1)
    return leaked_mib_by_workload


# Runs


def updated_run_peaks(snapshot: Snapshot, key: str, pods: Sequence[Pod]) -> dict[str, int]:
    """Return the peak bytes of each current or recently finished run of a workload, by pod UID, the oldest first."""
    run_peaks = dict(snapshot.in_process_state.run_peaks.get(key, {}))
    for pod in pods:
        if pod.restart_policy != "Always" and pod.key in snapshot.used_memory:
            run_peaks[pod.meta.uid] = max(run_peaks.get(pod.meta.uid, 0), snapshot.used_memory[pod.key])

    current_uids = {pod.meta.uid for pod in pods}
    finished_uids = [uid for uid in run_peaks if uid not in current_uids]
    for uid in finished_uids[:-_MAX_FINISHED_RUNS]:
        del run_peaks[uid]
    return run_peaks


def median_run_peak(
    snapshot: Snapshot, highest: MemoryPeak, run_peaks: Mapping[str, int], pods: Iterable[Pod]
) -> MemoryPeak:
    """Return the peak of the median finished run, or the workload's ``highest`` peak while too few have finished.

    With the highest peak alone, one large build would size all builds of the next week.
    """
    current_uids = {pod.meta.uid for pod in pods}
    finished_bytes = []
    for uid, used_bytes in run_peaks.items():
        if uid not in current_uids:
            # An evicted run never reached its peak, so assume the highest.
            was_evicted = uid in snapshot.in_process_state.kubelet_evictions
            finished_bytes.append(highest.used_mib * MIB if was_evicted else used_bytes)
    if len(finished_bytes) < _MIN_RUNS_FOR_MEDIAN:
        return highest

    median_bytes = sorted(finished_bytes)[len(finished_bytes) // 2]
    counted_mib = min(mib_with_margin(median_bytes), highest.counted_mib)
    return MemoryPeak(highest.day, math.ceil(median_bytes / MIB), counted_mib)


# Storage in the ConfigMap


def peaks_to_store(peaks: MemoryPeaksByWorkload) -> MemoryPeaksByWorkload:
    """Return the peaks of the largest workloads, as many as fit in the ConfigMap."""
    largest_first = sorted(peaks, key=lambda key: (-peaks[key][0].counted_mib, key))
    return {key: peaks[key] for key in largest_first[:MAX_STORED_WORKLOADS]}


def is_write_due(
    peaks: MemoryPeaksByWorkload, stored: MemoryPeaksByWorkload, today: date, urgent_workloads: Collection[str] = ()
) -> bool:
    """Return whether the ``stored`` peaks should be overwritten now.

    Peaks creep up with many readings. So after the first write of a day, only a new workload, a drop or a large rise
    causes another one. For the ``urgent_workloads``, any rise does.
    """
    desired = peaks_to_store(peaks)
    has_stored_today = any(history and history[-1].day >= today for history in stored.values())
    if not has_stored_today:
        return desired != stored

    for key, stored_history in stored.items():
        if not stored_history:
            continue
        if key not in desired or desired[key][0].counted_mib < stored_history[0].counted_mib:
            return True

    for key, history in desired.items():
        if not stored.get(key):
            return True
        factor = 1 if key in urgent_workloads else _URGENT_WRITE_FACTOR
        if history[0].counted_mib > factor * stored[key][0].counted_mib:
            return True
    return False
