"""Measures each workload's present memory usage at its median replica, so that one leaking replica does not size all.

A *victim* is a pod that was evicted or OOM-killed because its node ran out of memory. It counts as a replica, with what
it used at the end. For example, replicas a, b and c use 200, 300 and 900 MiB. Then c is evicted, and its replacement
uses 100. That makes four readings for three replicas. The highest three count (900, 300, 200), so the median is 300.

A *cap* is the most that is planned for a pod on a full node: its share of that node.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from agent.core.memory_usage.safety_margin import MIB, mib_with_margin
from agent.core.state.failing_pods import is_stably_ready
from agent.core.state.kubelet_evictions import EVICTION_SERIES_WINDOW, is_for_memory
from agent.core.state.pod_owners import is_daemonset_key
from agent.model.inputs.memory_usage import KubeletEviction, MemoryPeak
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey, WorkloadKey


class _Reading(msgspec.Struct, frozen=True, order=True, gc=False):
    """One replica's memory. Readings are ordered by their usage."""

    used_bytes: int
    requested_bytes: int
    cap_mib: float
    """``math.inf`` if the replica has no cap."""


def current_peaks(
    snapshot: Snapshot,
    workloads: Mapping[WorkloadKey, list[Pod]],
    cap_mib_by_pod: Mapping[PodKey, int],
    workloads_with_fixed_leak: Collection[WorkloadKey],
) -> Iterator[tuple[WorkloadKey, MemoryPeak]]:
    """Yield each workload's key with the present usage of its median replica, if that exceeds the replica's request.

    Victims do not count in the ``workloads_with_fixed_leak``, where a deploy has since ended their memory leak.
    """
    recent_victims: dict[WorkloadKey, list[KubeletEviction]] = defaultdict(list)
    for eviction in snapshot.in_process_state.kubelet_evictions.values():
        if is_for_memory(eviction) and snapshot.now - eviction.at < EVICTION_SERIES_WINDOW:
            recent_victims[eviction.workload_key].append(eviction)
    keys_without_pods = sorted(recent_victims.keys() - workloads.keys())

    for key in (*workloads, *keys_without_pods):
        victims = [] if key in workloads_with_fixed_leak else recent_victims.get(key, [])
        if (peak := _peak_of_workload(snapshot, key, workloads.get(key, ()), victims, cap_mib_by_pod)) is not None:
            yield key, peak


def _peak_of_workload(
    snapshot: Snapshot,
    key: WorkloadKey,
    pods: Iterable[Pod],
    victims: list[KubeletEviction],
    cap_mib_by_pod: Mapping[PodKey, int],
) -> MemoryPeak | None:
    # Static pods are not replicas. Nor is a pod that Joinery has released from its ReplicaSet in order to replace it.
    running = [pod for pod in pods if pod.node_name and not (pod.is_mirror or pod.released_from)]
    # An unmeasured pod that is sampled reads as zero, and so keeps a minority of large replicas from being the median.
    sampled = [pod for pod in running if not _lacks_metrics(snapshot, pod)]
    medians = []
    if victims:
        # Victims are weighed against all replicas. Unmeasured ones have survived, so one victim must not size them all.
        readings = _reading_per_replica(snapshot, key, running, victims, cap_mib_by_pod)
        medians.append(_median(readings, _count_replicas_with_victims(running, victims)))
    # The zeros of unmeasured replicas must not hide what the others use.
    if sampled and (not victims or len(sampled) < len(running)):
        medians.append(_median(_reading_per_replica(snapshot, key, sampled, [], cap_mib_by_pod), len(sampled)))
    if not medians:
        return None

    median = max(medians)
    counted_mib = int(min(mib_with_margin(median.used_bytes), median.cap_mib))
    if not counted_mib or median.used_bytes <= median.requested_bytes:
        return None
    return MemoryPeak(day=snapshot.now.date(), used_mib=math.ceil(median.used_bytes / MIB), counted_mib=counted_mib)


def _lacks_metrics(snapshot: Snapshot, pod: Pod) -> bool:
    """Return whether the pod is unmeasured although it runs normally, unlike one that is starting or crashing."""
    return pod.key not in snapshot.used_memory and is_stably_ready(pod, snapshot.now)


def _reading_per_replica(
    snapshot: Snapshot,
    key: WorkloadKey,
    pods: list[Pod],
    victims: list[KubeletEviction],
    cap_mib_by_pod: Mapping[PodKey, int],
) -> Collection[_Reading]:
    """Return the highest reading of each pod name, or for a DaemonSet of each node: its pods there are one replica."""
    is_daemonset = is_daemonset_key(key)
    readings: dict[str | None, _Reading] = {}
    replica: str | None
    for pod in pods:
        replica = pod.node_name if is_daemonset else pod.key
        cap_mib = cap_mib_by_pod.get(pod.key, math.inf)
        reading = _Reading(snapshot.used_memory.get(pod.key, 0), pod.requested_bytes, cap_mib)
        readings[replica] = max(readings[replica], reading) if replica in readings else reading
    for victim in victims:
        replica = victim.node if is_daemonset else victim.pod
        reading = _Reading(victim.used_bytes, victim.requested_bytes, cap_mib=math.inf)  # it has outgrown its node
        readings[replica] = max(readings[replica], reading) if replica in readings else reading
    return readings.values()


def _median(readings: Collection[_Reading], replica_count: int) -> _Reading:
    """Return the median of the ``replica_count`` highest readings. Of two middle ones, the lower counts."""
    counted = sorted(readings, reverse=True)[:replica_count]
    return counted[len(counted) // 2]


def _count_replicas_with_victims(running: list[Pod], victims: list[KubeletEviction]) -> int:
    """Return the number of replicas, at least 1: the last victim is one, even while its replacement has no node."""
    last_victim = max(victims, key=lambda victim: victim.at)
    # A pod that was created before the eviction is another replica, and not the victim's replacement.
    sibling_count = sum(
        pod.key != last_victim.pod and pod.meta.created_at is not None and pod.meta.created_at < last_victim.at
        for pod in running
    )
    return max(len(running), sibling_count + 1)
