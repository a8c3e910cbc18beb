"""Lets the later steps of a decision see the NodeClaim deletions that an earlier step has planned."""

from collections.abc import Iterable

from msgspec.structs import replace

from agent.core.backoff_updates import with_updated_backoffs
from agent.core.state.cluster import ClusterState
from agent.model.actions import Action, DeleteClaim
from agent.model.kubernetes import NodeClaim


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
