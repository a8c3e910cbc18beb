"""Finds the edits after which a pod no longer blocks the disruption of its node.

An *edit* is one change that the user can make. A *fix* is a set of edits that help only together.
"""

from collections.abc import Collection, Iterable, Sequence

from agent.core.consolidation.savings import UNDERUTILIZATION_POLICIES
from agent.core.disruption_blockers.nodepool_budgets import is_always_forbidden
from agent.core.disruption_blockers.pod_blockers import blocking_causes_of
from agent.core.disruption_blockers.rules.replica_rules import blocked_by_only_replica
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


def is_forbidden_by_pool(pool: NodePool, reason: ReasonCode) -> bool:
    """Return whether the pool never disrupts nodes with pods for this reason."""
    if is_always_forbidden(pool, reason):
        return True
    is_static = pool.replicas is not None
    is_enabled = pool.consolidation_policy in UNDERUTILIZATION_POLICIES and pool.consolidate_after_seconds is not None
    return policy_of(reason).is_consolidation and (is_static or not is_enabled)


def fixes_that_unblock(cluster: ClusterState, pod: Pod, pool: NodePool, reason: ReasonCode) -> list[SuggestedFix]:
    """Return the alternative fixes, each of which lifts all of the pod's causes. Empty if none is known.

    The preferred fix comes first, and only the last may include allow-downtime.
    """
    if is_forbidden_by_pool(pool, reason):
        return []
    is_consolidation = policy_of(reason).is_consolidation

    # Most causes have one fix, which every alternative needs. Only the single-replica rule offers a choice.
    required: list[SuggestedEdit] = []
    blocks_as_single_replica = False
    for cause, rule in blocking_causes_of(cluster, pod, pool, reason):
        if rule.find is blocked_by_only_replica:
            blocks_as_single_replica = True
        elif edits := _edits_for_cause(cluster, pod, cause, is_consolidation=is_consolidation):
            required += edits
        else:
            return []

    options = _single_replica_options(cluster, pod, pool, required) if blocks_as_single_replica else []
    fixes = [_without_duplicates((*required, *option)) for option in options] or [_without_duplicates(required)]
    if SuggestedEdit.MARK_DISPOSABLE not in required:
        return fixes

    fix_keeping_data = _with_option_to_copy_data(pod, required)
    if not is_consolidation or pool.allows_downtime or not single_replica_blockers.is_only_replica(cluster, pod):
        return [fix_keeping_data]
    # A pod with a volume is never handed over, so a single replica that keeps its data also needs allow-downtime.
    fixes_without_downtime = [fix for fix in fixes if SuggestedEdit.ALLOW_DOWNTIME not in fix]
    return [*fixes_without_downtime, (*fix_keeping_data, SuggestedEdit.ALLOW_DOWNTIME)]


def _single_replica_options(
    cluster: ClusterState, pod: Pod, pool: NodePool, required: Collection[SuggestedEdit]
) -> Sequence[SuggestedFix]:
    """Return the further fixes, of which a single replica needs one once the ``required`` edits are made."""
    edited_pod = as_disposable(pod) if SuggestedEdit.MARK_DISPOSABLE in required else pod
    if single_replica_blockers.why_not_consolidated(cluster, edited_pod, pool) is None:
        return []
    return single_replica_advice.non_pdb_fixes(cluster, edited_pod)


def _with_option_to_copy_data(pod: Pod, edits: Iterable[SuggestedEdit]) -> SuggestedFix:
    """Return the edits, with the choice of copying the data to a network volume instead of marking it as disposable."""
    keep_or_discard = (
        SuggestedEdit.COPY_DIRECTORY_OR_MARK_DISPOSABLE if pod.host_folder else SuggestedEdit.COPY_OR_MARK_DISPOSABLE
    )
    return tuple(keep_or_discard if e is SuggestedEdit.MARK_DISPOSABLE else e for e in _without_duplicates(edits))


def _without_duplicates(edits: Iterable[SuggestedEdit]) -> SuggestedFix:
    return tuple(dict.fromkeys(edits))


def _edits_for_cause(cluster: ClusterState, pod: Pod, cause: DowntimeCause, *, is_consolidation: bool) -> SuggestedFix:
    """Return the edits that lift the cause without bringing another one. Empty if there are none."""
    if cause is DowntimeCause.PDB:
        return edits_to_unblock_pdb(cluster, find_pdbs_of(cluster, pod)[0])
    if cause in {DowntimeCause.NODE_DISK, DowntimeCause.LOCAL_VOLUME}:
        has_only_host_path = bool(pod.host_folder) and not local_volumes_of(cluster, pod)
        return (SuggestedEdit.MARK_DISPOSABLE,) if has_only_host_path else (SuggestedEdit.NETWORK_VOLUME,)
    if is_consolidation and cause is DowntimeCause.OPERATOR_PDB:
        # The usual edit, another instance, would not help: consolidation never causes a switchover.
        return (SuggestedEdit.DISABLE_OPERATOR_PDB,) if workload_wants_one_replica(cluster, pod) else ()
    if is_consolidation and cause is DowntimeCause.NO_CONTROLLER and services_of(cluster, pod):
        # The usual edit, a Deployment, might not help: its only pod may block consolidation too.
        return (SuggestedEdit.MARK_SAFE_TO_EVICT,)
    return (cause.edit,) if cause.edit else ()
