"""Keeps a database's standbys running while EC2 reclaims the instance of their primary.

A primary acknowledges writes until it stops, even during its shutdown. An evicted standby may not be running again by
then, and its operator would promote it without those writes. So the database's pods are not evicted in this case. If
they all run until their instances are terminated, all their volumes have the writes.
"""

from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.eviction_rules import pdb_selects, pdbs_blocking_eviction
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import all_disruptions
from agent.model.kubernetes import Pod
from agent.model.names import NodeName


def databases_at_risk(cluster: ClusterState) -> set[str]:
    """Return the owner UIDs of the databases whose primary is being reclaimed while a standby is not safe.

    A standby is safe if it is ready on a node that is not being removed. No drain stops the pods of these databases
    until the primary's deadline, or until their operator has switched over.
    """
    disrupted_nodes = {node.name for _, node in all_disruptions(cluster)}
    owner_uids: set[str] = set()
    for disruption, node in all_disruptions(cluster):
        is_before_deadline = disruption.deadline is not None and cluster.snapshot.now < disruption.deadline
        # A primary on a dead node (``skips_graceful_drain``) acknowledges no more writes.
        if not disruption.is_reclaimed or disruption.skips_graceful_drain or not is_before_deadline:
            continue
        for pod in cluster.pods_by_node.get(node.name, ()):
            if _is_primary(cluster, pod) and _has_unsafe_standby(cluster, pod, disrupted_nodes):
                owner_uids.add(pod.owner_uid)
    return owner_uids


def _is_primary(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod looks like the primary of a database that an operator runs.

    The signs are a PVC, and a PodDisruptionBudget that forbids its eviction and selects no other pod of its owner.
    """
    if not pod.claims or pod.is_finished or pod.owner_kind in {"ReplicaSet", "Job"} or pod.is_tied_to_node:
        return False
    members = replicas_of(cluster, pod.owner_uid).pods
    for pdb in pdbs_blocking_eviction(cluster, pod):
        selected_count = sum(pdb_selects(pdb, member) for member in members)
        if selected_count == 1:
            return True
    return False


def _has_unsafe_standby(cluster: ClusterState, primary: Pod, disrupted_nodes: set[NodeName]) -> bool:
    """Return whether one of the primary's standbys is missing, unready, or on a node that is being removed."""
    database = replicas_of(cluster, primary.owner_uid)
    # The primary is never counted as safe, because its own node is among the ``disrupted_nodes``.
    safe_count = sum(pod.ready and is_active(pod) and pod.node_name not in disrupted_nodes for pod in database.pods)
    standby_count = database.expected_count - 1
    return safe_count < standby_count
