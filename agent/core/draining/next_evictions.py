"""Picks the pods of a draining node that are next to be evicted.

``eviction_order`` sorts pods into Karpenter's four tiers. This module refines that order, so that a pod runs for as
long as others need it: DaemonSet pods while they carry traffic, a database until its clients have stopped, and an
admission webhook until the other pods are recreated. ``drain_steps`` then asks whether each of these pods has to wait.

A pod is "left pending" (``Drain.will_leave_pending``) if it will be evicted although it has no target node.
"""

from collections.abc import Sequence
from datetime import timedelta

from agent.core.draining import eviction_order
from agent.core.draining.databases_at_closing import is_database
from agent.core.draining.deadlines import is_out_of_time
from agent.core.draining.drain_state import Drain
from agent.core.draining.evictions.removal import is_evictable
from agent.core.draining.evictions.returning_pods import arrived_during_drain
from agent.core.draining.load_balancers import late_requests
from agent.core.draining.workloads import replica_roles, tied_pods, workload_replicas
from agent.core.lifecycle.volume_drivers import is_ebs_controller
from agent.core.scheduling.eviction_rules import (
    pdbs_blocking_eviction,
    pdbs_with_unseen_evictions,
    pods_selected_by_pdb,
    protected_until,
)
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod

PODS_REPORT_WITHIN = timedelta(seconds=30)
"""How long a pod's readiness may take to show, in its own status after its node has recovered, or in its PDB's."""
MOST_CONSTRAINED_FIRST_FOR = timedelta(minutes=1)
"""How long into a drain ``most_constrained_first`` delays pods. A webhook may reject a pod's eviction forever."""


def due_pods(cluster: ClusterState, drain: Drain) -> list[Pod]:
    """Return the pods that are next in the eviction order. They may still have blockers.

    Pods that are rescheduled come first, then those that are left pending, and last those that only serve this node.
    The last two kinds also wait while a load balancer sends requests to the node. A deadline makes more pods due.
    """
    gets_requests = late_requests.termination_blocker(cluster, drain) is not None
    left_pending = [pod for pod in drain.pods_to_move if drain.will_leave_pending(pod)]
    has_pods_to_reschedule = len(left_pending) < len(drain.pods_to_move)

    candidates = [pod for pod in drain.pods_to_wait_for if pod not in drain.spared_pods]
    if gets_requests or left_pending or drain.spared_pods:
        # DaemonSets and other per-node pods carry the traffic, and support the pods that run until the end.
        candidates = [pod for pod in candidates if not pod.is_tied_to_node]
    if gets_requests or has_pods_to_reschedule:
        # A pod that is left pending is down from its eviction on, so it serves until nothing else delays the drain.
        candidates = [pod for pod in candidates if pod not in left_pending]

    due = _first_within_tier(cluster, drain, eviction_order.next_eviction_tier(candidates, drain.finishing_pods))
    # The EBS driver's controller is a critical pod, and would come last. But volumes wait until it has moved.
    due += [pod for pod in candidates if is_ebs_controller(pod) and pod not in due and pod not in left_pending]
    if drain.disruption.deadline is not None:
        # Replicas need time to be evicted one by one, which a slow pod of a lower tier could use up.
        non_databases = (pod for pod in candidates if not replica_roles.is_single_database(cluster, pod))
        due += [pod for pod in non_databases if pod not in due and replica_roles.is_serving_replica(cluster, pod)]
        due += [pod for pod in drain.pods_to_move if pod not in due and is_out_of_time(cluster, drain, pod)]
    return [pod for pod in due if pod not in drain.spared_pods]  # ``pods_to_move`` may have added spared pods


def _first_within_tier(cluster: ClusterState, drain: Drain, tier: Sequence[Pod]) -> list[Pod]:
    """Return the pods of one eviction tier that are evicted first. Databases follow them, and webhooks come last."""
    # The replacements of the other pods may need an admission webhook.
    pods = [pod for pod in tier if not replica_roles.may_be_sole_webhook(cluster, pod)]
    if not pods:
        pods = list(tier)

    # A single-replica database runs until its possible clients have stopped, so that their last writes reach it.
    clients = [pod for pod in pods if not replica_roles.is_single_database(cluster, pod)]
    if not clients:
        # ``is_single_database`` accepts any single replica with a volume, even a blog. ``is_database`` is stricter.
        clients = [pod for pod in pods if not is_database(pod)]
    has_no_database = len(clients) == len(pods)
    if has_no_database or all(_would_block_database_forever(cluster, drain, pod) for pod in clients):
        return pods
    return clients


def _would_block_database_forever(cluster: ClusterState, drain: Drain, client: Pod) -> bool:
    """Return whether the client might never move while the database waits for it."""
    if client.affinity or tied_pods.why_tied_together(cluster, client):
        return True  # its replacement may only be able to start where the database has moved
    return arrived_during_drain(drain.disruption, client) or is_pod_protected(cluster, client)


def most_constrained_first(cluster: ClusterState, drain: Drain, unblocked_pods: Sequence[Pod]) -> list[Pod]:
    """Return the pods to evict now. A pod that fits on many nodes waits, so as not to take another's only node."""
    now = cluster.snapshot.now
    pods = [pod for pod in unblocked_pods if is_evictable(drain, pod, now)]
    if drain.disruption.skips_graceful_drain or now - drain.began_at >= MOST_CONSTRAINED_FIRST_FOR:
        return pods
    competing = [
        pod for pod in pods if pod.key in drain.placements.ready_targets and not pdbs_blocking_eviction(cluster, pod)
    ]
    most_constrained = drain.placements.most_constrained_pods(cluster, competing)
    return [
        pod for pod in pods if pod in most_constrained or pod not in competing or is_out_of_time(cluster, drain, pod)
    ]


def is_pod_protected(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether an annotation forbids the pod's eviction, or a PDB does although all replicas are ready.

    A PDB that only waits for a replacement pod does not count, because that wait ends by itself.
    """
    if protected_until(pod, cluster.snapshot.now) is not None:
        return True
    if not is_active(pod):
        return False
    pdbs = pdbs_blocking_eviction(cluster, pod)
    if not pdbs or any(cluster.once(_will_pdb_recover, pdb.key) for pdb in pdbs):
        return False
    return cluster.once(_are_all_replicas_ready, pod.owner_uid)


def _will_pdb_recover(cluster: ClusterState, pdb_key: str) -> bool:
    """Return whether an eviction has used up the PDB, which allows another once the replacement pod is ready."""
    if pdb_key in cluster.once(pdbs_with_unseen_evictions):
        return True
    owner_uids = {pod.owner_uid for pod in pods_selected_by_pdb(cluster, pdb_key)}
    return any(workload_replicas.replicas_of(cluster, owner_uid).lacks_replacement for owner_uid in owner_uids)


def _are_all_replicas_ready(cluster: ClusterState, owner_uid: str) -> bool:
    """Return whether the workload has all its pods, and each has been ready long enough for its PDB to count it."""
    workload = workload_replicas.replicas_of(cluster, owner_uid)
    for pod in workload.pods:
        ready_since = pod.ready_since or pod.meta.created_at
        is_recent = ready_since is not None and cluster.snapshot.now - ready_since < PODS_REPORT_WITHIN
        if is_recent or not (pod.ready and is_active(pod)):
            return False
    return len(workload.pods) >= workload.size
