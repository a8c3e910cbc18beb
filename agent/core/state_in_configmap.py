"""Reads and writes the state that is stored in the cluster, so that it survives a restart.

That is launch backoffs, orphaned instances that await a decision, offerings at risk, and recent moves of pods.
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.draining.workloads.lost_data import with_lost_data
from agent.core.draining.workloads.read_directories import with_missing_directories
from agent.core.lifecycle import launch_backoff
from agent.core.lifecycle.failed_joins import with_failed_joins
from agent.core.lifecycle.failing_pools import with_failing_pools
from agent.core.lifecycle.short_lived_capacity import with_early_ends
from agent.core.lifecycle.unexpected_daemonsets import with_unforeseen_daemonsets
from agent.core.memory_usage.workload_peaks import peaks_to_store
from agent.core.state import backoffs
from agent.core.state.cluster import ClusterState
from agent.model.actions import Action, DeleteClaim, WriteHolds
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Plan, Snapshot, StoredState
from agent.model.reasons import Reason

OBJECT: Final = "holds"
"""The name under which the stored state appears in ``Snapshot.busy`` while it is being written."""


def with_unwritten_state(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot with the latest stored state, even if that is still being written."""
    return snapshot if snapshot.memory.unwritten is None else _with_state(snapshot, snapshot.memory.unwritten)


def with_backoffs(cluster: ClusterState) -> ClusterState:
    """Return a copy of the cluster state with its launch backoffs updated from failed and successful NodeClaims.

    If kube-scheduler keeps refusing to bind a pod, the copy also clears that pod's nominated node.
    """
    current = with_failed_joins(cluster, launch_backoff.updated_backoffs(cluster))
    current = with_failing_pools(cluster, current)
    current = with_early_ends(cluster, current)
    current = with_unforeseen_daemonsets(cluster, current)
    current = with_lost_data(cluster, current)
    current = with_missing_directories(cluster, current)
    snapshot = backoffs.with_backoffs(cluster.snapshot, current)
    refused = {backoff.pod for backoff in backoffs.of_kind(current, backoffs.BackoffKind.SCHEDULER_REFUSES).values()}
    if not refused:
        return replace(cluster, snapshot=snapshot)
    # kube-scheduler did not follow our nomination, so it keeps no node.
    pods = tuple(replace(pod, nominated_node=None) if pod.key in refused else pod for pod in snapshot.pods)
    return cluster.reindexed(replace(snapshot, pods=pods))


def with_deletions(cluster: ClusterState, actions: Iterable[Action]) -> ClusterState:
    """Return a copy of the cluster state in which the claims that ``actions`` delete are already marked as deleted.

    Only launched claims are marked. The plan then puts no pods on them, and their launch backoff applies at once.
    """
    snapshot = cluster.snapshot
    deleted = {action.claim.name for action in actions if isinstance(action, DeleteClaim)}
    if not deleted:
        return cluster
    claims = list[NodeClaim]()
    for claim in snapshot.claims:
        if claim.name in deleted and claim.provider_id is not None:
            claims.append(replace(claim, meta=replace(claim.meta, deleted_at=snapshot.now)))
        else:
            claims.append(claim)
    # The API server may still refuse these deletions.
    undeleted = frozenset(claim.name for claim in snapshot.claims if claim.name in deleted and not claim.is_leaving)
    snapshot = replace(snapshot, claims=tuple(claims))
    return with_backoffs(replace(cluster, undeleted=undeleted).reindexed(snapshot))


def is_unwritten(snapshot: Snapshot, wanted: StoredState) -> bool:
    """Return whether launches must wait until newly found orphaned instances are recorded in the cluster.

    These instances await an operator's decision, and a crash would lose the unwritten list. Launches wait for only one
    attempt to write it, so that a missing permission cannot keep pods pending.
    """
    new_orphans = set(wanted.instances) - set(snapshot.configmap.stored.instances)
    if not new_orphans:
        return False
    last_attempt = snapshot.memory.unwritten
    if last_attempt is None or not new_orphans.issubset(last_attempt.instances):
        return True  # no write has included them yet
    return OBJECT in snapshot.busy


def unwritten(stored: StoredState, wanted: StoredState) -> StoredState | None:
    """Return ``wanted`` if it has changes that must be written to the cluster, else None.

    The mere removal of an expired entry, such as a backoff, is not worth a write.
    """
    # Such a record does not expire, so it would apply again once the node that has ended it is gone.
    failing = backoffs.BackoffKind.FAILING_POOL
    is_stored = (
        wanted.instances == stored.instances
        and backoffs.of_kind(wanted.backoffs, failing) == backoffs.of_kind(stored.backoffs, failing)
        and wanted.backoffs.items() <= stored.backoffs.items()
        and set(wanted.at_risk) <= set(stored.at_risk)
        and all(stored.moved.get(owner) == period for owner, period in wanted.moved.items())
        and wanted.served.items() <= stored.served.items()
    )
    return None if is_stored else wanted


def write(plan: Plan) -> tuple[WriteHolds, ...]:
    """Return an action that saves the plan's backoffs, other waiting states and peaks of memory in the cluster.

    Returns an empty tuple if they have not changed.
    """
    if plan.memory.unwritten is None and not plan.memory.is_peak_memory_unwritten:
        return ()
    why = Reason("StatusChanged", "what waits for a time or for a decision has changed")
    backoffs = _encoded(plan.stored.backoffs)
    risks = _encoded(plan.stored.at_risk)
    moved = _encoded(plan.stored.moved)
    served = _encoded(plan.stored.served)
    peaks = ""
    if plan.memory.is_peak_memory_unwritten:
        peaks = _encoded(peaks_to_store(plan.memory.peak_memory)) or "{}"
    return (WriteHolds(why, plan.stored.instances, backoffs, risks, moved, served, peaks),)


def _encoded(entries: Collection[object]) -> str:
    """Return the entries as JSON, or "" if there are none."""
    return msgspec.json.encode(entries).decode() if entries else ""


def _with_state(snapshot: Snapshot, stored: StoredState) -> Snapshot:
    return replace(snapshot, configmap=replace(snapshot.configmap, stored=stored))
