"""Reads and writes the state that is stored in the cluster, under the name "holds", so that it survives a restart.

That is launch backoffs, orphaned instances that await a decision, offerings at risk, and recent moves of pods.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from agent.core import backoffs
from agent.core.cluster import ClusterState
from agent.core.lifecycle import launch_backoff
from agent.core.lifecycle.early_ends import with_early_ends
from agent.core.lifecycle.failed_joins import with_failed_joins
from agent.core.lifecycle.lost_data import with_lost_data
from agent.core.lifecycle.unforeseen import with_unforeseen_daemonsets
from agent.model.actions import Action, DeleteClaim, WriteHolds
from agent.model.plan import Plan, Snapshot, StoredState
from agent.model.reasons import Reason

OBJECT: Final = "holds"
"""The name under which the stored state appears in ``Snapshot.busy`` while it is being written."""


def with_unwritten_state(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot with the latest stored state, even if that is still being written."""
    return snapshot if snapshot.memory.holds is None else _with_state(snapshot, snapshot.memory.holds)


def with_backoffs(cluster: ClusterState) -> ClusterState:
    """Return a copy of the cluster state with its launch backoffs updated from failed and successful NodeClaims.

    If kube-scheduler keeps refusing to bind a pod, the copy also clears that pod's nominated node.
    """
    current = with_failed_joins(cluster, launch_backoff.updated_backoffs(cluster))
    current = with_early_ends(cluster, current)
    current = with_unforeseen_daemonsets(cluster, current)
    current = with_lost_data(cluster, current)
    snapshot = backoffs.with_backoffs(cluster.snapshot, current)
    refused = {backoff.pod for backoff in backoffs.of_kind(current, backoffs.BackoffKind.SCHEDULER_REFUSES).values()}
    if not refused:
        return msgspec.structs.replace(cluster, snapshot=snapshot)
    # kube-scheduler did not follow our nomination, so it keeps no node.
    pods = tuple(msgspec.structs.replace(p, nominated_node=None) if p.key in refused else p for p in snapshot.pods)
    return cluster.reindexed(msgspec.structs.replace(snapshot, pods=pods))


def with_deletions(cluster: ClusterState, actions: Iterable[Action]) -> ClusterState:
    """Return a copy of the cluster state in which the claims that ``actions`` delete are already marked as deleted.

    Only launched claims are marked. The plan then puts no pods on them, and their launch backoff applies at once.
    """
    snapshot = cluster.snapshot
    replace = msgspec.structs.replace
    deleted = {action.claim.name for action in actions if isinstance(action, DeleteClaim)}
    if not deleted:
        return cluster
    claims = tuple(
        replace(claim, meta=replace(claim.meta, deleted_at=snapshot.now))
        if claim.name in deleted and claim.provider_id is not None
        else claim
        for claim in snapshot.claims
    )
    undeleted = frozenset(c.name for c in snapshot.claims if c.name in deleted and not c.is_leaving)
    return with_backoffs(replace(cluster, undeleted=undeleted).reindexed(replace(snapshot, claims=claims)))


def is_unwritten(snapshot: Snapshot, wanted: StoredState) -> bool:
    """Return whether launches must wait until newly found orphaned instances are recorded in the cluster.

    These instances await an operator's decision, and a crash would lose the unwritten list. Launches wait for only one
    attempt to write it, so that a missing permission cannot keep pods pending.
    """
    new = {*wanted.instances} - {*snapshot.stored.instances}
    tried = snapshot.memory.holds is not None and new <= {*snapshot.memory.holds.instances}
    return bool(new) and (not tried or OBJECT in snapshot.busy)


def unwritten(stored: StoredState, wanted: StoredState) -> StoredState | None:
    """Return ``wanted`` if it has changes that must be written to the cluster, else None.

    The mere removal of an expired entry, such as a backoff, is not worth a write.
    """
    new = not wanted.backoffs.items() <= stored.backoffs.items()
    new |= not {*wanted.at_risk} <= {*stored.at_risk}
    new |= any(stored.moved.get(owner) != period for owner, period in wanted.moved.items())
    new |= not wanted.served.items() <= stored.served.items()
    return wanted if new or wanted.instances != stored.instances else None


def write(plan: Plan) -> tuple[WriteHolds, ...]:
    """Return an action that saves the plan's backoffs and other waiting states in the cluster.

    Returns an empty tuple if they have not changed.
    """
    if plan.memory.holds is None:
        return ()
    why = Reason("StatusChanged", "what waits for a time or for a decision has changed")
    backoffs = msgspec.json.encode(plan.holds.backoffs).decode() if plan.holds.backoffs else ""
    risks = msgspec.json.encode(plan.holds.at_risk).decode() if plan.holds.at_risk else ""
    moved = msgspec.json.encode(plan.holds.moved).decode() if plan.holds.moved else ""
    served = msgspec.json.encode(plan.holds.served).decode() if plan.holds.served else ""
    return (WriteHolds(why, plan.holds.instances, backoffs, risks, moved, served),)


def _with_state(snapshot: Snapshot, holds: StoredState) -> Snapshot:
    return msgspec.structs.replace(snapshot, approvals=msgspec.structs.replace(snapshot.approvals, holds=holds))
