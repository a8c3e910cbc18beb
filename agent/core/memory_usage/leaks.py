"""Recognizes a memory leak, and the deploy that has fixed it.

A *victim* is a pod that was evicted or OOM-killed because its node ran out of memory.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Final

from agent.core.memory_usage.nodes_without_metrics import FIRST_METRICS_TIMEOUT
from agent.core.memory_usage.safety_margin import MIB
from agent.core.state.failing_pods import is_stably_ready
from agent.core.state.kubelet_evictions import memory_evictions_by_workload
from agent.core.state.pod_owners import revision_of
from agent.model.inputs.memory_usage import KubeletEviction
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import WorkloadKey

_GROWTH_FACTOR: Final = 1.25
"""A victim has used clearly more than another if it used at least this many times as much."""
_LEAK_FACTOR: Final = 2
"""A leak counts as fixed if its victims used more than this many times what the pods of the next deploy use."""


def outgrows_nodes(victims: Sequence[KubeletEviction]) -> bool:
    """Return whether a workload has filled one node, and then used clearly more on another, as with a memory leak.

    ``victims`` must be sorted with the oldest first.
    """
    measured = [victim for victim in victims if victim.used_bytes]
    if not measured:
        return False
    latest = measured[-1]
    return any(
        victim.node != latest.node and victim.used_bytes * _GROWTH_FACTOR <= latest.used_bytes for victim in measured
    )


def find_fixed_leaks(snapshot: Snapshot, workloads: Mapping[WorkloadKey, list[Pod]]) -> dict[WorkloadKey, range]:
    """Return each workload whose memory leak a deploy has fixed, with the range of ``MemoryPeak.used_mib`` to forget.

    A bad deploy reaches the largest allowed node within minutes, and its peak would then size every replica for a week.
    """
    leak_band_by_workload = {}
    for key, victims in memory_evictions_by_workload(snapshot).items():
        pods = workloads.get(key, ())
        has_stable_pod = any(pod.restart_policy == "Always" and is_stably_ready(pod, snapshot.now) for pod in pods)
        if not has_stable_pod:
            continue

        if _awaits_first_measurement(snapshot, pods):
            continue

        # Without metrics for these pods this is 0, and the deploy alone decides. Their peaks never expire, so the leak
        # would otherwise size its workload forever.
        threshold_bytes = _LEAK_FACTOR * max(snapshot.used_memory.get(pod.key, 0) for pod in pods)
        leak_victims = [victim for victim in victims if victim.used_bytes > threshold_bytes]
        if not outgrows_nodes(leak_victims):
            continue
        leaking_revisions = {victim.revision for victim in leak_victims}
        if any(revision_of(pod) in leaking_revisions for pod in pods):
            continue

        # A peak above that of the largest victim is kept, because a pod has used that much and survived.
        largest_victim_mib = math.ceil(max(victim.used_bytes for victim in leak_victims) / MIB)
        leak_band_by_workload[key] = range(threshold_bytes // MIB + 1, largest_victim_mib + 1)
    return leak_band_by_workload


def _awaits_first_measurement(snapshot: Snapshot, pods: Sequence[Pod]) -> bool:
    """Return whether the cluster has metrics, and the pods have not been Ready for long enough to be in them."""
    if not snapshot.used_memory or any(pod.key in snapshot.used_memory for pod in pods):
        return False
    ready_times = (pod.ready_since for pod in pods if pod.ready)
    return all(since is not None and snapshot.now - since < FIRST_METRICS_TIMEOUT for since in ready_times)
