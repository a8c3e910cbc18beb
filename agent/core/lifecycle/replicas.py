"""Groups pods into the replicas of workloads, and says which of these lack the successor of an evicted pod."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from datetime import datetime
from functools import cached_property

import msgspec

from agent.core.cluster import ClusterState
from agent.core.lifecycle.draining import patience
from agent.core.lifecycle.services import services_of
from agent.core.scheduling.pods import is_active, is_expendable
from agent.core.scheduling.requirements import matches
from agent.core.scheduling.volumes import storage_of
from agent.model import names
from agent.model.constraints import PodAffinityTerm
from agent.model.kubernetes import Pod
from agent.model.plan import Notice
from agent.model.reasons import Reason, count


class Replicas(msgspec.Struct, dict=True):
    """The pods of one workload. A Deployment with all its ReplicaSets is one workload.

    Each of its pods asks the same questions, so every answer that walks through the pods is cached.
    """

    pods: list[Pod] = []
    wanted: int | None = None
    """How many pods it wants, with the surge of a rollout. None: not known, or its quota allows no further pod."""
    moved: tuple[datetime, datetime] | None = None
    """The period in which its pods were last evicted."""
    had: int = 0
    """How many pods it lately had during a drain. An operator creates a successor only some time after a pod's end."""

    @property
    def size(self) -> int:
        """How many pods it should have. If that is not known, ending pods count too."""
        return self.wanted if self.wanted is not None else max(len(self.pods), self.had)

    @cached_property
    def active(self) -> int:
        """How many of its pods are not terminating."""
        return sum(map(is_active, self.pods))

    @cached_property
    def ready(self) -> int:
        """How many of its pods are ready and not terminating."""
        return sum(pod.ready and is_active(pod) for pod in self.pods)

    @property
    def missing(self) -> int:
        """How many of its pods have not been created."""
        return max(0, (self.wanted or 0) - self.active)

    @cached_property
    def per_node(self) -> Counter[str | None]:
        """How many of its pods each node has. Pods without a node are counted under None."""
        return Counter(pod.node_name for pod in self.pods)

    def is_successor(self, pod: Pod) -> bool:
        """Return whether the pod was created for one that Joinery evicted."""
        created = pod.meta.created_at
        return self.moved is not None and created is not None and self.moved[0] <= created <= self.moved[1]

    @cached_property
    def unready_successor(self) -> Pod | None:
        """The oldest successor that is not ready, or None."""
        unready = (pod for pod in self.pods if not pod.ready and is_active(pod) and self.is_successor(pod))
        return min(unready, key=lambda pod: (pod.meta.created_at, pod.key), default=None)

    @property
    def lacks_successor(self) -> bool:
        """Whether an evicted pod's successor has not been created, or is not ready."""
        return self.moved is not None and (self.missing > 0 or self.unready_successor is not None)

    @cached_property
    def shortage(self) -> str:
        """Why no pod of the workload should begin to move, or "" if one may."""
        if self.unready_successor is not None:
            return f"pod {self.unready_successor.key}, which follows an evicted one, is not ready"
        if self.missing:
            return f"its controller has not created {count(self.missing, 'pod')}"
        for pod in self.pods:
            if is_broken_member(pod):
                return f"pod {pod.key} of its StatefulSet is not ready"
        if self.size > 1 and sum(pod.ready for pod in self.pods) == 1:
            return "no other replica is ready"
        return ""


def is_replica(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod serves, and gets a successor that is worth waiting for."""
    if not cluster.snapshot.settings.hand_over_seconds:
        return False  # the user wants all pods evicted at once
    if not (pod.ready and is_active(pod) and pod.owner_uid and pod.restart_policy == "Always"):
        return False
    # A gang restarts as a whole, and the others get no place on another node.
    return not (pod.gang or pod.goes_with_node or is_expendable(cluster.snapshot, pod))


def replicas_of(cluster: ClusterState, owner_uid: str) -> Replicas:
    """Return the workload of the pods with this owner."""
    return cluster.once(_by_workload).get(workload_of(cluster, owner_uid)) or Replicas()


def sizes_in_drains(cluster: ClusterState) -> dict[str, tuple[datetime, int]]:
    """Return the next value of ``Memory.sizes``: how many pods the workloads on leaving nodes had, and when.

    Only workloads whose wanted size is unknown are listed. Without that memory, an operator's database would seem to
    shrink with each eviction. A smaller size is believed after ``patience``.
    """
    now = cluster.snapshot.now
    sizes = dict[str, tuple[datetime, int]]()
    for uid, (seen_at, size) in cluster.snapshot.memory.sizes.items():
        if now < seen_at + patience(cluster):
            sizes[uid] = seen_at, size
    for _, node in cluster.departures():
        for pod in cluster.pods_on.get(node.name, ()):
            replicas = replicas_of(cluster, pod.owner_uid)
            if not is_replica(cluster, pod) or replicas.wanted is not None:
                continue
            uid = workload_of(cluster, pod.owner_uid)
            if uid not in sizes or replicas.active >= sizes[uid][1]:
                sizes[uid] = now, replicas.active
    return sizes


def why_tied_together(cluster: ClusterState, pod: Pod) -> str:
    """Return why the pod's successor cannot start on another node while its neighbours still run, or "" if it can."""
    if pod.node_name is None or not (pod.claims or pod.affinity):
        return ""
    namespace = pod.meta.namespace
    there = cluster.pods_on.get(pod.node_name, ())
    neighbours = [other for other in there if other.meta.namespace == namespace and other.meta.name != pod.meta.name]
    for name in sorted(pod.claims):
        if not any(name in other.claims and is_active(other) for other in neighbours):
            continue
        claim = storage_of(cluster).claims.get(f"{namespace}/{name}")
        if claim is not None and claim.traits.access_modes == ("ReadWriteOnce",):
            return f"shares the ReadWriteOnce claim {name} with another pod"
    has_self_affinity = any(_selects_itself(pod, term) for term in pod.affinity)
    if has_self_affinity and any(other.owner_uid == pod.owner_uid for other in neighbours):
        return "must run on the node of the other replicas"
    return ""


def _selects_itself(pod: Pod, term: PodAffinityTerm) -> bool:
    """Return whether the term requires the pod's node to have pods with the pod's own labels."""
    if term.weight or term.topology_key != names.HOSTNAME or term.selector is None:
        return False
    is_near = pod.meta.namespace in term.namespaces or term.namespace_selector is not None
    return is_near and matches(term.selector, pod.meta.labels)


def may_be_sole_webhook(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod may be the only one that adds sidecars or credentials to new pods.

    Such webhooks often fail open, so that a pod which is created during their move runs without.
    """
    if not is_replica(cluster, pod) or replicas_of(cluster, pod.owner_uid).wanted != 1:
        return False
    return any(service.may_be_webhook for service in services_of(cluster, pod))


def starting_successor(cluster: ClusterState) -> Pod | None:
    """Return a pod of any workload that follows an evicted one, has a node and is not ready; else None."""
    for owner in cluster.snapshot.stored.moved:
        pod = replicas_of(cluster, owner).unready_successor
        if pod is not None and pod.node_name is not None and pod.restart_policy == "Always":
            return pod
    return None


def is_broken_member(pod: Pod) -> bool:
    """Return whether the pod is an unready one of a StatefulSet, which creates no later pod, and may need a quorum."""
    return pod.owner_kind == "StatefulSet" and is_active(pod) and not pod.ready


def halted_moves(cluster: ClusterState, *, with_pending: bool = False) -> Iterator[tuple[datetime, Notice]]:
    """Yield a warning for each workload that lacks a successor of an evicted pod, with the time at which it is due.

    A workload with a pod that has no node is left out unless ``with_pending``, because that pod has its own warning.
    """
    snapshot = cluster.snapshot
    if not snapshot.settings.hand_over_seconds or not snapshot.stored.moved:
        return
    nodes = {node.name for node in snapshot.nodes}
    for uid in sorted({workload_of(cluster, owner) for owner in snapshot.stored.moved}):
        replicas = replicas_of(cluster, uid)
        if replicas.moved is None or not replicas.lacks_successor:
            continue
        failed = replicas.unready_successor
        pod = failed or next(filter(is_active, replicas.pods), None)
        if pod is None or pod.restart_policy != "Always":
            continue
        if not with_pending and not nodes.issuperset(replicas.per_node):
            continue
        since = last_change(replicas, replicas.moved[0])
        if failed is not None:
            since = failed.ready_since or failed.meta.created_at or since
        yield since + patience(cluster), _halt_notice(cluster, uid, pod)


def _halt_notice(cluster: ClusterState, workload_uid: str, pod: Pod) -> Notice:
    """Return the warning that the workload's move has halted. ``pod`` is its unready successor, or else any pod."""
    replicas = replicas_of(cluster, workload_uid)
    owner = cluster.snapshot.workloads.get(workload_uid)
    name = f"{owner.kind} {owner.meta.namespace}/{owner.meta.name}" if owner else f"the owner of pod {pod.key}"
    look = f"describe pod {pod.meta.name}" if replicas.unready_successor is not None else "get events"
    sentence = (
        f"no more pods of {name} are moved, because {replicas.shortage}; see: kubectl -n {pod.meta.namespace} "
        f"{look}. If new nodes are at fault, undo the edit of their class"
    )
    return Notice("Pod", pod.meta.name, Reason("MoveHalted", sentence), pod.meta.namespace, pod.meta.uid)


def last_change(replicas: Replicas, since: datetime) -> datetime:
    """Return when a pod of the workload was last created, or will have ended; at least ``since``."""
    times = (pod.meta.deleted_at or pod.meta.created_at for pod in replicas.pods)
    return max([since, *filter(None, times)])


def workload_of(cluster: ClusterState, owner_uid: str) -> str:
    """Return the UID of the owner's own controller if it is a ReplicaSet, so that a rollout counts as one workload."""
    owner = cluster.snapshot.workloads.get(owner_uid)
    return owner.owner_uid if owner is not None and owner.kind == "ReplicaSet" and owner.owner_uid else owner_uid


def _by_workload(cluster: ClusterState) -> dict[str, Replicas]:
    """Return the replicas of every workload, by the workload's UID."""
    snapshot = cluster.snapshot
    found = defaultdict[str, Replicas](Replicas)
    for pod in snapshot.pods:
        if pod.owner_uid and not pod.is_finished:
            found[workload_of(cluster, pod.owner_uid)].pods.append(pod)

    # The ReplicaSets are added up, not their Deployment, because only they show the surge of a rollout.
    parents = {owner.owner_uid for owner in snapshot.workloads.values()}
    over_quota = list[Replicas]()
    for uid, owner in snapshot.workloads.items():
        if owner.kind == "Deployment" or uid in parents:  # a Deployment in a file is read as a ReplicaSet
            continue
        replicas = found[workload_of(cluster, uid)]
        replicas.wanted = (replicas.wanted or 0) + owner.replicas
        if owner.is_over_quota:
            over_quota.append(replicas)
    for replicas in over_quota:
        replicas.wanted = None  # its missing pods would be waited for in vain

    for uid, period in snapshot.stored.moved.items():
        found[workload_of(cluster, uid)].moved = period
    for uid, (_, size) in snapshot.memory.sizes.items():
        found[uid].had = size
    return dict(found)
