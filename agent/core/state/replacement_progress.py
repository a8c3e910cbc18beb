"""Says whether the replacements of a disrupted node are ready or have failed, and whether to cancel its disruption.

In this module, a claim is always a NodeClaim.
"""

import msgspec

from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import DEFAULT_REPLACEMENT_TIMEOUT, policy_of
from agent.core.state.node_disruptions import read_disruption_reason
from agent.model import names
from agent.model.kubernetes import NodeClaim
from agent.model.names import ClaimName
from agent.model.target_groups import target_groups_in


def replacement_names_of(claim: NodeClaim) -> tuple[ClaimName, ...]:
    """Return the names of the replacement NodeClaims that must be ready before this one is deleted.

    They are read from the annotation joinery.sh/replaced-by. The result is empty if that is missing or invalid.
    """
    annotation = claim.meta.annotations.get(names.REPLACED_BY, "[]")
    try:
        return msgspec.json.decode(annotation, type=tuple[ClaimName, ...])
    except msgspec.DecodeError:
        return ()


def failed_replacements(cluster: ClusterState, claim: NodeClaim) -> tuple[ClaimName, ...]:
    """Return the names of the NodeClaim's replacements that are gone, being deleted, or not ready in time."""
    reason = read_disruption_reason(claim)
    pool = cluster.pool_of(claim)
    # A static pool (one with ``replicas``) would remove a replacement that came late, so it does not get a
    # reason's shorter timeout.
    if reason is None or pool is None or pool.replicas is not None:
        timeout = DEFAULT_REPLACEMENT_TIMEOUT
    else:
        timeout = policy_of(reason.code).replacement_timeout
    waiting_since = claim.changed_at("DisruptionReason")
    has_timed_out = waiting_since is not None and cluster.snapshot.now - waiting_since >= timeout

    failed_names = []
    for name in replacement_names_of(claim):
        replacement = cluster.claims_by_name.get(name)
        if replacement is None or replacement.meta.deleted_at is not None:
            failed_names.append(name)
            continue
        if has_timed_out and not is_ready_to_take_over(cluster, replacement, old=claim):
            failed_names.append(name)
    return tuple(failed_names)


def is_ready_to_take_over(cluster: ClusterState, claim: NodeClaim, old: NodeClaim | None = None) -> bool:
    """Return whether a new node is ready to take over: it is initialized, and has joined its target groups.

    ``old`` is the NodeClaim that it replaces. If that one is being repaired, target groups are not waited for.
    """
    if not claim.is_true("Initialized"):
        return False
    groups = cluster.snapshot.target_groups  # None outside the daemon, which alone reads them
    if groups is None or names.EXCLUDE_FROM_LOAD_BALANCERS in claim.meta.labels:
        return True
    if old is not None and node_health.is_under_repair(old):
        return True
    # A group that has not been read yet is required, but one that was deleted can never be joined.
    required_arns = {arn for arn in cluster.target_groups_of(claim) if arn not in groups or not groups[arn].is_gone}
    return required_arns.issubset(target_groups_in(claim.meta))


def is_disruption_cancelled(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the disruption of the NodeClaim's node has begun, and must now be undone.

    There are three causes: a replacement has failed, a node under repair was annotated do-not-repair, or the daemon
    crashed after writing only some of the disruption's taint, condition and annotation.
    """
    # An interrupted node has the taint because of EC2's notice, so it is not left over from a crash.
    if claim.meta.deleted_at is not None or claim.interruption is not None:
        return False
    if claim.name in cluster.snapshot.busy:
        return False  # an action on it is in progress, so the missing writes may still arrive
    if claim.is_true("DisruptionReason"):
        lacks_annotation = not replacement_names_of(claim)
        return lacks_annotation or bool(failed_replacements(cluster, claim)) or is_repair_vetoed(cluster, claim)
    node = cluster.node_of(claim)
    return node is not None and node.is_disrupted  # a taint without the condition


def is_repair_vetoed(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether a repair has begun, but the NodeClaim or its Node is now annotated do-not-repair."""
    return node_health.is_under_repair(claim) and node_health.has_do_not_repair(claim, cluster.node_of(claim))
