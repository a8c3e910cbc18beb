"""Tells the blockers that end by themselves from those that only a user can end.

A Job finishes, and a new pod becomes ready. A warning about such a blocker would be noise.
"""

from collections.abc import Iterable
from datetime import timedelta
from typing import Final

from agent.core.disruption_blockers.blocker import (
    PDB_KINDS,
    POOL_LEVEL_KINDS,
    BlockerKind,
    BlockingObject,
    DisruptionBlocker,
)
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.failing_replacement_pods import stalled_move_warnings
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.eviction_rules import pods_selected_by_pdb
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod

_SETTLING_TIME: Final = timedelta(minutes=30)
"""A pod is *unsettled* for this long while it starts or terminates. A blocker may end once it has settled."""

KINDS_NEEDING_USER: Final = frozenset(
    {
        BlockerKind.DATA,
        BlockerKind.NO_CONTROLLER,
        BlockerKind.TIED_REPLICAS,  # a workload's pods could only be evicted all at once
        BlockerKind.ANNOTATION,
        BlockerKind.NO_TARGET_NODE,
        BlockerKind.OVERLAP,  # an eviction would let two pods write to one volume
    }
)
"""The kinds that never end by themselves. ``PROTECTED_POD`` is not one: do-not-disrupt can have a duration."""
_KINDS_JUDGED_BY_CASE: Final = PDB_KINDS | {BlockerKind.REPLICAS, BlockerKind.PROTECTED_POD}
_KINDS_NOT_REPORTED: Final = POOL_LEVEL_KINDS | {
    BlockerKind.WORK,
    BlockerKind.TERMINATING_POD,
    BlockerKind.BACKOFF,
    BlockerKind.RECENT_MOVE,
    BlockerKind.GANG,
    BlockerKind.CORDON,
    BlockerKind.ONLY_REPLICA,
    BlockerKind.NO_SAVING,
    BlockerKind.LOST_TAG,
}
"""The kinds for which ``needs_user_action`` is always false. Listed so that a new kind cannot be overlooked."""
assert set(BlockerKind) == KINDS_NEEDING_USER | _KINDS_JUDGED_BY_CASE | _KINDS_NOT_REPORTED, "classify the new kind"


def needs_user_action(cluster: ClusterState, candidate: Candidate, blocker: DisruptionBlocker) -> bool:
    """Return whether only a user can end the blocker. Jobs, rollouts and other drains end by themselves."""
    if _has_known_end(candidate, blocker):
        return False
    match blocker.kind:
        case BlockerKind.PDB | BlockerKind.NODE_POD_PDB:  # the second protects a per-node pod, such as Longhorn's
            return not may_pdb_recover(cluster, blocker.source)
        case BlockerKind.REPLICAS:
            source = BlockingObject.parse(blocker.source)
            blocking_pods = (pod for pod in candidate.pods if source == BlockingObject("Pod", pod.key))
            return any(_lacks_replicas_indefinitely(cluster, pod) for pod in blocking_pods)
        case BlockerKind.PROTECTED_POD:
            return True  # a do-not-disrupt annotation with a duration would have had a known end
        case _:
            return blocker.kind in KINDS_NEEDING_USER


def _has_known_end(candidate: Candidate, blocker: DisruptionBlocker) -> bool:
    """Return whether the blocker is sure to end. ``until`` is its end time, or for a PDB only when to check again."""
    if blocker.until is None:
        return False
    # Nobody can foresee when a PDB allows an eviction, but the node's terminationGracePeriod overrides it.
    return blocker.kind not in PDB_KINDS or candidate.claim.termination_grace_seconds is not None


def _lacks_replicas_indefinitely(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod's workload is short of ready replicas, with no recovery in sight and no other warning."""
    replicas = replicas_of(cluster, pod.owner_uid)
    can_spare_pod = replicas.why_no_pod_to_spare == ""
    if can_spare_pod or _has_unsettled_pod(cluster, replicas.pods):
        return False
    return not any(replica.meta.uid in cluster.once(_pods_with_replacement_warning) for replica in replicas.pods)


def _pods_with_replacement_warning(cluster: ClusterState) -> set[str]:
    """Return the UIDs of the pods that have their own warning, because an evicted pod's replacement is not ready."""
    return {warning.uid for _, warning in stalled_move_warnings(cluster)}


def may_pdb_recover(cluster: ClusterState, source: str) -> bool:
    """Return whether a blocker's ``source`` is a PodDisruptionBudget that selects an unsettled pod."""
    return cluster.once(_pdb_has_unsettled_pod, BlockingObject.parse(source).key)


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
        if now - changed_at < _SETTLING_TIME:
            return True
    return False
