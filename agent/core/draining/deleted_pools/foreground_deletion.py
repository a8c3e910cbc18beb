"""Lets the foreground deletion of a NodePool finish before its nodes are drained."""

from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import POOL_DELETED
from agent.model.actions import (
    UnblockPoolDeletion,
    object_ref,
)
from agent.model.reasons import Reason


def unblock_pool_deletions(cluster: ClusterState) -> tuple[UnblockPoolDeletion, ...]:
    """Return an action for each deleted NodeClaim that blocks the deletion of its NodePool.

    Argo CD uses foreground deletion, in which the NodePool remains until its NodeClaims are gone. Meanwhile it launches
    nothing and cannot be created again: an apply only edits the dying object. So its deletion must not wait for the
    drains, which may need a new node of that very pool.
    """
    actions: list[UnblockPoolDeletion] = []
    for claim in cluster.snapshot.claims:
        if not claim.blocks_pool_deletion or claim.meta.deleted_at is None:
            continue
        pool = cluster.pool_of(claim)
        if pool is None or pool.meta.deleted_at is None or pool.meta.uid != claim.pool_uid:
            continue
        reason = Reason(POOL_DELETED, f"the deletion of NodePool {pool.name} does not wait for {claim.name}")
        actions.append(UnblockPoolDeletion(reason, object_ref(claim.meta), object_ref(pool.meta)))
    return tuple(actions)
