"""Returns the node of a deleted NodeClaim to its NodePool.

``node_steps`` asks this module first for each deleted NodeClaim, before it drains the node. A node returns if a user
annotates the NodeClaim with joinery.sh/undo, if Joinery cancels its own drain, or if its deleted NodePool exists again.

A deletion cannot be undone, and a node with a deleted NodeClaim counts as terminating everywhere. So a new NodeClaim
adopts the instance. The old one stays until the new one owns the node, so that its record of the node's data applies
throughout. This takes several cycles, each of which finds the ``_Stage`` again from the cluster's state.
"""

from datetime import datetime
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from agent.core.draining.drain_cancellation import why_cancel_drain
from agent.core.draining.undoable_deletions import can_undo_deletion
from agent.core.lifecycle.cordoning.cordon_requests import request_uncordon
from agent.core.lifecycle.orphaned_instances import rebuilt_claim
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import (
    AdoptMachine,
    RemoveFinalizer,
    StampClaim,
    object_ref,
)
from agent.model.ec2 import Instance
from agent.model.kubernetes import Node, NodeClaim, NodePool
from agent.model.reasons import Reason

UNDONE_BY_JOINERY: Final = "saving"
"""The value of the annotation joinery.sh/undo when Joinery itself cancels a disruption. A user writes "true".

It is stored on NodeClaims and read by later processes, so do not change it.
"""
_NOT_INHERITED: Final = {
    names.BLOCKED_BY_DATA_UNTIL,
    names.LAUNCH_INTENT,
    names.LAUNCHED_FOR_PODS,
    names.REPLACED_BY,
    names.TERMINATION_TIMESTAMP,
    names.UNDO_DELETION,
}
"""Annotations about the old NodeClaim's own launch or deletion, which the node's new NodeClaim must not get."""


class _Cause(Enum):
    """Why a node returns."""

    USER_UNDID_DELETION = auto()
    JOINERY_CANCELLED_DRAIN = auto()
    POOL_RECREATED = auto()


class _Stage(Enum):
    """How far the return of a node with a ``_Cause`` has come."""

    NOT_ELIGIBLE = auto()
    """The node cannot return, and no new NodeClaim has been requested."""
    NEEDS_NEW_CLAIM = auto()
    NEW_CLAIM_REQUESTED = auto()
    """The new NodeClaim is still being created, so it has no UID yet."""
    NEW_CLAIM_CREATED = auto()
    """The old NodeClaim is released as soon as the new one has registered the node."""


def return_to_pool(cluster: ClusterState, claim: NodeClaim) -> ReconcileResult | None:
    """Return the next step in the return of a deleted NodeClaim's node, or None if the node does not return."""
    pool = cluster.pool_of(claim)
    node = cluster.node_of(claim)
    instance = cluster.instance_of_claim(claim)
    if pool is None or node is None or instance is None:
        return None

    # The annotation comes first, then the cancellation that sets it, and only then a recreated pool.
    if cause := _annotated_cause(claim):
        return _next_step(cluster, claim, node, instance, pool, cause)
    if cancellation := _cancellation_action(cluster, claim, node):
        return ReconcileResult((cancellation,))
    if _is_pool_recreated(claim, pool):
        return _next_step(cluster, claim, node, instance, pool, _Cause.POOL_RECREATED)
    return None


def _next_step(
    cluster: ClusterState, claim: NodeClaim, node: Node, instance: Instance, pool: NodePool, cause: _Cause
) -> ReconcileResult | None:
    reason = Reason("Adopted", f"node {node.name} is not removed, because {_describe(cause, pool)}")
    match _find_stage(cluster, claim, node, instance, cause):
        case _Stage.NOT_ELIGIBLE:
            return None
        case _Stage.NEEDS_NEW_CLAIM:
            new_claim = rebuilt_claim(cluster, instance, node, _inherited_annotations(claim, cause))
            step = ReconcileResult((AdoptMachine(reason, instance.id, new_claim),))
        case _Stage.NEW_CLAIM_REQUESTED:
            step = ReconcileResult()
        case _Stage.NEW_CLAIM_CREATED:
            step = release_if_superseded(cluster, claim) or ReconcileResult()
    return replace(step, cordon_request=request_uncordon(reason))


def _annotated_cause(claim: NodeClaim) -> _Cause | None:
    undo = claim.meta.annotations.get(names.UNDO_DELETION)
    if undo == "true":
        return _Cause.USER_UNDID_DELETION
    return _Cause.JOINERY_CANCELLED_DRAIN if undo == UNDONE_BY_JOINERY else None


def _cancellation_action(cluster: ClusterState, claim: NodeClaim, node: Node) -> StampClaim | None:
    """Return the action that records the cancellation of the node's drain, or None if the drain goes on.

    The action only sets the annotation, which a later cycle reads as the ``_Cause``. Without that record, a return that
    is half done would turn into a drain again as soon as the reason for the cancellation ended.
    """
    if can_undo_deletion(cluster, claim) and (why_cancelled := why_cancel_drain(cluster, claim)):
        reason = Reason("DisruptionBlocked", f"node {node.name} is no longer being removed: {why_cancelled}")
        return StampClaim(reason, object_ref(claim.meta), {names.UNDO_DELETION: UNDONE_BY_JOINERY})
    return None


def _is_pool_recreated(claim: NodeClaim, pool: NodePool) -> bool:
    records_pool_uid = claim.pool_uid != ""
    return records_pool_uid and claim.pool_uid != pool.meta.uid


def _describe(cause: _Cause, pool: NodePool) -> str:
    if cause is _Cause.POOL_RECREATED:
        return f"NodePool {pool.name}, which was deleted, now exists again"
    return f"the annotation {names.UNDO_DELETION} cancels its deletion; it returns to NodePool {pool.name}"


def _find_stage(cluster: ClusterState, claim: NodeClaim, node: Node, instance: Instance, cause: _Cause) -> _Stage:
    new_claim = cluster.once(_adopting_claims).get(instance.id)
    if new_claim is not None:
        return _Stage.NEW_CLAIM_CREATED if new_claim.uid else _Stage.NEW_CLAIM_REQUESTED
    if not can_undo_deletion(cluster, claim):
        return _Stage.NOT_ELIGIBLE
    if cause is _Cause.POOL_RECREATED and node.name not in cluster.removals.retained_nodes:
        return _Stage.NOT_ELIGIBLE  # only a node whose drain is held back returns with its pool
    return _Stage.NEEDS_NEW_CLAIM


def _inherited_annotations(claim: NodeClaim, cause: _Cause) -> dict[str, str]:
    """Return the new NodeClaim's annotations: the record of the node's data, its target groups and its protections."""
    annotations = {key: value for key, value in claim.meta.annotations.items() if key not in _NOT_INHERITED}
    if cause is _Cause.USER_UNDID_DELETION:
        annotations[names.DO_NOT_DISRUPT] = "true"  # or the node would be disrupted again for the same reason
    return annotations


def release_if_superseded(cluster: ClusterState, claim: NodeClaim) -> ReconcileResult | None:
    """Return the step that removes a deleted NodeClaim's finalizer because another one now owns its node, or None.

    If a NodePool is deleted again while it takes its nodes back, a node has several deleted NodeClaims. Only one of
    them may drain it.
    """
    node = cluster.node_of(claim)
    if node is None:
        return None
    owner = cluster.once(_owning_claims).get(node.name)
    if owner is None or owner.name == claim.name or names.TERMINATION_FINALIZER not in claim.meta.finalizers:
        return None
    reason = Reason("Adopted", f"NodeClaim {owner.name} has taken over node {owner.node_name}")
    return ReconcileResult((RemoveFinalizer(reason=reason, claim=object_ref(claim.meta)),))


def _owning_claims(cluster: ClusterState) -> dict[str, NodeClaim]:
    """Return the NodeClaim that owns each node, by node name: one that is not deleted, or else the newest."""

    def precedence(claim: NodeClaim) -> tuple[bool, datetime, str]:
        return claim.meta.deleted_at is None, claim.meta.created_at or cluster.snapshot.now, claim.name

    owners: dict[str, NodeClaim] = {}
    for claim in sorted(cluster.snapshot.claims, key=precedence):  # the last one for a node wins
        has_finalizer = names.TERMINATION_FINALIZER in claim.meta.finalizers
        if claim.node_name and has_finalizer and cluster.node_of(claim) is not None:
            owners[str(claim.node_name)] = claim
    return owners


def _adopting_claims(cluster: ClusterState) -> dict[str, NodeClaim]:
    """Return the NodeClaims that were created to adopt an existing instance and are not deleted, by instance ID."""
    return {
        claim.meta.annotations[names.ADOPTED_INSTANCE]: claim
        for claim in cluster.snapshot.claims
        if claim.meta.deleted_at is None and names.ADOPTED_INSTANCE in claim.meta.annotations
    }
