"""Decides which pods must be gone from a node before its instance is terminated.

Evicting a *returning* pod is useless, because its replacement would come back to the node. Either an operator runs it
for this node, or it has arrived during the drain: by tolerating the taint, or by naming the node (it is then *pinned*).
Most returning pods stop with the instance, if their PodDisruptionBudgets (PDBs) allow that.

``disruption`` says why the node is removed. It is None if its NodeClaim is not being removed, and then the
node has no cordon time or deadline, and does not count as dead.
"""

from collections.abc import Collection, Sequence
from datetime import datetime
from enum import Enum, auto

from agent.core.draining.evictions.removal import EVICTION_DURATION, STUCK_AFTER, shutdown_time
from agent.core.draining.evictions.returning_pods import (
    arrived_despite_cordon,
    arrived_during_drain,
    tolerates_drain_taint,
)
from agent.core.draining.workloads import longhorn_replicas
from agent.core.scheduling.eviction_rules import (
    find_pdbs_of,
    pdb_allows_evicting,
    pdbs_blocking_eviction,
    pods_counted_by_pdbs,
    pods_selected_by_pdb,
)
from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.unrepeatable_work import arrived_after_finishing_taint, must_finish
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.core.state.removals import pods_to_drain
from agent.model.kubernetes import Node, Pod, PodDisruptionBudget


class _Kind(Enum):
    DAEMONSET = auto()  # a DaemonSet's pod that does not tolerate the drain's taint
    LAST_LONGHORN_REPLICA = auto()  # serves the only copy of a Longhorn volume
    MOUNT = auto()  # a storage driver's mount pod
    PINNED = auto()  # arrived despite the cordon, so its template names the node
    RETURNING = auto()  # returning, and of none of the kinds above
    RETURNING_PAST_DEADLINE = auto()  # returning or pinned, on a node whose time is up
    ORDINARY = auto()  # any other pod, which is evicted as usual


def must_stop_before_termination(pod: Pod, now: datetime) -> bool:
    """Return whether the pod must be gone from its node before the instance is terminated.

    The drain does not wait for mirror pods, DaemonSet pods that tolerate the disruption taint, finished pods that no
    longer need their kubelet, or pods that are stuck terminating.
    """
    if pod.is_mirror or (pod.is_daemonset_pod and tolerates_drain_taint(pod)):
        return False
    # The kubelet reports an evicted pod as finished, and only then deletes it with a grace period of zero. If the
    # instance were terminated in between, the pod would remain until garbage collection, and block a StatefulSet.
    if pod.is_finished and not pod.meta.deletion_grace_seconds:
        return False
    deleted_at = pod.meta.deleted_at
    return deleted_at is None or now < deleted_at + STUCK_AFTER


def unfinished_work(cluster: ClusterState, disruption: NodeDisruption, node: Node) -> list[Pod]:
    """Return the pods that may finish their work on the node, instead of being evicted."""
    if disruption.skips_graceful_drain:
        return []  # the node is dead, so nothing can finish there
    work = [pod for pod in pods_to_drain(cluster, node.name) if must_finish(cluster.snapshot, pod)]
    if disruption.is_consolidation_without_deadline:
        return work  # consolidation never interrupts work
    if disruption.is_reclaimed and disruption.deadline is not None:
        # EC2 takes the instance within minutes. Evict a pod while it still gets its whole grace period, in which it can
        # save its progress, rather than hope that it finishes.
        time_left = disruption.deadline - cluster.snapshot.now
        work = [pod for pod in work if shutdown_time(pod) + EVICTION_DURATION < time_left]
    # Jobs that ignore the node's taints could follow one another, and block the drain forever.
    return [
        pod for pod in work if not (arrived_after_finishing_taint(pod, node) or arrived_during_drain(disruption, pod))
    ]


def pods_to_wait_for(
    cluster: ClusterState, node: Node, finishing_pods: Collection[Pod], disruption: NodeDisruption | None
) -> list[Pod]:
    """Return the pods that must be gone from the node before its instance may be terminated.

    ``finishing_pods``, such as those of Jobs, are waited for even if they could stop with the instance.
    """
    pods = [pod for pod in pods_to_drain(cluster, node.name) if must_stop_before_termination(pod, cluster.snapshot.now)]
    # Whatever their kind, a PDB must allow all of these to be down at once, as none restarts on another node first.
    returning_pods = [pod for pod in pods if _would_return(disruption, pod)]
    return [pod for pod in pods if pod in finishing_pods or _is_awaited(cluster, disruption, pod, returning_pods)]


def _would_return(disruption: NodeDisruption | None, pod: Pod) -> bool:
    """Return whether an operator runs the pod for this node, or the pod has already come back during the drain."""
    if not is_active(pod) or pod.is_daemonset_pod:
        return False
    return pod.belongs_to_node or arrived_during_drain(disruption, pod)


def _is_awaited(
    cluster: ClusterState, disruption: NodeDisruption | None, pod: Pod, returning_pods: Sequence[Pod]
) -> bool:
    """Return whether the drain waits for the pod. If not, the pod is not evicted, and stops with its instance."""
    is_fixed_worker = disruption is not None and disruption.claim is None
    is_node_dead = disruption is not None and disruption.skips_graceful_drain
    match _kind_of(cluster, disruption, pod):
        case _Kind.ORDINARY:
            return True
        case _Kind.LAST_LONGHORN_REPLICA:
            return True  # the volume's data would be lost with the instance
        case _Kind.DAEMONSET:
            if is_fixed_worker:
                return False  # Joinery did not launch the node and will not terminate it, so it needs its DaemonSets
            # Do not wait for a PDB: it may block forever, as Kubernetes cannot compute a share of a DaemonSet's size.
            return pod.meta.deleted_at is not None or not pdbs_blocking_eviction(cluster, pod)
        case _Kind.MOUNT:
            return not is_node_dead  # it may still be writing data
        case _Kind.PINNED:
            return not is_node_dead  # unlike other returning pods, it could not start elsewhere once the node is gone
        case _Kind.RETURNING:
            return not _pdbs_allow_stopping_all(cluster, pod, returning_pods)
        case _Kind.RETURNING_PAST_DEADLINE:
            return False


def _kind_of(cluster: ClusterState, disruption: NodeDisruption | None, pod: Pod) -> _Kind:
    """Return the first kind that fits. Those that guard data come first, so that the deadline does not affect them."""
    if pod.is_daemonset_pod:
        return _Kind.DAEMONSET
    if longhorn_replicas.serves_last_replica(cluster, pod):
        return _Kind.LAST_LONGHORN_REPLICA  # before MOUNT, which is not awaited on a dead node
    if pod.serves_mounts:
        return _Kind.MOUNT
    would_return = _would_return(disruption, pod)
    if not pod.belongs_to_node:  # an operator's pod may guard data with its PDB, which therefore always applies
        deadline = disruption.deadline if disruption is not None else None
        if would_return and deadline is not None and cluster.snapshot.now >= deadline:
            return _Kind.RETURNING_PAST_DEADLINE  # before PINNED, which would keep the node forever
        if arrived_despite_cordon(disruption, pod):
            return _Kind.PINNED
    return _Kind.RETURNING if would_return else _Kind.ORDINARY


def _pdbs_allow_stopping_all(cluster: ClusterState, pod: Pod, stopping_pods: Sequence[Pod]) -> bool:
    """Return whether the pod's PDBs allow it and the other ``stopping_pods`` to stop at the same time.

    These pods stop without an eviction, so the API server never checks their PDBs.
    """
    if pdbs_blocking_eviction(cluster, pod):
        return False
    stopping_by_pdb = pods_counted_by_pdbs(cluster, stopping_pods)
    for pdb in find_pdbs_of(cluster, pod):
        # The PDB's status may lag behind its pods, and still count a replica that has just stopped.
        if pod.ready and pdb.is_met and not _has_ready_pod_elsewhere(cluster, pdb, pod.node_name):
            return False
        if not pdb_allows_evicting(pdb, stopping_by_pdb.get(pdb.key, ())):
            return False
    return True


def _has_ready_pod_elsewhere(cluster: ClusterState, pdb: PodDisruptionBudget, node_name: str | None) -> bool:
    """Return whether a pod of the PDB is ready on a node other than the named one."""
    pods = pods_selected_by_pdb(cluster, pdb.key)
    return any(pod.ready and is_active(pod) and pod.node_name not in {node_name, None} for pod in pods)
