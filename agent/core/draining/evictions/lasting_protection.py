"""Tells a pod that stays protected from eviction from one whose PodDisruptionBudget (PDB) is only used up for now."""

from datetime import timedelta

from agent.core.draining.workloads import workload_replicas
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
    return len(workload.pods) >= workload.expected_count
