"""Drains a node: decides which pods have to leave, in which order, and from when on they are deleted, not evicted.

Pods leave by the Eviction API in four tiers, so that budgets hold and pods that others depend on go last. Only a
deadline overrides a budget. Pods whose work cannot be repeated are not evicted: the drain waits until they finish.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import MAXYEAR, datetime, timedelta

import msgspec

from agent.core.cluster import ClusterState, target
from agent.core.departures import Departure
from agent.core.lifecycle.places import Places
from agent.core.scheduling.must_finish import came_too_late, must_finish
from agent.core.scheduling.pods import budgets_of, budgets_refusing_eviction, is_active, protected_until, selects
from agent.core.scheduling.taints import tolerates
from agent.model import names
from agent.model.actions import Action, DeletePod, EvictPod
from agent.model.kubernetes import DISRUPTED, Node, Pod, PodDisruptionBudget, Taint
from agent.model.moved import keep_old_names
from agent.model.names import ClaimName
from agent.model.reasons import Reason

STUCK_AFTER = timedelta(minutes=1)
"""A pod this long past its deletionTimestamp is stuck; its node does not wait for it."""
CRITICAL = frozenset({"system-cluster-critical", "system-node-critical"})
LAST_CALL = timedelta(seconds=30)
"""Pods are deleted at most this long before EC2 reclaims their instance, until when a budget may still let them go."""
EVICTED_AGAIN_AFTER = timedelta(minutes=5)
"""The least time for which a pod that came during the drain is left alone. Its successor may well come back too."""
CORDON_SEEN = timedelta(seconds=2)
"""How long kube-scheduler may take to see a cordon."""
TIMESTAMP_PRECISION = timedelta(seconds=1)
"""Kubernetes dates objects in whole seconds."""


class Wait(msgspec.Struct, frozen=True):
    """Something that a drain waits for."""

    clause: str
    next_at: datetime | None = None
    """When time alone may end it."""
    action: Action | None = None
    """What is done meanwhile."""
    overdue_at: datetime | None = None
    """From when on it needs a person. None: never, or that is told elsewhere."""


class Drain(msgspec.Struct, frozen=True):
    """The drain of one node."""

    departure: Departure
    node: Node
    since: datetime
    waiting: list[Pod]
    """The pods that must be gone before the machine may end."""
    work: list[Pod]
    """Those of them that may finish their work."""
    places: Places = Places()
    may_strand: bool = False
    """Whether pods leave even if they have no other place."""

    @classmethod
    def of(cls, cluster: ClusterState, departure: Departure, node: Node, places: Places | None = None) -> "Drain":
        """Return the present state of the node's drain."""
        work = unfinished_work(cluster, departure, node)
        pods = waiting(cluster, node, work, departure)
        if departure.claim is not None and names.FAILED_CHECK in departure.claim.meta.annotations:
            pods = [pod for pod in pods if pod.meta.deleted_at is None]  # a dead machine never reports their end
        return cls(departure, node, departure.since or cluster.snapshot.now, pods, work, places or Places())

    @property
    def claim_name(self) -> ClaimName:
        """The name of the node's claim; empty for a fixed node."""
        return self.departure.claim.name if self.departure.claim is not None else ClaimName("")

    @property
    def moving(self) -> list[Pod]:
        """The waiting pods that are evicted to run elsewhere."""
        return [pod for pod in self.waiting if not pod.goes_with_node and pod not in self.work]

    def goes_last(self, pod: Pod) -> bool:
        """Return whether the pod has to leave without another place, and so serves here for as long as it can."""
        return self.may_strand and pod.key in self.places.nowhere


def patience(cluster: ClusterState) -> timedelta:
    """Return how long a drain waits for evidence before that is trouble."""
    return timedelta(seconds=cluster.snapshot.settings.hand_over_seconds or 600)


def stays(pod: Pod, taint: Taint = DISRUPTED) -> bool:
    """Return whether the taint does not keep the pod off a node, because it is a mirror pod or tolerates it."""
    return pod.is_mirror or tolerates(pod.tolerations, (taint,))


def is_waited_for(pod: Pod, now: datetime) -> bool:
    """Return whether the pod has to leave its node before the instance is terminated.

    The drain does not wait for finished pods, mirror pods, DaemonSet pods that tolerate the disruption taint, or pods
    that are stuck terminating.
    """
    if pod.is_finished or pod.is_mirror or (pod.is_daemon and stays(pod)):
        return False
    deleted = pod.meta.deleted_at
    return deleted is None or now < deleted + STUCK_AFTER


def came_back(departure: Departure | None, pod: Pod) -> bool:
    """Return whether the pod came during the drain, as the successor of a pod that tolerates the taint may."""
    began = departure.since if departure is not None else None
    created = pod.meta.created_at
    return began is not None and created is not None and created > began and (stays(pod) or is_pinned(departure, pod))


def is_pinned(departure: Departure | None, pod: Pod) -> bool:
    """Return whether the pod came in spite of the cordon, so that its template must name the node.

    The cordon's time is from Joinery's clock, which may be behind the one that dates pods and the drain's beginning.
    """
    created = pod.meta.created_at
    if departure is None or departure.cordoned_at is None or created is None or stays(pod):
        return False
    return created > max(departure.cordoned_at, departure.since or departure.cordoned_at) + CORDON_SEEN


def unfinished_work(cluster: ClusterState, departure: Departure, node: Node) -> list[Pod]:
    """Return the pods that may finish their work on the node, instead of being evicted. None may in a hurry."""
    if departure.is_hurried:
        return []
    work = [pod for pod in cluster.pods_on.get(node.name, ()) if must_finish(cluster.snapshot, pod)]
    if departure.is_saving:
        return work
    return [pod for pod in work if not (came_too_late(pod, node) or came_back(departure, pod))]


def waiting(
    cluster: ClusterState, node: Node, work: Collection[Pod] = (), departure: Departure | None = None
) -> list[Pod]:
    """Return the pods that must be gone from the node before its machine may end. Pods in ``work`` count too.

    A DaemonSet pod simply ends with the machine if that is a fixed one, or if a PodDisruptionBudget refuses its
    eviction. Such a budget may refuse forever, because Kubernetes cannot compute a share of a DaemonSet's size.

    Node pods, and pods that came during the drain, would come back after an eviction. They end with the machine too,
    but only once their budgets allow all of them to go at once. The latter also do at the deadline. A pinned pod
    has no other place, so it keeps the node until the deadline, or until there is no time for care.
    """
    now = cluster.snapshot.now
    there = [pod for pod in cluster.pods_on.get(node.name, ()) if is_waited_for(pod, now)]
    active = [pod for pod in there if is_active(pod) and not pod.is_daemon]
    returning = [pod for pod in active if pod.belongs_to_node or came_back(departure, pod)]
    is_late = departure is not None and departure.deadline is not None and now >= departure.deadline
    is_fixed = departure is not None and departure.claim is None

    def must_leave(pod: Pod) -> bool:
        if is_late and pod in returning and not pod.belongs_to_node:
            return False
        if pod.is_daemon:
            return not is_fixed and (pod.meta.deleted_at is not None or not budgets_refusing_eviction(cluster, pod))
        if departure is not None and is_pinned(departure, pod) and not pod.belongs_to_node:
            return not departure.is_hurried
        if pod not in returning or budgets_refusing_eviction(cluster, pod):
            return True
        if pod.ready and any(b.is_met and not _serves_elsewhere(cluster, b, node) for b in budgets_of(cluster, pod)):
            return True
        ready = [other for other in returning if other.ready and other.meta.namespace == pod.meta.namespace]
        return any(sum(selects(b, other) for other in ready) > b.disruptions_allowed for b in budgets_of(cluster, pod))

    return [pod for pod in there if pod in work or must_leave(pod)]


def _serves_elsewhere(cluster: ClusterState, budget: PodDisruptionBudget, node: Node) -> bool:
    """Return whether a pod of the budget is ready on another node. The budget's status may lag behind its pods."""
    others = (pod for pod in cluster.bound if pod.node_name != node.name)
    in_namespace = (pod for pod in others if pod.meta.namespace == budget.meta.namespace)
    return any(pod.ready and is_active(pod) and selects(budget, pod) for pod in in_namespace)


def deletion_time(departure: Departure, pod: Pod) -> datetime | None:
    """Return when the pod will be deleted regardless of budgets, or None if it never is.

    That is one grace period before the deadline, so that it can shut down, but budgets get the first half of the
    drain. When EC2 reclaims the instance, the grace period counts for at most ``LAST_CALL``.
    """
    deadline = departure.deadline
    if deadline is None or pod.belongs_to_node or (is_active(pod) and came_back(departure, pod)):
        return None
    grace = timedelta(seconds=pod.termination_grace_seconds or 0)
    if departure.is_reclaimed:
        grace = min(grace, LAST_CALL)
    if departure.since is not None:
        grace = min(grace, max(deadline - departure.since, timedelta()) / 2)
    return deadline - grace


def next_to_leave(waiting: Sequence[Pod], work: Collection[Pod] = ()) -> list[Pod]:
    """Return the pods that leave next, sorted by name: those of the lowest tier among ``waiting``.

    Ordinary pods go first, then DaemonSet pods, then critical pods, then critical DaemonSet pods. The ``work`` holds
    up only the pods that serve its node.
    """
    if work:
        waiting = [pod for pod in waiting if pod not in work and not pod.goes_with_node] or waiting
    first = min(map(_tier, waiting), default=0)
    return sorted((pod for pod in waiting if _tier(pod) == first), key=lambda pod: pod.key)


def removals(drain: Drain, leaving: Iterable[Pod], now: datetime) -> list[Action]:
    """Return the deletions that the deadline calls for, and the evictions of the ``leaving`` pods that may go now."""
    departure = drain.departure
    actions = list[Action]()
    for pod in sorted(drain.waiting, key=lambda pod: pod.key):
        deadline = departure.deadline
        due = deletion_time(departure, pod)
        if deadline is None or due is None or now < due:
            continue
        # For a pod that is already terminating, Kubernetes counts a new grace period from the first deletion.
        seconds = max(1, int((deadline - deletion_requested_at(pod, now)).total_seconds()))
        # A terminating pod that ends in time is left alone; a longer grace period is cut short.
        if pod.meta.deleted_at is None or pod.meta.deleted_at > max(deadline, now + timedelta(seconds=1)):
            why = f"the termination deadline of NodeClaim {drain.claim_name} is {deadline:%H:%M:%S}"
            reason = Reason("ClaimDeleted", why)
            actions.append(DeletePod(reason, target(pod.meta), drain.node.name, drain.claim_name, seconds))
    reason = Reason("ClaimDeleted", f"node {drain.node.name} is being drained")
    for pod in leaving:
        if is_evictable(drain, pod, now):
            actions.append(EvictPod(reason, target(pod.meta), drain.node.name, drain.claim_name))
    return actions


def is_evictable(drain: Drain, pod: Pod, now: datetime) -> bool:
    """Return whether the pod is evicted when its turn comes: it is no work, unprotected, and not to be deleted."""
    if pod in drain.work or pod.meta.deleted_at is not None or protected_until(pod, now) is not None:
        return False
    if is_pinned(drain.departure, pod) and not pod.goes_with_node:
        return False
    due = deletion_time(drain.departure, pod)
    return now >= (_earliest_eviction(drain.departure, pod) or now) and (due is None or now < due)


def deletion_requested_at(pod: Pod, now: datetime) -> datetime:
    """Return when the pod's deletion was requested, or ``now`` if it is not terminating."""
    if pod.meta.deleted_at is None:
        return now
    grace = pod.meta.deletion_grace_seconds
    return pod.meta.deleted_at - timedelta(seconds=grace if grace is not None else pod.termination_grace_seconds or 0)


def check_times(departure: Departure, waiting: Sequence[Pod], now: datetime) -> Iterator[datetime | None]:
    """Yield the times at which the drain must be looked at again, such as its deadline. Some may be None."""
    yield departure.deadline
    for pod in waiting:
        yield deletion_time(departure, pod)
        yield _earliest_eviction(departure, pod)
        if pod.meta.deleted_at is not None:
            yield pod.meta.deleted_at + STUCK_AFTER
        elif (until := protected_until(pod, now)) is not None and until.year < MAXYEAR:
            yield until


def _earliest_eviction(departure: Departure, pod: Pod) -> datetime | None:
    """Return the earliest time to evict a pod whose successor may come back to the node, or None for any other pod.

    The first eviction waits until the successor's creation time will show that it came back. After that, the pause
    doubles with each successor.
    """
    created = pod.meta.created_at
    began = departure.since
    if created is None or began is None:
        return None
    if came_back(departure, pod):
        return created + max(EVICTED_AGAIN_AFTER, created - began)
    if stays(pod):
        return began + TIMESTAMP_PRECISION
    if created >= began and departure.cordoned_at is not None:
        return departure.cordoned_at + 2 * CORDON_SEEN
    return None


def _tier(pod: Pod) -> int:
    """Return the pod's eviction tier: 0 ordinary, 1 DaemonSet, 2 critical, 3 critical DaemonSet."""
    return 2 * (pod.priority_class in CRITICAL) + pod.goes_with_node


_BY_CLAIM = ("has_time", "finishing", "is_for_saving", "forced_deletion_time", "departures", "drain_check_times")
keep_old_names(
    globals(),
    SPOT_NOTICE="agent.core.departures:SPOT_NOTICE",
    deadline_of="agent.core.departures:deadline_of",
    **{name: f"agent.core.lifecycle.old_names:{name}" for name in _BY_CLAIM},
)
