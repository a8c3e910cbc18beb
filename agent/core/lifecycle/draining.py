"""Drains a node: decides in which order its pods are evicted, and from when on they are deleted instead.

Pods leave by the Eviction API in four tiers, so that budgets hold and pods that others depend on go last. Only a
deadline overrides a budget: the pool's terminationGracePeriod, or the end of an instance that EC2 reclaims. Pods whose
work cannot be repeated are not evicted: the drain waits until they finish, or until that deadline.
"""

from collections.abc import Collection, Iterator, Sequence
from datetime import MAXYEAR, UTC, datetime, timedelta

from agent.core import health
from agent.core.cluster import ClusterState, target
from agent.core.scheduling.must_finish import must_finish
from agent.core.scheduling.pods import budgets_refusing_eviction, protected_until
from agent.core.scheduling.taints import tolerates
from agent.model import names
from agent.model.actions import Action, DeletePod, EvictPod
from agent.model.kubernetes import DISRUPTED, Node, NodeClaim, Pod, Taint
from agent.model.reasons import Reason

STUCK_AFTER = timedelta(minutes=1)
"""A pod this long past its deletionTimestamp is stuck; its node does not wait for it."""
CRITICAL = frozenset({"system-cluster-critical", "system-node-critical"})
SPOT_NOTICE = timedelta(seconds=150)
"""EC2 gives two minutes; the rest is for clocks that disagree."""
LAST_CALL = timedelta(seconds=30)
"""Pods are deleted at most this long before EC2 reclaims their instance.

A longer grace period is not possible, and until then a budget may still allow the eviction.
"""


def stays(pod: Pod, taint: Taint = DISRUPTED) -> bool:
    """Return whether the pod stays on its node during a drain, because it is a mirror pod or tolerates the taint."""
    return pod.is_mirror or tolerates(pod.tolerations, (taint,))


def is_waited_for(pod: Pod, now: datetime) -> bool:
    """Return whether the pod has to leave its node before the instance is terminated.

    The drain does not wait for finished pods, mirror pods, pods that tolerate the disruption taint, or pods that are
    stuck terminating.
    """
    if pod.is_finished or stays(pod):
        return False
    deleted = pod.meta.deleted_at
    return deleted is None or now < deleted + STUCK_AFTER


def has_time(claim: NodeClaim, reason: str) -> bool:
    """Return whether a node disrupted for this reason can wait for pods whose work cannot be repeated.

    It cannot if it is unhealthy, or if EC2 reclaims its instance within minutes.
    """
    if reason == "Unhealthy" or names.FAILED_CHECK in claim.meta.annotations:
        return False
    noticed, deadline = claim.interruption, _annotated_time(claim, names.TERMINATION_TIMESTAMP)
    return noticed is None or deadline is None or deadline - noticed > SPOT_NOTICE


def finishing(cluster: ClusterState, claim: NodeClaim) -> list[Pod]:
    """Return the pods that may finish their work on the claim's node, instead of being evicted by the drain.

    The list is empty if a person has deleted the claim. It is also empty if the node is unhealthy or about to be
    reclaimed.
    """
    why, node = claim.condition("DisruptionReason"), cluster.node_of(claim)
    if node is None or why is None or why.status != "True" or not has_time(claim, why.reason):
        return []
    return [pod for pod in cluster.pods_on.get(node.name, ()) if must_finish(cluster.snapshot, pod)]


def is_for_saving(claim: NodeClaim) -> bool:
    """Return whether the node is disrupted only to save money, as Empty or Underutilized.

    If so, pods whose work cannot be repeated may finish even after the drain's deadline.
    """
    why = claim.condition("DisruptionReason")
    return why is not None and why.reason in {"Empty", "Underutilized"} and claim.interruption is None


def waiting(cluster: ClusterState, node: Node, work: Collection[Pod] = ()) -> list[Pod]:
    """Return the pods that must be gone from the node before its instance is terminated. Pods in ``work`` count too.

    A DaemonSet pod is left out if a PodDisruptionBudget refuses its eviction; it simply ends with the node. Such a
    budget may refuse forever, because Kubernetes cannot compute a share of a DaemonSet's size.
    """
    now, there = cluster.snapshot.now, cluster.pods_on.get(node.name, ())
    return [
        pod for pod in there if (is_waited_for(pod, now) and not _is_unevictable_daemon(cluster, pod)) or pod in work
    ]


def _is_unevictable_daemon(cluster: ClusterState, pod: Pod) -> bool:
    return pod.is_daemon and pod.meta.deleted_at is None and bool(budgets_refusing_eviction(cluster, pod))


def deadline_of(claim: NodeClaim, repair_limit: timedelta = health.USUAL.drain_limit) -> datetime | None:
    """Return the deadline of the claim's drain, or None if there is none.

    A deadline annotated on the claim wins. Otherwise it is the deletion time plus terminationGracePeriod. An unhealthy
    node gets at most ``repair_limit``, because its pods may never end by themselves.
    """
    if (written := _annotated_time(claim, names.TERMINATION_TIMESTAMP)) is not None:
        return written
    grace = claim.termination_grace_seconds
    if health.is_under_repair(claim):
        grace = repair_limit.seconds if grace is None else min(grace, repair_limit.seconds)
    return claim.meta.deleted_at + timedelta(seconds=grace) if claim.meta.deleted_at and grace is not None else None


def forced_deletion_time(claim: NodeClaim, pod: Pod) -> datetime | None:
    """Return when the pod will be deleted regardless of budgets, or None if the drain has no deadline.

    The pod is deleted one grace period before the deadline, so that it can shut down. During a spot interruption, the
    grace period counts for at most ``LAST_CALL``.
    """
    deadline = deadline_of(claim)
    if deadline is None:
        return None
    grace, noticed = timedelta(seconds=pod.termination_grace_seconds or 0), _annotated_time(claim, names.INTERRUPTION)
    if noticed is not None and deadline - noticed <= SPOT_NOTICE:
        grace = min(grace, LAST_CALL)
    return deadline - grace


def next_to_leave(waiting: Sequence[Pod]) -> list[Pod]:
    """Return the pods that are evicted next, sorted by name: those of the lowest tier among ``waiting``.

    Ordinary pods go first, then DaemonSet pods, then critical pods, then critical DaemonSet pods.
    """
    first = min(map(_tier, waiting), default=0)
    return sorted((pod for pod in waiting if _tier(pod) == first), key=lambda pod: pod.key)


def departures(
    claim: NodeClaim, node: Node, waiting: Sequence[Pod], now: datetime, work: Collection[Pod] = ()
) -> tuple[Action, ...]:
    """Return the evictions and deletions that are due now for the ``waiting`` pods of a draining node.

    Normally pods are evicted, in the order of Kubernetes' graceful shutdown. Pods marked do-not-disrupt are skipped. So
    are the pods in ``work``, which are given time to finish.

    Near the drain's deadline, all pods are deleted. The exception is ``work`` on a node that is removed only to save
    money.
    """
    actions: list[Action] = []
    for pod in sorted(waiting, key=lambda p: p.key):
        deadline, due = deadline_of(claim), forced_deletion_time(claim, pod)
        if deadline is None or due is None or now < due or (pod in work and is_for_saving(claim)):
            continue
        # For a pod that is already terminating, Kubernetes counts a new grace period from the first deletion.
        seconds = max(1, int((deadline - _deletion_requested_at(pod, now)).total_seconds()))
        # A terminating pod that ends in time is left alone; a longer grace period is cut short.
        if pod.meta.deleted_at is None or pod.meta.deleted_at > max(deadline, now + timedelta(seconds=1)):
            why = Reason("ClaimDeleted", f"the termination deadline of NodeClaim {claim.name} is {deadline:%H:%M:%S}")
            actions.append(DeletePod(why, target(pod.meta), node.name, claim.name, seconds))
    why = Reason("ClaimDeleted", f"node {node.name} is being drained")
    for pod in (pod for pod in next_to_leave(waiting) if pod not in work):
        due = forced_deletion_time(claim, pod)
        if pod.meta.deleted_at is None and (due is None or now < due) and protected_until(pod, now) is None:
            actions.append(EvictPod(why, target(pod.meta), node.name, claim.name))
    return tuple(actions)


def _deletion_requested_at(pod: Pod, now: datetime) -> datetime:
    """Return when the pod's deletion was requested, or ``now`` if it is not terminating."""
    if pod.meta.deleted_at is None:
        return now
    grace = pod.meta.deletion_grace_seconds
    return pod.meta.deleted_at - timedelta(seconds=grace if grace is not None else pod.termination_grace_seconds or 0)


def drain_check_times(claim: NodeClaim, waiting: Sequence[Pod], now: datetime) -> Iterator[datetime | None]:
    """Yield the times at which the drain must be looked at again, such as its deadline.

    Some of the values may be None.
    """
    yield deadline_of(claim)
    for pod in waiting:
        yield forced_deletion_time(claim, pod)
        if pod.meta.deleted_at is not None:
            yield pod.meta.deleted_at + STUCK_AFTER
        elif (until := protected_until(pod, now)) is not None and until.year < MAXYEAR:
            yield until


def _tier(pod: Pod) -> int:
    """Return the pod's eviction tier: 0 ordinary, 1 DaemonSet, 2 critical, 3 critical DaemonSet."""
    return 2 * (pod.priority_class in CRITICAL) + pod.is_daemon


def _annotated_time(claim: NodeClaim, annotation: str) -> datetime | None:
    """Return the time in this annotation of the claim (UTC by default), or None if it is missing or invalid."""
    try:
        time = datetime.fromisoformat(claim.meta.annotations.get(annotation, ""))
    except ValueError:
        return None
    return time if time.tzinfo is not None else time.replace(tzinfo=UTC)
