"""Suspends a drain that is stuck at a *cap*, so that pending pods can use its node.

The caps are the settings maxNodes and maxPricePerHour. A draining node counts against them, so no node is launched for
its own pods or for pending ones. A *suspended* drain evicts nothing, and its node accepts pods again. It resumes once
one of its own pods can move, or its deadline is near.

``drain.placements.capped`` has the keys of all pods that a cap denies a new node: the drain's own, and any others.
``drain.placements.unschedulable`` has a message for each of them.
"""

from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.draining import delay_warnings
from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.next_evictions import due_pods
from agent.core.draining.suspended_drains import is_drain_suspended, suspend_drain_step
from agent.core.lifecycle.cordoning.cordon_requests import CordonRequest
from agent.core.lifecycle.cordoning.cordons import is_drain_request_applied
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import is_cordoned_by_other
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.plan import Notice
from agent.model.reasons import Reason

_RESUME_BEFORE_DEADLINE: Final = timedelta(minutes=30)
_CONDITION_REASON: Final = "Reopened"
"""The reason that the NodeClaim's condition Drained shows during the suspension."""


def capped_pause_step(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> ReconcileResult | None:
    """Return the step that suspends the drain or keeps it suspended, or None if the drain goes on."""
    if not drain.placements.capped or not _may_suspend(cluster, claim, drain):
        return None
    stuck_pod = _pod_stuck_at_cap(cluster, drain)
    if stuck_pod is None:
        return None
    # A pending pod is needed only to begin the suspension. After the uncordon, that pod is no longer pending.
    if not is_drain_suspended(claim) and not _fits_capped_pending_pod(cluster, claim, drain):
        return None

    message = (
        f"the drain of node {drain.node.name} is paused until its own pods can run elsewhere; meanwhile, the node "
        "accepts pods that a capacity limit has kept pending"
    )
    step = suspend_drain_step(claim, Reason("DisruptionBlocked", message), _CONDITION_REASON)
    if not _has_suspension_taken_effect(cluster, claim, drain, step.cordon_request):
        return step  # the warning would not be true yet, and the pending write leads to another cycle
    return replace(step, notices=_warnings(cluster, drain, stuck_pod), next_at=_resume_at(drain))


def _may_suspend(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> bool:
    """Return whether the kind of drain, the time and the node's cordon allow a suspension."""
    is_demanded_by_user = drain.disruption.may_leave_pods_pending
    if drain.evicts_stranded_pods or drain.disruption.skips_graceful_drain or is_demanded_by_user:
        return False  # a node that is removed in any case takes no new pods
    now = cluster.snapshot.now
    resume_at = _resume_at(drain)
    is_too_early = now < drain.began_at + wait_timeout(cluster)
    is_too_late = resume_at is not None and now >= resume_at
    return not (is_too_early or is_too_late or is_cordoned_by_other(drain.node, claim))


def _has_suspension_taken_effect(
    cluster: ClusterState, claim: NodeClaim, drain: Drain, uncordon: CordonRequest
) -> bool:
    """Return whether the NodeClaim records the suspension, and the Node has lost its cordon and taint."""
    return is_drain_suspended(claim) and is_drain_request_applied(cluster, drain.node, uncordon)


def _pod_stuck_at_cap(cluster: ClusterState, drain: Drain) -> Pod | None:
    """Return one of the pods that are next to be evicted, if a cap denies all of them a new node; else None."""
    next_pods = [pod for pod in due_pods(cluster, drain) if needs_replacement_capacity(cluster, pod)]
    if next_pods and all(pod.key in drain.placements.capped for pod in next_pods):
        return next_pods[0]
    return None


def _fits_capped_pending_pod(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> bool:
    capped_pods = (pod for pod in cluster.unbound_pods if pod.key in drain.placements.capped)
    return any(pod_fits_node(cluster, pod, drain.node, claim.taints) for pod in capped_pods)


def _resume_at(drain: Drain) -> datetime | None:
    deadline = drain.disruption.deadline
    return None if deadline is None else deadline - _RESUME_BEFORE_DEADLINE


def _warnings(cluster: ClusterState, drain: Drain, stuck_pod: Pod) -> tuple[Notice, ...]:
    message = (
        "the drain is paused and the node accepts pods again, because its own pods cannot run elsewhere: "
        f"{drain.placements.unschedulable[stuck_pod.key]}"
    )
    blocker = DrainBlocker(message, overdue_at=drain.began_at)  # a time in the past, to warn at once
    return delay_warnings.drain_notices(cluster, drain, [blocker])
