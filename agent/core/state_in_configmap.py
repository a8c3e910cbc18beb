"""Maintains the *stored state*: what has to survive a restart of the daemon, and is therefore kept in a ConfigMap.

It has back-offs, offerings for which EC2 has recommended a rebalance, recent evictions, and the orphans that await a
user's decision. (An orphan is an instance that Joinery launched, but that has no NodeClaim.)

A write takes time and can fail, so a change passes through three steps:

1. A decision computes the next state. If that differs enough (see ``state_to_write``), it is kept in
   ``InProcessState.unwritten``.
2. The daemon calls ``plan_state_write``, and carries out the action that it returns.
3. Until the ConfigMap shows the change, ``with_unwritten_state`` lets later decisions see it anyway.
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.draining.workloads.data_left_behind import backoffs_with_departures
from agent.core.draining.workloads.lost_data import backoffs_with_losses
from agent.core.draining.workloads.read_directories import backoffs_with_directory_records
from agent.core.lifecycle.failed_joins import with_failed_joins
from agent.core.lifecycle.failing_pools import with_failing_pools
from agent.core.lifecycle.launch_backoff.early_ends import updated_backoffs
from agent.core.lifecycle.short_lived_capacity import with_early_ends
from agent.core.lifecycle.unexpected_daemonsets import with_unexpected_daemonsets
from agent.core.memory_usage.peak_history import peaks_to_store
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model.actions import Action, DeleteClaim, WriteHolds
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StoredState
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Plan
from agent.model.reasons import Reason

STORED_STATE_BUSY_NAME: Final = "holds"
"""The name under which the stored state appears in ``Snapshot.busy`` while it is being written."""


def with_unwritten_state(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot with the latest stored state, even if that has not reached the ConfigMap yet."""
    if snapshot.in_process_state.unwritten is None:
        return snapshot
    return replace(snapshot, configmap=replace(snapshot.configmap, stored=snapshot.in_process_state.unwritten))


def with_updated_backoffs(cluster: ClusterState) -> ClusterState:
    """Return a copy of the cluster state whose back-offs reflect the failures and successes that it shows.

    If kube-scheduler keeps rejecting a pod, the copy also clears that pod's nominated node.
    """
    # The first step reads the stored back-offs and drops the forgotten ones. Each later step updates its own kinds.
    updated = updated_backoffs(cluster)
    updated = with_failed_joins(cluster, updated)
    updated = with_failing_pools(cluster, updated)
    updated = with_early_ends(cluster, updated)
    updated = with_unexpected_daemonsets(cluster, updated)
    updated = backoffs_with_losses(cluster, updated)
    updated = backoffs_with_departures(cluster, updated)
    updated = backoffs_with_directory_records(cluster, updated)
    snapshot = backoffs.with_backoffs(cluster.snapshot, updated)

    rejections = backoffs.of_kind(updated, BackoffKind.SCHEDULER_REFUSES)
    rejected_pods = {backoff.pod for backoff in rejections.values()}
    if not rejected_pods:
        return replace(cluster, snapshot=snapshot)
    # A node is not disrupted while a pod is nominated to it. A pod that will never be bound there must not block that.
    pods = tuple(replace(pod, nominated_node=None) if pod.key in rejected_pods else pod for pod in snapshot.pods)
    return cluster.reindexed(replace(snapshot, pods=pods))


def with_planned_deletions(cluster: ClusterState, actions: Iterable[Action]) -> ClusterState:
    """Return a copy of the cluster state in which the NodeClaims that ``actions`` delete already count as deleted.

    Only launched NodeClaims are changed. The plan then puts no pods on them, and their back-off applies at once.
    """
    snapshot = cluster.snapshot
    deleted_names = {action.claim.name for action in actions if isinstance(action, DeleteClaim)}
    if not deleted_names:
        return cluster

    claims: list[NodeClaim] = []
    for claim in snapshot.claims:
        if claim.name in deleted_names and claim.provider_id is not None:
            claims.append(replace(claim, meta=replace(claim.meta, deleted_at=snapshot.now)))
        else:
            claims.append(claim)

    # The API server may still reject these deletions, so the rest of the decision needs to know which they are.
    # For example, these NodeClaims keep counting against their pools' limits.
    unconfirmed = frozenset(
        claim.name for claim in snapshot.claims if claim.name in deleted_names and not claim.is_being_removed
    )
    cluster = cluster.with_pending_deletions(unconfirmed)
    cluster = cluster.reindexed(replace(snapshot, claims=tuple(claims)))
    return with_updated_backoffs(cluster)


def must_store_orphans_first(snapshot: Snapshot, desired: StoredState) -> bool:
    """Return whether launches must wait until newly found orphans are recorded in the ConfigMap.

    ``orphans_awaiting_user`` lists them, and a crash would lose what is not written yet. Launches wait for only one
    attempt to write it, so that a missing permission cannot keep pods pending.
    """
    new_orphans = set(desired.orphans_awaiting_user) - set(snapshot.configmap.stored.orphans_awaiting_user)
    if not new_orphans:
        return False
    last_attempt = snapshot.in_process_state.unwritten
    if last_attempt is None or not new_orphans.issubset(last_attempt.orphans_awaiting_user):
        return True  # No write has included them yet.
    is_write_in_progress = STORED_STATE_BUSY_NAME in snapshot.busy
    return is_write_in_progress


def state_to_write(stored: StoredState, desired: StoredState) -> StoredState | None:
    """Return ``desired`` if it has changes that must be written to the ConfigMap, else None.

    The mere removal of an expired entry is not worth a write, so for most fields a subset counts as unchanged.
    If you add a field to ``StoredState``, compare it here and write it in ``plan_state_write``.
    """
    # A failing pool's record never expires, so its removal must be written too. Otherwise the record would apply again
    # once the node that proved the pool healthy is gone.
    failing_pool = BackoffKind.FAILING_POOL
    is_up_to_date = (
        desired.orphans_awaiting_user == stored.orphans_awaiting_user
        and backoffs.of_kind(desired.backoffs, failing_pool) == backoffs.of_kind(stored.backoffs, failing_pool)
        and desired.backoffs.items() <= stored.backoffs.items()
        and set(desired.at_risk) <= set(stored.at_risk)
        and all(stored.recent_moves.get(owner) == period for owner, period in desired.recent_moves.items())
        and desired.replicas_before_drain.items() <= stored.replicas_before_drain.items()
    )
    return None if is_up_to_date else desired


def plan_state_write(plan: Plan) -> tuple[WriteHolds, ...]:
    """Return the action that saves the plan's stored state, and the workloads' peak memory usage, in the ConfigMap.

    Returns an empty tuple if neither has changed.
    """
    if plan.in_process_state.unwritten is None and not plan.in_process_state.is_peak_memory_unwritten:
        return ()

    # For the peaks, "" leaves the stored value unchanged, and "{}" clears it.
    peaks = ""
    if plan.in_process_state.is_peak_memory_unwritten:
        peaks = _to_json(peaks_to_store(plan.in_process_state.peak_memory)) or "{}"
    action = WriteHolds(
        Reason("StatusChanged", "the stored back-offs or pending decisions have changed"),
        plan.stored.orphans_awaiting_user,
        _to_json(plan.stored.backoffs),
        _to_json(plan.stored.at_risk),
        _to_json(plan.stored.recent_moves),
        _to_json(plan.stored.replicas_before_drain),
        peaks,
    )
    return (action,)


def _to_json(entries: Collection[object]) -> str:
    """Return the entries as JSON, or "" if there are none."""
    return msgspec.json.encode(entries).decode() if entries else ""
