"""Finds the workloads that seem to leak memory, and keeps refusals from advising more room for them.

A leak fills any node, so a larger request or a higher limit of its pool would only raise the bill.
"""

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.memory_usage.workload_peaks import MIB, fixed_leaks, outgrows_nodes, pods_by_workload
from agent.core.state.backoffs import BackoffKind, Backoffs, keyed, of_kind, stored
from agent.core.state.kubelet_evictions import victims_by_workload
from agent.core.state.pod_owners import workload_key
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.plan import Backoff, KubeletEviction, Snapshot
from agent.model.reasons import Reason, Refusal

LEAK: Final = BackoffKind.MEMORY_LEAK
FILLS: Final = 0.5
"""The share of its node that a victim must have used. A smaller one may only be the neighbour of a pod that grows."""
REMEDY: Final = "roll it back or set a memory limit; if its pods need that much, set their request as well"
CAPS: Final = frozenset({"LimitExceeded", "MaxNodes", "MaxPricePerHour"})
"""The codes of refusals that end when somebody raises a limit."""


def leaks(snapshot: Snapshot) -> dict[str, datetime]:
    """Return the workloads that seem to leak, each with the time at which it last filled a node."""
    found = {key: one.ended_at for key, one in _records(snapshot).items()}
    victims = victims_by_workload(snapshot)
    for key, series in victims.items():
        if _has_filled_node(snapshot, series[-1]) and (key in found or outgrows_nodes(series)):
            found[key] = series[-1].at
    if not found:
        return {}
    workloads = pods_by_workload(snapshot)
    fixed = fixed_leaks(snapshot, workloads)
    return {
        key: at
        for key, at in found.items()
        if key not in fixed and not _states_its_need(workloads.get(key, ()), victims.get(key, ()))
    }


def leak_records(snapshot: Snapshot) -> Backoffs:
    """Return the records to store: one for each leak, and an ended one for each leak that is over.

    Evictions are remembered only by the daemon and only for a day, but a slow leak takes longer to fill a large node.
    """
    records = {key: replace(one, until=snapshot.now) for key, one in _records(snapshot).items()}
    for key, at in leaks(snapshot).items():
        records[key] = Backoff(1, at, at + LEAK.first, Reason(LEAK.code, describe(key)))
    return keyed(LEAK, records)


def describe(workload: str) -> str:
    """Return the clause that says why the workload counts as a leak."""
    return f"{workload} outgrows node after node, as a leak or a heap that is sized by the node does"


def with_leaks_named(snapshot: Snapshot, pods: Iterable[Pod], refusals: Sequence[Refusal]) -> tuple[Refusal, ...]:
    """Return the refusals of these pods, with the leak's remedy in place of any advice to allow a leak more room.

    That includes other pods at a limit that also stops a leak, because the leak would take what is added.
    """
    leaking = leaks(snapshot) if refusals else {}
    if not leaking:
        return tuple(refusals)
    leak_of = {pod.key: key for pod in pods if (key := workload_key(snapshot, pod)) in leaking}
    stopped = {
        (pool, why.code): leak_of[refusal.pod]
        for refusal in refusals
        for pool, why in refusal.reasons
        if refusal.pod in leak_of and why.code in CAPS
    }

    def named(pod: PodKey, pool: str, why: Reason) -> Reason:
        leak = leak_of.get(pod) or stopped.get((pool, why.code))
        return why if leak is None else naming_leak(why, pool, leak)

    return tuple(
        replace(refusal, reasons=tuple((pool, named(refusal.pod, pool, why)) for pool, why in refusal.reasons))
        for refusal in refusals
    )


def naming_leak(why: Reason, pool: str, workload: str) -> Reason:
    """Return the reason with the leak's remedy if it is about a limit or the pod's size, and otherwise unchanged."""
    if why.code in CAPS:
        cause = why.brief or why.message.partition("; ")[0]
    elif why.mismatch == "types":
        cause = f"NodePool {pool} has no instance type that suits the pod"
    else:
        return why
    return replace(why, code=LEAK.code, message=f"{cause}; {describe(workload)}; {REMEDY}", brief=cause)


def _records(snapshot: Snapshot) -> dict[str, Backoff]:
    return {key: one for key, one in of_kind(stored(snapshot), LEAK).items() if one.until > snapshot.now}


def _has_filled_node(snapshot: Snapshot, victim: KubeletEviction) -> bool:
    """Return whether the victim used most of its node. If the node's size is not known, any use counts."""
    if victim.node_mib.isdecimal():
        return victim.used_bytes >= FILLS * int(victim.node_mib) * MIB
    size = next((node.capacity.memory_bytes for node in snapshot.nodes if node.name == victim.node), 0)
    return victim.used_bytes >= FILLS * size


def _states_its_need(pods: Collection[Pod], victims: Sequence[KubeletEviction]) -> bool:
    """Return whether the workload has pods, and each has a memory limit or requests what all victims used."""
    most = max((one.used_bytes for one in victims), default=0)
    return bool(pods) and all(pod.limit_bytes or 0 < most <= pod.requested_bytes for pod in pods)
