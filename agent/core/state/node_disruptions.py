"""Says why a node is being removed, how far that has come, and by when it must be done.

A removal can begin in many ways: Joinery disrupts the node, EC2 interrupts it, or somebody deletes its NodeClaim, its
Node or its NodePool. Each leaves different conditions and annotations. This module turns them into one value, a
``NodeDisruption``. Drains, budgets and reports read that value, and never the conditions and annotations themselves.

``disruption_policies`` says what follows from each reason, and ``disruption_times`` reads the individual times.

A removal has two steps. First the NodeClaim has the condition DisruptionReason, and waits for its replacements. Then
it is deleted, and the node is drained. A fixed worker, which is a node that Joinery did not launch, has no NodeClaim;
`joinery replace` labels it instead.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from enum import Enum, auto
from typing import Final

import msgspec

from agent.core.state import node_health
from agent.core.state.cordon_annotations import CordonReason, cordon_time_for
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.disruption_policies import DELETED, POOL_DELETED, REPLACED, DisruptionPolicy, policy_of
from agent.core.state.disruption_times import (
    drain_began_at,
    earliest,
    ec2_deadline_of,
    grace_period_end_of,
    parse_time_annotation,
    repair_deadline_of,
)
from agent.model import names
from agent.model.ec2 import Instance
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, NodeClaim, NodePool, Pod
from agent.model.reasons import Reason

SPOT_NOTICE: Final = timedelta(seconds=150)
"""The length of a spot interruption notice: EC2's two minutes, plus a margin for clock skew."""


class _DrainMode(Enum):
    """Whether a drain waits for capacity. That can change while it runs, whereas the reason for the removal stays."""

    ORDINARY = auto()
    """Pods are evicted as other nodes can take them, until terminationGracePeriod ends."""
    DEMANDED = auto()
    """The user has demanded the removal, so pods are evicted even if they then stay Pending."""
    WAITS_AFTER_POOL_DELETION = auto()
    """The NodePool was deleted, perhaps by mistake, so the drain waits for capacity elsewhere."""


class NodeDisruption(msgspec.Struct, frozen=True):
    """The state of a node's removal.

    It is in one of three phases:

    * Waiting: ``drain_started_at`` is None. The replacements are not ready, or the fixed worker is not cordoned.
    * Drain begun: ``drain_started_at`` is set, but ``cordoned_at`` is None, so pods may still arrive.
    * Cordoned: both are set.
    """

    claim: NodeClaim | None
    """None for a fixed worker."""
    reason: Reason
    drain_started_at: datetime | None
    """When the drain began. None while the node still waits for its replacements."""
    deadline: datetime | None = None
    """When the drain ends even if pods remain. None if it may take any time."""
    skips_graceful_drain: bool = False
    """Whether to skip the graceful drain, because the node is dead or is a test node without users' pods."""
    is_reclaimed: bool = False
    """Whether EC2 takes the instance away within ``SPOT_NOTICE``."""
    may_leave_pods_pending: bool = False
    """Whether pods are evicted even if no other node can take them. It can be True although the policy's is not."""
    cordoned_at: datetime | None = None
    """Since when kube-scheduler certainly binds no more pods to the node. None if it still may."""
    waits_after_pool_deletion: bool = False
    """Whether the drain waits for capacity elsewhere, because the NodePool was deleted. See ``deleted_pools``."""

    @property
    def policy(self) -> DisruptionPolicy:
        return policy_of(self.reason.code)

    @property
    def is_consolidation_without_deadline(self) -> bool:
        """Whether the node is removed only for consolidation, and nothing has given it a deadline since."""
        return self.policy.is_consolidation and self.deadline is None

    def for_retained_node(self, node: Node) -> NodeDisruption:
        """Return a copy for a deleted Node whose instance keeps running because it has data.

        Its other pods are still evicted, but only as they find capacity elsewhere, and without a deadline.
        """
        drain_started_at = self.drain_started_at
        if drain_started_at is not None and node.meta.deleted_at is not None:
            drain_started_at = max(drain_started_at, node.meta.deleted_at)
        return msgspec.structs.replace(
            self,
            drain_started_at=drain_started_at,
            deadline=None,
            may_leave_pods_pending=False,
            cordoned_at=parse_time_annotation(node.meta, names.CORDONED_AT),
        )

    @classmethod
    def of_claim(
        cls,
        snapshot: Snapshot,
        claim: NodeClaim,
        node: Node | None,
        instance: Instance | None,
        pool: NodePool | None,
        pods: Iterable[Pod],
    ) -> NodeDisruption:
        """Return the state of a NodeClaim that is being disrupted or is deleted. ``pods`` are those on its node."""
        is_pool_gone = _is_owner_pool_gone(claim, pool)
        reason = _removal_reason(claim, is_pool_gone=is_pool_gone)
        policy = policy_of(reason.code)
        # A user's demand, such as deleting the Node, ends the wait that follows the deletion of the NodePool.
        if _is_removal_demanded(snapshot, claim, node, pool, policy, is_pool_gone=is_pool_gone):
            mode = _DrainMode.DEMANDED
        elif is_pool_gone and not node_health.is_under_repair(claim):
            mode = _DrainMode.WAITS_AFTER_POOL_DELETION
        else:
            mode = _DrainMode.ORDINARY

        ec2_deadline = ec2_deadline_of(claim, snapshot.now)

        # A test node's taint does not keep off a pod that tolerates every taint, so its pods have to be checked.
        is_unused_test_node = claim.is_test_node and not _runs_user_pod(claim, pods)
        return cls(
            claim=claim,
            reason=reason,
            drain_started_at=drain_began_at(claim),
            deadline=_drain_deadline(snapshot, claim, node, reason, mode, ec2_deadline=ec2_deadline),
            skips_graceful_drain=_is_out_of_service(claim, node, instance) or is_unused_test_node,
            is_reclaimed=ec2_deadline is not None and ec2_deadline - snapshot.now <= SPOT_NOTICE,
            may_leave_pods_pending=mode is _DrainMode.DEMANDED,
            cordoned_at=_cordoned_at(claim),
            waits_after_pool_deletion=mode is _DrainMode.WAITS_AFTER_POOL_DELETION,
        )

    @classmethod
    def of_fixed_worker(cls, node: Node) -> NodeDisruption:
        """Return the state of a fixed worker that `joinery replace` has labeled. Its drain begins with the cordon."""
        cordoned_at = cordon_time_for(node, None, CordonReason.DRAIN) if node.unschedulable else None
        return cls(
            claim=None,
            reason=Reason(REPLACED, f"joinery replace drains node {node.name}"),
            drain_started_at=cordoned_at,
            skips_graceful_drain=node.ready != "True",
            cordoned_at=cordoned_at,
        )


# Why and how the node is removed


def read_disruption_reason(claim: NodeClaim) -> Reason | None:
    """Return the reason in the NodeClaim's DisruptionReason condition, or None if Joinery is not disrupting it."""
    condition = claim.condition("DisruptionReason")
    if condition is None or condition.status != "True":
        return None
    return Reason(condition.reason, condition.message)


def _removal_reason(claim: NodeClaim, *, is_pool_gone: bool) -> Reason:
    disruption_reason = read_disruption_reason(claim)
    if disruption_reason is not None:
        return disruption_reason
    # Kubernetes' garbage collector has deleted such a NodeClaim. Taking that for a user's decision to remove this node
    # could lose the node's data.
    if is_pool_gone:
        return Reason(POOL_DELETED, f"NodePool {claim.pool} was deleted")
    return Reason(DELETED, f"NodeClaim {claim.name} was deleted")


def _is_owner_pool_gone(claim: NodeClaim, pool: NodePool | None) -> bool:
    """Return whether the NodePool that owned the NodeClaim is deleted. ``pool`` is the current one of that name."""
    if pool is None:
        return claim.pool is not None
    if claim.pool is not None and pool.meta.deleted_at is not None:
        return True
    # A GitOps tool may have created a new pool of the same name already.
    are_uids_known = bool(claim.pool_uid and pool.meta.uid)
    return are_uids_known and claim.pool_uid != pool.meta.uid


def _is_removal_demanded(
    snapshot: Snapshot,
    claim: NodeClaim,
    node: Node | None,
    pool: NodePool | None,
    policy: DisruptionPolicy,
    *,
    is_pool_gone: bool,
) -> bool:
    """Return whether the user has demanded the node's removal, even if its pods then stay Pending."""
    is_node_deleted = node is not None and node.meta.deleted_at is not None
    if policy.may_leave_pods_pending or is_node_deleted:
        return True
    # With the setting terminateFirst, a node is removed first if its replacement needs the node's *slot*: its place
    # within a static pool's limit of nodes, or in a capacity reservation.
    may_terminate_first = snapshot.settings.terminate_first and not policy.is_consolidation
    if may_terminate_first and not is_pool_gone and why_replacement_needs_slot(claim, pool):
        return True
    # The pool may have been scaled to zero, or entered its closed hours, after the drain began for another reason.
    return pool is not None and (pool.replicas == 0 or launches_resume_at(pool, snapshot.now) is not None)


def why_replacement_needs_slot(claim: NodeClaim, pool: NodePool | None) -> str:
    """Return why a replacement may be able to launch only after this node is gone, or "" if nothing suggests that."""
    if pool is not None and pool.replicas is not None:
        node_limit = pool.limits.get("nodes")
        if node_limit is not None and node_limit <= pool.replicas:
            return f"NodePool {pool.name} is at its limit of nodes"
    labels = claim.meta.labels
    if labels.get(names.CAPACITY_TYPE) == "reserved" and names.RESERVATION in labels:
        return f"capacity reservation {labels[names.RESERVATION]} is full"
    return ""


def _is_out_of_service(claim: NodeClaim, node: Node | None, instance: Instance | None) -> bool:
    """Return whether the node fails a status check, is not Ready, or is stopped or terminated. It may come back."""
    if names.FAILED_STATUS_CHECK in claim.meta.annotations:
        return True
    if node is not None and node.ready != "True":
        return True
    return instance is not None and instance.state not in {"pending", "running"}


def _runs_user_pod(claim: NodeClaim, pods: Iterable[Pod]) -> bool:
    """Return whether a test node runs a pod other than the test's own and those that every node has."""
    for pod in pods:
        is_test_pod = pod.meta.name.startswith(claim.name)  # `joinery try` names its pods after the NodeClaim
        if not (is_test_pod or pod.is_tied_to_node or pod.is_finished):
            return True
    return False


# Times and deadlines


def _cordoned_at(claim: NodeClaim) -> datetime | None:
    """Return the time of the Drained condition, which dates the cordon, or None if it is missing or False.

    False means that the drain is suspended (see ``suspended_drains``).
    """
    drained = claim.condition("Drained")
    if drained is None or drained.status == "False":
        return None
    return drained.last_transition


def _drain_deadline(
    snapshot: Snapshot,
    claim: NodeClaim,
    node: Node | None,
    reason: Reason,
    mode: _DrainMode,
    *,
    ec2_deadline: datetime | None,
) -> datetime | None:
    """Return when the drain ends even if pods remain, or None. That is the earliest of three deadlines.

    1. EC2's, for maintenance or an interruption. It always applies.
    2. That of a repair, if the node is due for one. It applies whatever the drain's reason is.
    3. The NodeClaim's own (``termination_deadline_of``). The deletion of the NodePool suspends or postpones it.
    """
    if mode is _DrainMode.WAITS_AFTER_POOL_DELETION:
        own_deadline = None  # ``deleted_pools`` applies terminationGracePeriod later, once all pods can be rescheduled
    elif reason.code == POOL_DELETED and node is not None:
        # The NodeClaim was deleted together with its NodePool, and the user may delete the Node only days later.
        own_deadline = termination_deadline_of(claim, grace_restarted_at=node.meta.deleted_at)
    else:
        own_deadline = termination_deadline_of(claim)
    return earliest(ec2_deadline, repair_deadline_of(snapshot, claim, node), own_deadline)


def termination_deadline_of(claim: NodeClaim, *, grace_restarted_at: datetime | None = None) -> datetime | None:
    """Return the NodeClaim's own deadline for its drain, or None if it has none. The first case that applies decides.

    1. Consolidation has none, unless EC2 has interrupted the instance.
    2. The time in the termination-timestamp annotation, which is never extended.
    3. The end of terminationGracePeriod, counted from the start of the drain or from ``grace_restarted_at``, whichever
       ends later.
    """
    reason = read_disruption_reason(claim)
    if reason is not None and policy_of(reason.code).is_consolidation and claim.interruption is None:
        return None  # saving money never justifies forcing pods off a node
    annotated_deadline = parse_time_annotation(claim.meta, names.TERMINATION_TIMESTAMP)
    if annotated_deadline is not None:
        return annotated_deadline

    grace_end = grace_period_end_of(claim)
    if grace_end is None or grace_restarted_at is None or claim.termination_grace_seconds is None:
        return grace_end
    return max(grace_end, grace_restarted_at + timedelta(seconds=claim.termination_grace_seconds))
