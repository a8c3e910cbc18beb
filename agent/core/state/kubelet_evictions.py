"""Remembers which pods the kubelets have evicted."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.state.failing_pods import works
from agent.core.state.pod_owners import revision_of, top_owner, workload_key
from agent.model import names
from agent.model.ec2 import SYSTEM_MEMORY_MIB
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName
from agent.model.plan import KubeletEviction, Snapshot
from agent.model.quantity import parse_amount

EVICTIONS_WITHIN: Final = timedelta(hours=1)
"""Evictions that are less than this apart are a series."""
OUT_OF_MEMORY_AGAIN_WITHIN: Final = timedelta(hours=25)
"""How long an eviction for memory is remembered, so that a daily peak counts as a repetition."""
READ_WITHIN: Final = timedelta(seconds=75)
"""How long it takes until readings show a pod's growth. Until then, a victim may only be the neighbour of that pod."""
FAR_MORE: Final = 1.5
"""A kubelet's figure for an evicted pod counts as stale if its neighbours left it this many times as much."""
OOM_KILLED: Final = "OOMKilled"
MEMORY_PRESSURE: Final = "node.kubernetes.io/memory-pressure"
_QUANTITY: Final = r"[0-9]{1,15}(?:[KMG]i|[mkMG]|e[0-9])?"
_USING: Final = re.compile(rf"(Pod|Container) \S+ was using ({_QUANTITY}), request is ({_QUANTITY}),")


def usable_bytes(node: Node) -> int:
    """Return the memory that a node's pods can have. kubeadm reserves none for the system, which needs some anyway."""
    return min(node.allocatable.memory_bytes, node.capacity.memory_bytes - (SYSTEM_MEMORY_MIB << 20))


def recent_evictions(snapshot: Snapshot) -> dict[str, KubeletEviction]:
    """Return the recent evictions and kills, by the pod's UID. They outlast the pods, which go with their node."""
    found, nodes = dict(snapshot.memory.kubelet_evictions), {node.name: node for node in snapshot.nodes}
    new = list[str]()
    for pod in (*snapshot.evicted_pods, *snapshot.pods):
        if pod.node_name is None or not (pod.eviction or pod.oom_kill):
            continue
        at, message = pod.ready_since, pod.eviction
        if pod.oom_kill is not None and not pod.eviction:
            at, limit_bytes = pod.oom_kill
            message = OOM_KILLED if _is_killed_for_node(nodes.get(pod.node_name), limit_bytes) else ""
        known = found.get(pod.meta.uid)
        if not message or at is None or (known is not None and (known.at, known.message) == (at, message)):
            continue
        if snapshot.now - at < 2 * EVICTIONS_WITHIN:  # the last reading says nothing about an older one
            found[pod.meta.uid] = _with_node(_eviction_of(snapshot, pod, at, message, known), nodes.get(pod.node_name))
            new.append(pod.meta.uid)
    running = defaultdict[str | None, list[Pod]](list)
    for pod in snapshot.pods if new else ():
        if pod.phase == "Running":
            running[pod.node_name].append(pod)
    for uid in new:
        one, node = found[uid], nodes.get(NodeName(found[uid].node))
        if node is not None and _is_again(one, found.values()):
            unseen = _unseen_use(snapshot, one, node, running[node.name], found.values())
            if unseen > one.used_bytes * (1 if one.message == OOM_KILLED else FAR_MORE):
                found[uid] = replace(one, used_bytes=unseen)
    return {uid: one for uid, one in found.items() if snapshot.now - one.at < _remembered_for(one)}


def _with_node(eviction: KubeletEviction, node: Node | None) -> KubeletEviction:
    if node is None:
        return eviction
    size = node.meta.labels.get(names.INSTANCE_MEMORY, "")
    return replace(eviction, node_joined_at=node.meta.created_at, node_mib=size)


def _is_again(victim: KubeletEviction, others: Iterable[KubeletEviction]) -> bool:
    """Return whether the victim, or an earlier pod of its workload, ran out of memory some minutes before."""
    if not has_run_out(victim):
        return False
    earlier = (one for one in others if one.workload_key == victim.workload_key and has_run_out(one))
    return victim.is_repeated or any(READ_WITHIN <= victim.at - one.at < EVICTIONS_WITHIN for one in earlier)


def _remembered_for(eviction: KubeletEviction) -> timedelta:
    return OUT_OF_MEMORY_AGAIN_WITHIN if is_for_memory(eviction) else 2 * EVICTIONS_WITHIN


def _eviction_of(
    snapshot: Snapshot, pod: Pod, at: datetime, message: str, before: KubeletEviction | None
) -> KubeletEviction:
    """Return the record of a new eviction or kill. ``before`` is the last kill of the same pod, if any."""
    used = max(_reported_use(message, pod), snapshot.used_memory.get(pod.key, 0), before.used_bytes if before else 0)
    if not used and message == OOM_KILLED:
        used = _known_use(snapshot, pod)
    owner, key = top_owner(snapshot, pod).uid, workload_key(snapshot, pod)
    new = KubeletEviction(
        at, pod.node_name or "", pod.key, owner, message, key, used, pod.requested_bytes, pod.limit_bytes
    )
    new = replace(new, revision=revision_of(pod))
    if message != OOM_KILLED:
        return new
    first_at = at if before is None else before.first_at or before.at
    # A crash loop that began before this process did is known only by the pod's restarts.
    is_old_loop = before is None and bool(pod.crash) and not works(pod, snapshot.now) and pod.crashed_at == at
    is_repeated = at - first_at >= READ_WITHIN or is_old_loop or (before is not None and before.is_repeated)
    return replace(new, first_at=first_at, is_repeated=is_repeated)


def _unseen_use(
    snapshot: Snapshot, victim: KubeletEviction, node: Node, running: Iterable[Pod], others: Collection[KubeletEviction]
) -> int:
    """Return what the victim's neighbours leave of its node, or 0 if that is not known or another victim is larger.

    A pod that runs out of memory again has used that much. No reading sees a fast rise, and on real nodes even the
    kubelet's message gave the use of some seconds before.
    """
    beside = [one for one in others if one.node == victim.node and abs(one.at - victim.at) < READ_WITHIN]
    used = {one.pod: one.used_bytes for one in beside if has_run_out(one)}
    if max((amount, key) for key, amount in used.items())[1] != victim.pod:
        return 0
    for pod in running:
        if pod.key not in used:
            used[pod.key] = _known_use(snapshot, pod) or pod.requested_bytes
            if not (used[pod.key] or pod.goes_with_node):
                return 0
    left = usable_bytes(node) - sum(amount for key, amount in used.items() if key != victim.pod)
    return min(left, victim.limit_bytes or left)


def _known_use(snapshot: Snapshot, pod: Pod) -> int:
    """Return the pod's last reading, or else its workload's peak, or 0. A pod in a crash loop has no reading."""
    if pod.key in snapshot.used_memory:
        return snapshot.used_memory[pod.key]
    key = workload_key(snapshot, pod)
    peaks = snapshot.memory.peak_memory.get(key) or snapshot.configmap.peak_memory.get(key)
    return peaks[0].used_mib << 20 if peaks else 0


def _is_killed_for_node(node: Node | None, limit_bytes: int) -> bool:
    """Return whether a container with this limit was killed because its node was full, not because of that limit.

    Its status says OOMKilled in both cases.
    """
    if not limit_bytes:
        return True
    return node is not None and (limit_bytes >= node.allocatable.memory_bytes or node.has_taint(MEMORY_PRESSURE))


def _reported_use(message: str, pod: Pod) -> int:
    """Return the bytes that the pod used by the kubelet's message, or 0 if that gives no figure.

    The message begins with the whole pod if that has a request of its own. It then names only the containers that
    exceeded their request, so the others count for theirs:
    https://github.com/kubernetes/kubernetes/blob/v1.34.0/pkg/kubelet/eviction/helpers.go (evictionMessage)
    """
    named = [(kind, parse_amount(used), parse_amount(request)) for kind, used, request in _USING.findall(message)]
    if not named or "resource: memory" not in message:
        return 0
    kind, used, _ = named[0]
    return used if kind == "Pod" else pod.requested_bytes + sum(used - request for _, used, request in named)


def has_run_out(eviction: KubeletEviction) -> bool:
    """Return whether a running pod was stopped for memory. A kubelet under pressure also turns new pods away."""
    return eviction.message == OOM_KILLED or "resource: memory" in eviction.message


def victims_by_workload(snapshot: Snapshot) -> dict[str, list[KubeletEviction]]:
    """Return the last day's evictions and kills for memory by workload, the oldest first."""
    victims = dict[str, list[KubeletEviction]]()
    for one in sorted(filter(has_run_out, snapshot.memory.kubelet_evictions.values()), key=lambda one: one.at):
        victims.setdefault(one.workload_key, []).append(one)
    return victims


def is_for_memory(eviction: KubeletEviction) -> bool:
    """Return whether the node was short of memory, and not of disk space or process IDs."""
    return has_run_out(eviction) or "MemoryPressure" in eviction.message
