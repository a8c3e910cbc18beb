"""Measures each workload's present memory usage at its median replica, so that one leaking replica does not size all.

A *victim* is a pod that was evicted or OOM-killed because its node ran out of memory. It counts as a replica, with what
it used at the end.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from agent.core.memory_usage.safety_margin import MIB, mib_with_margin
from agent.core.state.failing_pods import is_stably_ready
from agent.core.state.kubelet_evictions import EVICTION_SERIES_WINDOW, is_for_memory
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
    """Yield each workload's key with the present usage of its median replica, if that exceeds the replica's request."""
    recent_victims: dict[WorkloadKey, list[KubeletEviction]] = defaultdict(list)
    for eviction in snapshot.in_process_state.kubelet_evictions.values():
        if is_for_memory(eviction) and snapshot.now - eviction.at < EVICTION_SERIES_WINDOW:
            recent_victims[eviction.workload_key].append(eviction)
    keys_without_pods = sorted(recent_victims.keys() - workloads.keys())

    for key in (*workloads, *keys_without_pods):
        victims = [] if key in workloads_with_fixed_leak else recent_victims.get(key, [])
        running = _running_replicas(snapshot, workloads.get(key, ()), victims)
        readings = _reading_per_replica(snapshot, key, running, victims, cap_mib_by_pod)
        if not readings:
            continue
        median = _median(readings, _count_replicas(running, victims))
        counted_mib = int(min(mib_with_margin(median.used_bytes), median.cap_mib))
        if counted_mib and median.used_bytes > median.requested_bytes:
            yield key, MemoryPeak(snapshot.now.date(), math.ceil(median.used_bytes / MIB), counted_mib)


def _running_replicas(snapshot: Snapshot, pods: Iterable[Pod], victims: list[KubeletEviction]) -> list[Pod]:
    # Static pods are not replicas. Nor is a pod that Joinery has released from its ReplicaSet in order to replace it.
    running = [pod for pod in pods if pod.node_name and not (pod.is_mirror or pod.released_from)]
    if victims:
        return running  # ``_count_replicas`` needs them all, to tell how many of the replicas were evicted
    # A ready replica on a node without metrics must not pull the median down to zero.
    return [pod for pod in running if pod.key in snapshot.used_memory or not is_stably_ready(pod, snapshot.now)]


def _reading_per_replica(
    snapshot: Snapshot,
    key: WorkloadKey,
    running: list[Pod],
    victims: list[KubeletEviction],
    cap_mib_by_pod: Mapping[PodKey, int],
) -> Collection[_Reading]:
    """Return the highest reading of each pod name, or for a DaemonSet of each node: its pods there are one replica."""
    is_daemonset = key.startswith("DaemonSet ")  # a ``WorkloadKey`` begins with the kind
    readings: dict[str | None, _Reading] = {}
    for pod in running:
        replica = pod.node_name if is_daemonset else pod.key
        cap_mib = cap_mib_by_pod.get(pod.key, math.inf)
        reading = _Reading(snapshot.used_memory.get(pod.key, 0), pod.requested_bytes, cap_mib)
        readings[replica] = max(readings[replica], reading) if replica in readings else reading
    for victim in victims:
        evicted_replica = victim.node if is_daemonset else victim.pod
        reading = _Reading(victim.used_bytes, victim.requested_bytes, cap_mib=math.inf)  # it has outgrown its node
        readings[evicted_replica] = max(readings.get(evicted_replica, reading), reading)
    return readings.values()


def _median(readings: Collection[_Reading], replica_count: int) -> _Reading:
    """Return the median of the ``replica_count`` highest readings. Of two middle ones, the lower counts.

    There are more readings than replicas if a victim has a replacement pod. For a single replica that was evicted at
    900 MiB and now uses 100, the result is 900.
    """
    counted = sorted(readings, reverse=True)[:replica_count]
    return counted[len(counted) // 2]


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
