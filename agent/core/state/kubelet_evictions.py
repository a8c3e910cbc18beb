"""Remembers the pods that were stopped because their node ran short of memory or another resource.

There are two ways in which that happens: the kubelet evicts the pod, or the kernel's OOM killer kills one of its
containers. This module calls both evictions. Joinery uses them to warn the user, and to plan more memory for the
workload. The pods disappear with their node, so the records are kept in the daemon's in-process state
(``snapshot.in_process_state``), and ``recent_evictions`` updates them in each cycle.

The hard part is how much memory the pod used. A *reading* is a pod's usage from the metrics API
(``snapshot.used_memory``), and it misses a fast rise. So for a workload that runs out of memory repeatedly, the usage
is inferred instead: the pod must have used all that the node's other pods left free.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.state.failing_pods import is_stably_ready
from agent.core.state.pod_owners import revision_of, top_owner, workload_key
from agent.model import names
from agent.model.ec2 import SYSTEM_MEMORY_MIB
from agent.model.inputs.memory_usage import KubeletEviction
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName
from agent.model.quantity import parse_amount

EVICTION_SERIES_WINDOW: Final = timedelta(hours=1)
"""Evictions that are less than this apart belong to one series."""
METRICS_DELAY: Final = timedelta(seconds=75)
"""How long readings take to show a pod's growth. Evictions that are closer together than this count as one incident,
in which a pod may have been stopped only because its neighbor grew."""
OOM_KILLED: Final = "OOMKilled"
"""The ``KubeletEviction.message`` of a kill by the kernel."""

_RETENTION: Final = 2 * EVICTION_SERIES_WINDOW
"""How long evictions for other resources are remembered. Any eviction must be younger than this to be recorded."""
_RETENTION_FOR_MEMORY: Final = timedelta(hours=25)
"""Evictions for memory are remembered for over a day, so that a daily peak counts as a repetition."""
_STALE_USAGE_FACTOR: Final = 1.5
"""The usage in a kubelet's eviction message is taken to be stale if the inferred usage is this many times as high."""
_MEMORY_PRESSURE_TAINT: Final = "node.kubernetes.io/memory-pressure"
_QUANTITY: Final = r"[0-9]{1,15}(?:[KMG]i|[mkMG]|e[0-9])?"
_USAGE_PATTERN: Final = re.compile(rf"(Pod|Container) \S+ was using ({_QUANTITY}), request is ({_QUANTITY}),")
"""Matches, for example, "Container app was using 900Mi, request is 256Mi,"."""


def usable_memory_bytes(node: Node) -> int:
    """Return the memory that a node's pods can really use.

    That can be less than the allocatable memory, because kubeadm reserves none for the system, which needs some anyway.
    """
    system_bytes = SYSTEM_MEMORY_MIB << 20
    return min(node.allocatable.memory_bytes, node.capacity.memory_bytes - system_bytes)


def was_oom_killed(eviction: KubeletEviction) -> bool:
    """Return whether the kernel killed a container, as opposed to the kubelet evicting the pod."""
    return eviction.message == OOM_KILLED


def ran_out_of_memory(eviction: KubeletEviction) -> bool:
    """Return whether a running pod was stopped because its node ran out of memory."""
    return eviction.message == OOM_KILLED or "resource: memory" in eviction.message


def is_for_memory(eviction: KubeletEviction) -> bool:
    """Return whether the node was short of memory, as opposed to disk space or process IDs.

    Unlike ``ran_out_of_memory``, this includes a new pod that the kubelet rejected under memory pressure.
    """
    return ran_out_of_memory(eviction) or "MemoryPressure" in eviction.message


def memory_evictions_by_workload(snapshot: Snapshot) -> dict[str, list[KubeletEviction]]:
    """Return the remembered evictions of pods that ran out of memory, by ``workload_key``, oldest first."""
    evictions = [
        eviction for eviction in snapshot.in_process_state.kubelet_evictions.values() if ran_out_of_memory(eviction)
    ]
    evictions.sort(key=lambda eviction: eviction.at)
    by_workload: dict[str, list[KubeletEviction]] = {}
    for eviction in evictions:
        by_workload.setdefault(eviction.workload_key, []).append(eviction)
    return by_workload


def recent_evictions(snapshot: Snapshot) -> dict[str, KubeletEviction]:
    """Return the remembered evictions by pod UID, with the snapshot's new ones added and expired ones dropped."""
    evictions = dict(snapshot.in_process_state.kubelet_evictions)
    nodes = {node.name: node for node in snapshot.nodes}

    new_uids = []
    for pod in (*snapshot.evicted_pods, *snapshot.pods):
        if pod.node_name is None or not (pod.eviction or pod.oom_kill):
            continue
        eviction = _new_eviction(snapshot, pod, nodes.get(pod.node_name), evictions.get(pod.meta.uid))
        if eviction is not None:
            evictions[pod.meta.uid] = eviction
            new_uids.append(pod.meta.uid)

    # This is a second pass, because it needs all evictions of an incident.
    if new_uids:
        _increase_to_inferred_usage(snapshot, nodes, evictions, new_uids)
    return {uid: eviction for uid, eviction in evictions.items() if not _has_expired(eviction, snapshot.now)}


def _has_expired(eviction: KubeletEviction, now: datetime) -> bool:
    retention = _RETENTION_FOR_MEMORY if is_for_memory(eviction) else _RETENTION
    return now - eviction.at >= retention


# Recording a new eviction


def _new_eviction(
    snapshot: Snapshot, pod: Pod, node: Node | None, previous: KubeletEviction | None
) -> KubeletEviction | None:
    """Return a record of the pod's eviction, or None if that is already recorded, too old, or not the node's fault.

    ``previous`` is the same pod's existing record, which the new one replaces: a pod can be OOM-killed many times.
    """
    if pod.oom_kill is not None and not pod.eviction:
        evicted_at: datetime | None
        evicted_at, container_limit_bytes = pod.oom_kill
        if not _was_killed_because_node_was_full(node, container_limit_bytes):
            return None
        message = OOM_KILLED
    else:
        evicted_at = pod.ready_since  # the last change of its Ready condition, so when it became unready
        message = pod.eviction

    if evicted_at is None:
        return None
    if previous is not None and previous.at == evicted_at and previous.message == message:
        return None
    if snapshot.now - evicted_at >= _RETENTION:
        return None  # the current readings say nothing about so old an eviction

    eviction = KubeletEviction(
        at=evicted_at,
        node=pod.node_name or "",
        pod=pod.key,
        workload=top_owner(snapshot, pod).uid,
        message=message,
        workload_key=workload_key(snapshot, pod),
        used_bytes=_highest_observed_usage(snapshot, pod, message, previous),
        requested_bytes=pod.requested_bytes,
        limit_bytes=pod.limit_bytes,
        node_joined_at=node.meta.created_at if node is not None else None,
        node_mib=node.meta.labels.get(names.INSTANCE_MEMORY, "") if node is not None else "",
        revision=revision_of(pod),
    )
    if message == OOM_KILLED:
        return _with_kill_history(eviction, previous, pod, snapshot.now)
    return eviction


def _was_killed_because_node_was_full(node: Node | None, container_limit_bytes: int) -> bool:
    """Return False if the container probably just hit its own limit. Its status says OOMKilled in both cases."""
    if not container_limit_bytes:
        return True
    if node is None:
        return False
    is_limit_out_of_reach = container_limit_bytes >= node.allocatable.memory_bytes
    return is_limit_out_of_reach or node.has_taint(_MEMORY_PRESSURE_TAINT)


def _with_kill_history(
    kill: KubeletEviction, previous: KubeletEviction | None, pod: Pod, now: datetime
) -> KubeletEviction:
    """Return the record of an OOM kill, with when the pod was first killed and whether that keeps happening."""
    if previous is None:
        # A crash loop that began before the daemon started has no record, and shows only in the pod's restarts.
        is_in_crash_loop = bool(pod.crash) and not is_stably_ready(pod, now) and pod.crashed_at == kill.at
        return replace(kill, first_at=kill.at, is_repeated=is_in_crash_loop)
    first_at = previous.first_at or previous.at
    is_separate_incident = kill.at - first_at >= METRICS_DELAY
    return replace(kill, first_at=first_at, is_repeated=is_separate_incident or previous.is_repeated)


def _highest_observed_usage(snapshot: Snapshot, pod: Pod, message: str, previous: KubeletEviction | None) -> int:
    """Return the most bytes that any source shows the pod to have used, or 0 if none does."""
    used_bytes = max(
        _usage_in_message(message, pod),
        snapshot.used_memory.get(pod.key, 0),
        previous.used_bytes if previous else 0,
    )
    if not used_bytes and message == OOM_KILLED:
        return _reading_or_peak(snapshot, pod)
    return used_bytes


def _usage_in_message(message: str, pod: Pod) -> int:
    """Return the bytes that the pod used according to the kubelet's eviction message, or 0 if that gives no figure.

    See evictionMessage in https://github.com/kubernetes/kubernetes/blob/v1.34.0/pkg/kubelet/eviction/helpers.go
    """
    figures = [
        (kind, parse_amount(usage), parse_amount(request)) for kind, usage, request in _USAGE_PATTERN.findall(message)
    ]
    if not figures or "resource: memory" not in message:
        return 0
    # If the pod has a pod-level request, the message begins with the usage of the whole pod.
    first_kind, first_usage, _first_request = figures[0]
    if first_kind == "Pod":
        return first_usage
    # The message names only the containers that exceeded their request. The others count for their request.
    excess_bytes = sum(usage - request for _kind, usage, request in figures)
    return pod.requested_bytes + excess_bytes


def _reading_or_peak(snapshot: Snapshot, pod: Pod) -> int:
    """Return the pod's last reading in bytes, or else its workload's peak, or 0. A crashing pod has no reading."""
    if pod.key in snapshot.used_memory:
        return snapshot.used_memory[pod.key]
    key = workload_key(snapshot, pod)
    peaks = snapshot.in_process_state.peak_memory.get(key) or snapshot.configmap.peak_memory.get(key)
    return peaks[0].used_mib << 20 if peaks else 0  # the daily peaks are sorted, highest first


# Inferring the usage that readings have missed


def _increase_to_inferred_usage(
    snapshot: Snapshot, nodes: dict[NodeName, Node], evictions: dict[str, KubeletEviction], new_uids: list[str]
) -> None:
    """Increase ``used_bytes`` in ``evictions``, in place, for each new eviction that repeats an earlier one."""
    running_by_node: dict[str | None, list[Pod]] = defaultdict(list)
    for pod in snapshot.pods:
        if pod.phase == "Running":
            running_by_node[pod.node_name].append(pod)

    for uid in new_uids:
        eviction = evictions[uid]
        node = nodes.get(NodeName(eviction.node))
        if node is None or not _has_run_out_before(eviction, evictions.values()):
            continue
        inferred_bytes = _inferred_usage(snapshot, eviction, node, running_by_node[node.name], evictions.values())
        # The kubelet's message gives a figure of its own, which is trusted unless it is far too low. On real nodes,
        # that figure was some seconds old. An OOM kill comes with no figure.
        factor = 1 if eviction.message == OOM_KILLED else _STALE_USAGE_FACTOR
        if inferred_bytes > eviction.used_bytes * factor:
            evictions[uid] = replace(eviction, used_bytes=inferred_bytes)


def _has_run_out_before(eviction: KubeletEviction, all_evictions: Iterable[KubeletEviction]) -> bool:
    """Return whether the pod ran out of memory, and it or another pod of its workload did so in an earlier incident."""
    if not ran_out_of_memory(eviction):
        return False
    if eviction.is_repeated:
        return True
    for other in all_evictions:
        is_same_problem = other.workload_key == eviction.workload_key and ran_out_of_memory(other)
        if is_same_problem and METRICS_DELAY <= eviction.at - other.at < EVICTION_SERIES_WINDOW:
            return True
    return False


def _inferred_usage(
    snapshot: Snapshot,
    eviction: KubeletEviction,
    node: Node,
    running_pods: Iterable[Pod],
    all_evictions: Collection[KubeletEviction],
) -> int:
    """Return the bytes that the node's other pods left for the evicted one, at most its limit.

    For example, if the node has 7 GiB of usable memory and its other pods use 2 GiB, the result is 5 GiB. It is 0 if
    another pod's usage is unknown, or if a larger pod was evicted in the same incident: only the largest is blamed.
    """
    usage_by_pod = _usage_of_pods_evicted_together(eviction, all_evictions)
    largest_pod = max(usage_by_pod, key=lambda pod_key: (usage_by_pod[pod_key], pod_key), default=None)
    if largest_pod != eviction.pod:
        return 0

    for pod in running_pods:
        if pod.key in usage_by_pod:
            continue
        used_bytes = _reading_or_peak(snapshot, pod) or pod.requested_bytes
        if not used_bytes and not pod.is_tied_to_node:
            return 0  # unknown usage; only a DaemonSet's pod or the like may count as zero
        usage_by_pod[pod.key] = used_bytes

    used_by_others = sum(amount for pod_key, amount in usage_by_pod.items() if pod_key != eviction.pod)
    free_bytes = usable_memory_bytes(node) - used_by_others
    return min(free_bytes, eviction.limit_bytes) if eviction.limit_bytes else free_bytes


def _usage_of_pods_evicted_together(
    eviction: KubeletEviction, all_evictions: Iterable[KubeletEviction]
) -> dict[str, int]:
    """Return the bytes used by each pod that ran out of memory in this incident, shortly before or after this one."""
    usage_by_pod: dict[str, int] = {}
    for other in all_evictions:
        is_same_incident = other.node == eviction.node and abs(other.at - eviction.at) < METRICS_DELAY
        if is_same_incident and ran_out_of_memory(other):
            usage_by_pod[other.pod] = other.used_bytes
    return usage_by_pod
