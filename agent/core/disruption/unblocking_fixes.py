"""Finds the edits after which a pod no longer blocks the disruption of its node.

A *cause* is one way in which the pod blocks it, such as a PodDisruptionBudget (PDB). An *edit* is one change that the
user can make. A *fix* is a tuple of edits that help only together. Some examples, for consolidation:

    The pod has                            Its alternative fixes
    a strict PDB                           (RELAX_PDB,)
    that, and no other replica or probe    (RELAX_PDB, ADD_PROBE), ..., (RELAX_PDB, ALLOW_DOWNTIME)
    hostPath data                          (COPY_DIRECTORY_OR_MARK_DISPOSABLE,)
    that, and no other replica             (MARK_DISPOSABLE, ...), (COPY_DIRECTORY_OR_MARK_DISPOSABLE, ALLOW_DOWNTIME)

MARK_DISPOSABLE accepts the loss of the data. The COPY edits let the user move it to a network volume instead.
"""

from collections.abc import Iterable
from typing import Final

from agent.core.consolidation.savings import UNDERUTILIZATION_POLICIES
from agent.core.disruption_blockers.nodepool_budgets import is_always_forbidden
from agent.core.disruption_blockers.pod_blockers import blocking_causes_of
from agent.core.draining import single_replica_advice, single_replica_blockers
from agent.core.draining.workloads.disposable_pods import as_disposable
from agent.core.draining.workloads.downtime_causes import DowntimeCause, edits_to_unblock_pdb
from agent.core.draining.workloads.replica_roles import workload_wants_one_replica
from agent.core.draining.workloads.service_endpoints import services_of
from agent.core.draining.workloads.suggested_edits import SuggestedEdit, SuggestedFix
from agent.core.scheduling.eviction_rules import find_pdbs_of
from agent.core.scheduling.pod_classification import local_volumes_of
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model.kubernetes import NodePool, Pod
from agent.model.reasons import ReasonCode

_NOTHING_TO_EDIT: Final[SuggestedFix] = ()


def is_forbidden_by_pool(pool: NodePool, reason: ReasonCode) -> bool:
    """Return whether the pool never disrupts nodes with pods for this reason."""
    if is_always_forbidden(pool, reason):
        return True
    is_static = pool.replicas is not None
    is_enabled = pool.consolidation_policy in UNDERUTILIZATION_POLICIES and pool.consolidate_after_seconds is not None
    return policy_of(reason).is_consolidation and (is_static or not is_enabled)


def fixes_that_unblock(cluster: ClusterState, pod: Pod, pool: NodePool, reason: ReasonCode) -> list[SuggestedFix]:
    """Return the alternative fixes, each of which lifts all of the pod's causes. Empty if none is known.

    The preferred fix comes first, and only the last may include allow-downtime. A pod that blocks nothing gets
    ``[_NOTHING_TO_EDIT]``.
    """
    if is_forbidden_by_pool(pool, reason):
        return []
    is_consolidation = policy_of(reason).is_consolidation
    causes_with_rules = list(blocking_causes_of(cluster, pod, pool, reason))

    # Only a single replica has a choice of fixes. Every other cause has one, which all alternatives must include.
    other_causes = [cause for cause, rule in causes_with_rules if not rule.protects_single_replica]
    required = _required_edits(cluster, pod, other_causes, is_consolidation=is_consolidation)
    if required is None:
        return []
    blocks_as_single_replica = any(rule.protects_single_replica for _, rule in causes_with_rules)
    choices = _single_replica_choices(cluster, pod, pool, required) if blocks_as_single_replica else [_NOTHING_TO_EDIT]
    fixes = [_without_duplicates(required + choice) for choice in choices]

    if SuggestedEdit.MARK_DISPOSABLE not in required:
        return fixes  # no required edit allows data loss, so there is no need to offer a copy
    fix_keeping_data = _with_option_to_copy_data(pod, required)
    if not is_consolidation or not _keeping_data_needs_downtime(cluster, pod, pool):
        return [fix_keeping_data]  # it does not block as a single replica, so ``required`` is its only fix
    fixes_losing_data = [fix for fix in fixes if SuggestedEdit.ALLOW_DOWNTIME not in fix]
    return [*fixes_losing_data, (*fix_keeping_data, SuggestedEdit.ALLOW_DOWNTIME)]


def _required_edits(
    cluster: ClusterState, pod: Pod, causes: Iterable[DowntimeCause], *, is_consolidation: bool
) -> SuggestedFix | None:
    """Return the edits that together lift these causes, or None if one of them has no known fix."""
    edits: list[SuggestedEdit] = []
    for cause in causes:
        fix = _fix_for_cause(cluster, pod, cause, is_consolidation=is_consolidation)
        if fix is None:
            return None
        edits += fix
    return _without_duplicates(edits)


def _single_replica_choices(
    cluster: ClusterState, pod: Pod, pool: NodePool, required: SuggestedFix
) -> list[SuggestedFix]:
    """Return the fixes of which a single replica needs one besides the ``required`` edits, allow-downtime last."""
    edited_pod = as_disposable(pod) if SuggestedEdit.MARK_DISPOSABLE in required else pod
    if single_replica_blockers.why_not_consolidated(cluster, edited_pod, pool) is None:
        return [_NOTHING_TO_EDIT]
    # There are none if only a PDB is in the way, which is a cause of its own.
    return single_replica_advice.non_pdb_fixes(cluster, edited_pod) or [_NOTHING_TO_EDIT]


def _keeping_data_needs_downtime(cluster: ClusterState, pod: Pod, pool: NodePool) -> bool:
    """Return whether the pod is a single replica: with a volume, its replacement never starts before it stops."""
    return not pool.allows_downtime and single_replica_blockers.is_only_replica(cluster, pod)


def _with_option_to_copy_data(pod: Pod, edits: SuggestedFix) -> SuggestedFix:
    """Return the edits, with the choice of copying the data to a network volume instead of marking it as disposable."""
    keep_or_discard = (
        SuggestedEdit.COPY_DIRECTORY_OR_MARK_DISPOSABLE if pod.host_folder else SuggestedEdit.COPY_OR_MARK_DISPOSABLE
    )
    return tuple(keep_or_discard if edit is SuggestedEdit.MARK_DISPOSABLE else edit for edit in edits)


def _without_duplicates(edits: Iterable[SuggestedEdit]) -> SuggestedFix:
    return tuple(dict.fromkeys(edits))


def _fix_for_cause(
    cluster: ClusterState, pod: Pod, cause: DowntimeCause, *, is_consolidation: bool
) -> SuggestedFix | None:
    """Return the edits that lift the cause without bringing another one, or None if none are known."""
    if cause is DowntimeCause.PDB:  # it has exactly one, or the cause would be SEVERAL_PDBS
        return edits_to_unblock_pdb(cluster, find_pdbs_of(cluster, pod)[0])
    if cause in {DowntimeCause.NODE_DISK, DowntimeCause.LOCAL_VOLUME}:
        has_only_host_path = bool(pod.host_folder) and not local_volumes_of(cluster, pod)
        return (SuggestedEdit.MARK_DISPOSABLE,) if has_only_host_path else (SuggestedEdit.NETWORK_VOLUME,)
    if is_consolidation and cause is DowntimeCause.OPERATOR_PDB:
        # The usual edit, another instance, would not help: consolidation never causes a switchover.
        return (SuggestedEdit.DISABLE_OPERATOR_PDB,) if workload_wants_one_replica(cluster, pod) else None
    if is_consolidation and cause is DowntimeCause.NO_CONTROLLER and services_of(cluster, pod):
        # The usual edit, a Deployment, might not help: its only pod may block consolidation too.
        return (SuggestedEdit.MARK_SAFE_TO_EVICT,)
    return (cause.edit,) if cause.edit else None
