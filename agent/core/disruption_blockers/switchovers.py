"""Decides whether to try a *switchover*: cordoning a node so that an operator lifts its PodDisruptionBudget (PDB).

A database operator then moves its primary away (``BlockerKind.PDB``). Longhorn moves its replicas (``NODE_POD_PDB``),
which the PDB of a *node pod* protects: a pod that an operator or a storage driver runs for one node.
``disruption.switchovers.cordon_for_database_operators`` requests the cordon.
"""

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.workloads import longhorn_replicas
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction, pods_selected_by_pdb
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model.inputs.stored_state import Backoff
from agent.model.reasons import ReasonCode


def should_try_switchover(
    cluster: ClusterState, candidate: Candidate, blocker: DisruptionBlocker, reason: ReasonCode
) -> bool:
    """Return whether the blocker is a PDB for which a switchover should be tried now."""
    if longhorn_replicas.has_unlocated_volume(cluster, candidate.node.name):
        return False  # Joinery cannot read Longhorn's replicas, and no cordon changes that
    failure = failed_switchover_of(cluster, candidate)
    if blocker.kind is BlockerKind.NODE_POD_PDB:
        # A failed attempt for consolidation must not delay an update of the node.
        return failure is None or _has_become_due_since(cluster, candidate, reason, failure)
    if blocker.kind is not BlockerKind.PDB or failure is not None:
        return False
    # Joinery does not make a database switch its primary merely to save money.
    return not policy_of(reason).is_consolidation and not has_pdb_with_unready_pods(cluster, candidate)


def _has_become_due_since(cluster: ClusterState, candidate: Candidate, reason: ReasonCode, failure: Backoff) -> bool:
    """Return whether the reason is drift or expiration, and the node has drifted or expired since the failure."""
    due_time_of = policy_of(reason).grace_period_start
    due_at = due_time_of(candidate.claim) if due_time_of is not None else None
    return due_at is not None and failure.failed_at < due_at <= cluster.snapshot.now


def failed_switchover_of(cluster: ClusterState, candidate: Candidate) -> Backoff | None:
    """Return the back-off after a cordon that did not make the operator lift its PDB, or None if none is active."""
    return backoffs.find_active(cluster.snapshot, BackoffKind.SWITCHOVER, candidate.claim.name)


def has_pdb_with_unready_pods(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether a PDB that blocks one of the node's pods has unready pods, and so may clear by itself."""
    for pod in candidate.pods:
        for pdb in pdbs_blocking_eviction(cluster, pod):
            if cluster.once(_has_unready_pod, pdb.key):
                return True
    return False


def _has_unready_pod(cluster: ClusterState, pdb_key: str) -> bool:
    """Return whether the PDB selects a pod that is starting, terminating or failing."""
    unfinished_pods = (pod for pod in pods_selected_by_pdb(cluster, pdb_key) if not pod.is_finished)
    return any(not pod.ready or pod.meta.deleted_at is not None for pod in unfinished_pods)
