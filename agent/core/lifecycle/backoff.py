"""Pauses launches for pods whose nodes keep ending before they have served them.

Any NodeClaim that ends counts, whatever the cause: EC2's answer, a message in the queue, a node that did not join, or
somebody's command. Failures are counted by "need", usually the pods' owner, because a pod that is lost with its node
comes back under another name. The API server's clock decides whether a claim is newer than the last failure.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.cluster import ClusterState
from agent.core.lifecycle.node_pools import generations, static_need
from agent.core.scheduling.pods import is_reschedulable, promised_pods
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.names import PodKey, PoolName
from agent.model.plan import Backoff, Holds
from agent.model.reasons import Reason, duration

FIRST: Final = timedelta(seconds=5)
"""The pause after the first failure; it doubles with each further one."""
LONGEST: Final = timedelta(hours=1)
STEADY: Final = timedelta(minutes=5)
"""A node that was ready for this long counts as a successful launch, whatever happens to it later."""
FORGOTTEN: Final = timedelta(hours=1)
"""How long a backoff is remembered after its pause ends; a machine that does not join is given up long before."""
MOST: Final = 500
"""The most backoffs that are kept, because all are stored in one object."""
NOT_WANTED: Final = frozenset({"Empty", "Underutilized", "Drifted", "Expired", "Static", "Closed", "GangIncomplete"})
"""Reasons for which a node goes because Joinery decided so."""


def backoffs(cluster: ClusterState) -> dict[str, Backoff]:
    """Return the updated launch backoffs. The key is usually the UID of the workload that needed the node.

    A backoff starts or grows when a new node fails or disappears early. It ends when a later node starts successfully.
    """
    current = in_force(cluster, cluster.snapshot.approvals.holds.backoffs)
    ended = [claim for claim in cluster.snapshot.claims if _ended_unused(cluster, claim)]
    if not (current or ended):
        return current
    pods = {pod.key: pod for pod in cluster.snapshot.pods}
    for claim in cluster.snapshot.claims if current else ():
        for need in _served_needs(cluster, claim, current, pods):
            del current[need]
    for claim in sorted(ended, key=lambda c: (_end_time(c), c.name)):
        for need, pod in _needs(cluster, claim, pods).items():
            before = current.get(need)
            if before is not None and before.claim == claim.name:
                why = _why(cluster, claim, first=False) or before.reason
                current[need] = msgspec.structs.replace(before, reason=why, ended_at=_end_time(claim))
            elif before is None or _creation_time(claim) > before.ended_at:
                current[need] = _next_backoff(cluster, claim, before, pod)
    return dict(sorted(current.items(), key=lambda entry: entry[1].until)[-MOST:])


def in_force(cluster: ClusterState, backoffs: Mapping[str, Backoff]) -> dict[str, Backoff]:
    """Return the backoffs that should still be remembered.

    A backoff is forgotten an hour after it has run out, or when its pool or class is edited. If it is about a pod that
    kube-scheduler refused to bind, it is also forgotten once that pod is bound or gone.
    """
    current = {need: backoff for need, backoff in backoffs.items() if _is_remembered(cluster, backoff)}
    if any(backoff.reason.code == "SchedulerRefuses" for backoff in current.values()):
        there = {pod.meta.uid or pod.key for pod in cluster.unbound}
        current = {
            k: backoff for k, backoff in current.items() if backoff.reason.code != "SchedulerRefuses" or k in there
        }
    return current


def held_back(cluster: ClusterState, pods: Iterable[Pod]) -> dict[PodKey, Reason]:
    """Return the pods for which no node may be launched now because of a backoff, each with the reason."""
    now = cluster.snapshot.now
    current = {
        need: backoff for need, backoff in cluster.snapshot.approvals.holds.backoffs.items() if backoff.until > now
    }
    if not current:
        return {}
    held = ((pod, current.get(pod.meta.uid) or current.get(need_of(pod)) or current.get(pod.key)) for pod in pods)
    return {pod.key: _pod_reason(backoff) for pod, backoff in held if backoff is not None}


def next_at(cluster: ClusterState, holds: Holds) -> datetime | None:
    """Return when the next launch backoff ends, or None.

    Only backoffs that delay an unbound pod or a static pool count.
    """
    later = {need: backoff.until for need, backoff in holds.backoffs.items() if backoff.until > cluster.snapshot.now}
    if not later:
        return None
    waiting = {name for pod in cluster.unbound for name in (pod.meta.uid, need_of(pod), pod.key)}
    waiting |= {static_need(pool.name) for pool in cluster.snapshot.pools if pool.replicas is not None}
    return min((until for need, until in later.items() if need in waiting), default=None)


def need_of(pod: Pod) -> str:
    """Return the key under which failed launches for a pod are counted: its owner's UID, else its own UID or key."""
    return pod.owner_uid or pod.meta.uid or pod.key


def pause(tries: int, first: timedelta = FIRST, longest: timedelta = LONGEST) -> timedelta:
    """Return the pause after ``tries`` failures in a row: ``first``, doubled each time, up to ``longest``."""
    return min(first * (1 << min(tries - 1, 20)), longest)


def _is_remembered(cluster: ClusterState, backoff: Backoff) -> bool:
    """Return whether the backoff is still remembered: it is not too old, and its pool and class are unchanged."""
    pool = cluster.pool.get(backoff.pool)
    now = generations(cluster, pool) if pool is not None else (0, 0)
    same = now == (backoff.pool_generation, backoff.class_generation)
    return same and cluster.snapshot.now < backoff.until + FORGOTTEN


def _ended_unused(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the claim's instance ended too early, which counts as a failed launch.

    Too early means before the node had been ready for ``STEADY``. A node that Joinery removed on purpose, for example
    because it was empty, has not failed.
    """
    ends, why = _end_time(claim), claim.condition("DisruptionReason")
    if ends is None or claim.pool not in cluster.pool:
        return False
    if why is not None and why.status == "True" and why.reason in NOT_WANTED:
        return False
    if claim.provider_id is None and cluster.machine_of(claim) is None:
        return False
    ready = _ready_since(claim)
    return ready is None or ends - ready < STEADY


def _end_time(claim: NodeClaim) -> datetime | None:
    """Return when the claim was deleted, or else when it was interrupted. Return None if neither has happened.

    An interruption counts as the end because the replacement is launched at that moment.
    """
    return claim.meta.deleted_at or claim.interruption


def _ready_since(claim: NodeClaim) -> datetime | None:
    initialized = claim.condition("Initialized")
    return initialized.last_transition if initialized is not None and initialized.status == "True" else None


def _served_needs(
    cluster: ClusterState, claim: NodeClaim, current: Mapping[str, Backoff], pods: Mapping[PodKey, Pod]
) -> Iterator[str]:
    """Yield the keys of the backoffs that can end, because this claim's node has started successfully.

    Only a node that became ready after the last failure counts. If that failure came after the old node was ready, the
    new node must first stay ready for ``STEADY``.
    """
    ready = _ready_since(claim)
    if (
        ready is None
        or _end_time(claim) is not None
        or not any(backoff.ended_at < ready for backoff in current.values())
    ):
        return
    for need in _needs(cluster, claim, pods):
        backoff = current.get(need)
        lasting = cluster.snapshot.now - ready >= STEADY
        if backoff is not None and ready > backoff.ended_at and (lasting or not backoff.joined):
            yield need


def _needs(cluster: ClusterState, claim: NodeClaim, pods: Mapping[PodKey, Pod]) -> dict[str, PodKey]:
    """Return the keys of the backoffs that this claim's success or failure affects, each with one example pod.

    There is a key for each workload that the claim was launched for or that runs on its node. A static pool has a key
    too.
    """
    if claim.is_trial:
        return {}
    node = cluster.node_of(claim)
    there = cluster.pods_on.get(node.name, ()) if node is not None else ()
    keys = (*promised_pods(claim), *(pod.key for pod in there if is_reschedulable(pod)))
    needs = {need_of(pods[key]) if key in pods else str(key): key for key in reversed(keys)}
    if claim.pool is not None and cluster.pool[claim.pool].replicas is not None:
        needs[static_need(claim.pool)] = PodKey("")
    return needs


def _next_backoff(cluster: ClusterState, claim: NodeClaim, before: Backoff | None, pod: PodKey) -> Backoff:
    """Return the new, longer backoff after this claim's launch has failed.

    ``before`` is the previous backoff, or None if this is the first failure.
    """
    ended, tries = _end_time(claim) or cluster.snapshot.now, before.tries + 1 if before is not None else 1
    pool, node_class = generations(cluster, cluster.pool[claim.pool or PoolName("")])
    return Backoff(
        tries=tries,
        ended_at=ended,
        # By our own clock, which may differ from the API server's.
        until=cluster.snapshot.now + pause(tries),
        reason=_why(cluster, claim, first=True) or Reason("ClaimDeleted", f"NodeClaim {claim.name} was deleted"),
        pod=pod,
        claim=claim.name,
        joined=claim.is_true("Initialized"),
        pool=claim.pool or PoolName(""),
        pool_generation=pool,
        class_generation=node_class,
    )


def _creation_time(claim: NodeClaim) -> datetime:
    created = claim.meta.created_at
    assert created is not None, "an object of the API server"
    return created


def _why(cluster: ClusterState, claim: NodeClaim, *, first: bool) -> Reason | None:
    """Return why the claim's node ended early, quoting EC2 where possible.

    ``first`` means that the end is noticed for the first time, and a reason is then always returned. On later calls the
    result is None, unless EC2 reports that something other than a user terminated the instance.
    """
    machine = cluster.machine_of(claim)
    name = machine.id if machine is not None else (claim.provider_id or "").rpartition("/")[2]
    if machine is not None and not machine.alive and (first or "UserInitiated" not in machine.state_reason):
        why = f" ({machine.state_reason})" if machine.state_reason else ""
        return Reason("InstanceGone", f"instance {name} was terminated{why}")
    if not first:
        return None
    if claim.interruption is not None:
        return Reason("Interrupted", f"EC2 gave notice that it takes instance {name} back")
    if not claim.is_true("Registered"):
        return Reason("RegistrationTimeout", f"instance {name} did not join")
    ready, ended = _ready_since(claim), _end_time(claim)
    if ready is None or ended is None:
        return Reason("Unhealthy", f"node {claim.node_name or name} joined, but did not become ready for pods")
    lasted = duration((ended - ready).total_seconds())
    return Reason("NodeDeleted", f"node {claim.node_name or name} was gone {lasted} after it was ready")


def _pod_reason(backoff: Backoff) -> Reason:
    """Return the reason that is reported for a pod that this backoff holds back."""
    if backoff.reason.code == "SchedulerRefuses":
        return backoff.reason
    nodes = "the last node" if backoff.tries == 1 else f"each of the last {backoff.tries} nodes"
    sentence = (
        f"{nodes} for such pods ended before it could serve them, most recently because {backoff.reason}; the next is "
        f"bought at {backoff.until:%H:%M:%S} UTC, or at once after `joinery resume`"
    )
    return Reason("BackOff", sentence)
