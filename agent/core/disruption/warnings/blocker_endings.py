"""Tells the blockers that end by themselves from those that only a user can end.

A Job finishes, and a new pod becomes ready. A warning about such a blocker would be noise.
"""

from collections.abc import Iterable
from datetime import timedelta
from typing import Final

from agent.core.disruption_blockers.blocker import PDB_KINDS, BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.failing_replacement_pods import stalled_move_warnings
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.eviction_rules import pods_selected_by_pdb
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod

KINDS_NEEDING_USER: Final = frozenset(
    {
        BlockerKind.DATA,
        BlockerKind.NO_CONTROLLER,
        BlockerKind.TIED_REPLICAS,
        BlockerKind.ANNOTATION,
        BlockerKind.NO_TARGET_NODE,
        BlockerKind.OVERLAP,
    }
)
"""The kinds of blockers that never end by themselves."""

POD_STARTUP_TIME: Final = timedelta(minutes=30)
"""An unready pod that is younger than this is *unsettled*: it may still become ready, and so end a blocker.

It is also how long a pool counts as just opened.
"""
LONG_WEEKEND: Final = timedelta(days=4)
"""A problem that ends when a closed pool opens gets no warning, unless the pool is closed for longer than this."""


def needs_user_action(cluster: ClusterState, candidate: Candidate, blocker: DisruptionBlocker) -> bool:
    """Return whether only a user can end the blocker. Jobs, rollouts and other drains end by themselves."""
    ends_at_grace_period = blocker.until is not None and candidate.claim.termination_grace_seconds is not None
    if blocker.is_temporary or ends_at_grace_period:
        return False
    if blocker.kind in PDB_KINDS:
        return not may_pdb_recover(cluster, blocker.source)
    if blocker.kind is BlockerKind.REPLICAS:
        # This relies on the blocker having its source written as "Pod namespace/name".
        blocking_pods = (pod for pod in candidate.pods if f"Pod {pod.key}" == blocker.source)
        return any(_lacks_replicas_indefinitely(cluster, pod) for pod in blocking_pods)
    return blocker.kind in KINDS_NEEDING_USER or blocker.kind is BlockerKind.PROTECTED_POD


def _lacks_replicas_indefinitely(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod's workload is short of ready replicas, with no recovery in sight and no other warning."""
    replicas = replicas_of(cluster, pod.owner_uid)
    if not replicas.shortage_message or _has_unsettled_pod(cluster, replicas.pods):
        return False
    return not any(replica.meta.uid in cluster.once(_pods_with_replacement_warning) for replica in replicas.pods)


def _pods_with_replacement_warning(cluster: ClusterState) -> set[str]:
    """Return the UIDs of the pods that have their own warning, because an evicted pod's replacement is not ready."""
    return {warning.uid for _, warning in stalled_move_warnings(cluster)}


def may_pdb_recover(cluster: ClusterState, blocking_object: str) -> bool:
    """Return whether the PodDisruptionBudget, written as ``Kind namespace/name``, selects an unsettled pod."""
    _kind, _, pdb_key = blocking_object.partition(" ")
    return cluster.once(_pdb_has_unsettled_pod, pdb_key)


def _pdb_has_unsettled_pod(cluster: ClusterState, pdb_key: str) -> bool:
    return _has_unsettled_pod(cluster, pods_selected_by_pdb(cluster, pdb_key))


def _has_unsettled_pod(cluster: ClusterState, pods: Iterable[Pod]) -> bool:
    """Return whether one of the pods has recently begun to terminate, or is new and not ready yet."""
    now = cluster.snapshot.now
    for pod in pods:
        is_serving = pod.ready and pod.meta.deleted_at is None
        if pod.is_finished or is_serving:
            continue
        changed_at = pod.meta.deleted_at or pod.meta.created_at or now
        if now - changed_at < POD_STARTUP_TIME:
            return True
    return False
