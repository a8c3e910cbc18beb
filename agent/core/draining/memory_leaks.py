"""Finds the workloads that seem to leak memory, so that no message advises giving them more.

When the kubelet evicts a pod for its memory, Joinery normally finds it a larger node. A leak fills any node, so a
larger request or a higher NodePool limit would only raise the bill. A workload counts as leaking once it has outgrown
node after node. That ends when it gets a memory limit or a sufficient request, or is otherwise found to be fixed.

A "victim" (``KubeletEviction``) is the record of a pod that was evicted or killed for lack of memory. Workloads
are identified by their ``workload_key``, such as "Deployment shop/web".
"""

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.memory_usage.leaks import find_fixed_leaks, outgrows_nodes
from agent.core.memory_usage.safety_margin import MIB
from agent.core.memory_usage.workload_peaks import pods_by_workload
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs, by_stored_key, of_kind, stored_in
from agent.core.state.kubelet_evictions import memory_evictions_by_workload
from agent.core.state.pod_owners import workload_key
from agent.model.inputs.memory_usage import KubeletEviction
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import Reason, SchedulingFailure

LEAK_BACKOFF: Final = BackoffKind.MEMORY_LEAK
"""A leak is stored as a back-off record, although it delays nothing. Its ``first_delay`` is the record's lifetime."""
MIN_SHARE_OF_NODE: Final = 0.5
"""The share of its node that a victim must have used. A smaller one may only be the neighbor of a pod that grows."""
LEAK_FIX: Final = (
    "roll the workload back to an earlier version or set a memory limit; if its pods need that much memory, set their "
    "memory request as well"
)
LIMIT_CODES: Final = frozenset({"LimitExceeded", "MaxNodes", "MaxPricePerHour"})
"""The codes of scheduling failures that end when the user raises a limit."""


def find_leaks(snapshot: Snapshot) -> dict[str, datetime]:
    """Return the keys of the workloads that seem to leak, each with the time at which it last filled a node."""
    filled_node_at = {workload: record.failed_at for workload, record in _active_records(snapshot).items()}
    victims_of = memory_evictions_by_workload(snapshot)
    for workload, victims in victims_of.items():
        latest_victim = victims[-1]
        # A stored leak is renewed by any node that it fills. A new one must also have outgrown an earlier node.
        if _has_filled_node(snapshot, latest_victim) and (workload in filled_node_at or outgrows_nodes(victims)):
            filled_node_at[workload] = latest_victim.at
    if not filled_node_at:
        return {}

    pods_of = pods_by_workload(snapshot)
    fixed_workloads = find_fixed_leaks(snapshot, pods_of)
    current_leaks: dict[str, datetime] = {}
    for workload, filled_at in filled_node_at.items():
        if workload in fixed_workloads:
            continue
        if not _declares_its_memory(pods_of.get(workload, ()), victims_of.get(workload, ())):
            current_leaks[workload] = filled_at
    return current_leaks


def leak_records(snapshot: Snapshot) -> Backoffs:
    """Return the records to store: one for each leak, and an expired one for each leak that is over.

    Leaks must be stored, because victims are remembered only in the daemon's process and only for a day. A slow leak
    takes longer than that to fill a large node.
    """
    # Expire all records, and then renew those of the leaks that continue.
    records = {workload: replace(record, until=snapshot.now) for workload, record in _active_records(snapshot).items()}
    for workload, filled_at in find_leaks(snapshot).items():
        reason = Reason(LEAK_BACKOFF.code, describe_leak(workload))
        records[workload] = Backoff(
            tries=1, failed_at=filled_at, until=filled_at + LEAK_BACKOFF.first_delay, reason=reason
        )
    return by_stored_key(LEAK_BACKOFF, records)


def describe_leak(workload: str) -> str:
    """Return the message fragment that says why the workload counts as leaking."""
    return (
        f"{workload} keeps using up the memory of its nodes, which suggests a memory leak, or a heap that is sized "
        "from the node's memory"
    )


def failures_with_leak_advice(
    snapshot: Snapshot, pods: Iterable[Pod], failures: Sequence[SchedulingFailure]
) -> tuple[SchedulingFailure, ...]:
    """Return these pods' scheduling failures, with advice to fix a leak instead of any advice to give it more memory.

    If a limit stops both a leaking and a healthy pod, both get that advice: the leak would use up a higher limit.
    """
    if not failures:
        return ()
    leaking_workloads = find_leaks(snapshot)
    if not leaking_workloads:
        return tuple(failures)

    leak_by_pod: dict[PodKey, str] = {}
    for pod in pods:
        workload = workload_key(snapshot, pod)
        if workload in leaking_workloads:
            leak_by_pod[pod.key] = workload
    leak_by_limit = _leaks_by_limit(failures, leak_by_pod)

    rewritten_failures = []
    for failure in failures:
        reasons = []
        for pool, reason in failure.reasons:
            leak = leak_by_pod.get(failure.pod) or leak_by_limit.get((pool, reason.code))
            reasons.append((pool, reason if leak is None else reason_with_leak_advice(reason, pool, leak)))
        rewritten_failures.append(replace(failure, reasons=tuple(reasons)))
    return tuple(rewritten_failures)


def _leaks_by_limit(
    failures: Sequence[SchedulingFailure], leak_by_pod: dict[PodKey, str]
) -> dict[tuple[str, str], str]:
    """Return the leaking workload that each limit stops, by the NodePool's name and the limit's failure code."""
    leak_by_limit: dict[tuple[str, str], str] = {}
    for failure in failures:
        if failure.pod not in leak_by_pod:
            continue
        for pool, reason in failure.reasons:
            if reason.code in LIMIT_CODES:
                leak_by_limit[pool, reason.code] = leak_by_pod[failure.pod]
    return leak_by_limit


def reason_with_leak_advice(reason: Reason, pool: str, workload: str) -> Reason:
    """Return the reason with advice about the leak if it concerns a limit or the pod's size, else unchanged."""
    if reason.code in LIMIT_CODES:
        cause = reason.brief or reason.message.partition("; ")[0]  # the advice follows the first semicolon
    elif reason.mismatch == "types":
        cause = f"NodePool {pool} has no instance type that suits the pod"
    else:
        return reason
    return replace(
        reason, code=LEAK_BACKOFF.code, message=f"{cause}; {describe_leak(workload)}; {LEAK_FIX}", brief=cause
    )


def _active_records(snapshot: Snapshot) -> dict[str, Backoff]:
    """Return the stored leaks that have not expired, by workload key."""
    records = of_kind(stored_in(snapshot), LEAK_BACKOFF)
    return {workload: record for workload, record in records.items() if record.until > snapshot.now}


def _has_filled_node(snapshot: Snapshot, victim: KubeletEviction) -> bool:
    """Return whether the victim used most of its node's memory. If the node's size is not known, any usage counts."""
    if victim.node_mib.isdecimal():  # it is the value of a node label, and "" without that label
        return victim.used_bytes >= MIN_SHARE_OF_NODE * int(victim.node_mib) * MIB
    node_bytes = next((node.capacity.memory_bytes for node in snapshot.nodes if node.name == victim.node), 0)
    return victim.used_bytes >= MIN_SHARE_OF_NODE * node_bytes


def _declares_its_memory(pods: Collection[Pod], victims: Sequence[KubeletEviction]) -> bool:
    """Return whether the workload has pods, and each has a memory limit or requests as much as any victim used."""
    peak_bytes = max((victim.used_bytes for victim in victims), default=0)
    # A peak of 0 means that no victim is remembered. No request counts as sufficient then.
    return bool(pods) and all(pod.limit_bytes != 0 or (0 < peak_bytes <= pod.requested_bytes) for pod in pods)
