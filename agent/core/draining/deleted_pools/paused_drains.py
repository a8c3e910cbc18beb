"""Pauses the drain of a deleted NodePool's node while none of its pods can move.

* A drain that has begun is *suspended*. Its node stays cordoned, unless a pending pod needs it.
* One that has not is *postponed*, with its node uncordoned, if some pod has no prospect of another node.
* If its pods only wait for nodes that are launching, the drain begins, and so cordons the node. Otherwise the node
  could receive pods from the pool's other nodes, which would then have to move twice.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from agent.core.draining import delay_warnings
from agent.core.draining.deleted_pools.waiting_pods import deleted_pool_blockers, is_bare_pod
from agent.core.draining.drain_state import Drain, wait_timeout
from agent.core.draining.suspended_drains import suspend_drain_step
from agent.core.lifecycle.cordoning.cordon_requests import UNCHANGED, request_uncordon
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.reasons import Reason
from agent.model.times import earliest_after


def deleted_pool_pause_step(
    cluster: ClusterState, claim: NodeClaim, drain: Drain, due: Sequence[Pod]
) -> ReconcileResult | None:
    """Return the step that pauses the drain of a deleted NodePool's node, or None if the drain should go on.

    ``due`` are the pods that are next to be evicted. The drain pauses only if none of them has a node to go to.
    """
    blockers = deleted_pool_blockers(cluster, drain)
    if not blockers or _must_go_on(drain, due):
        return None
    reason = Reason(
        "DisruptionBlocked", f"the drain of node {drain.node.name} is paused until its pods can run elsewhere"
    )
    if _has_begun(claim, drain):
        step = _suspension(cluster, claim, drain, reason)
    elif _has_pod_without_prospect(drain):
        step = ReconcileResult(cordon_request=request_uncordon(reason))
    else:
        return None

    warn_at = delay_warnings.report_time(drain.began_at)
    overdue_at = drain.began_at + wait_timeout(cluster)
    next_at = earliest_after(cluster.snapshot.now, warn_at, overdue_at)
    return replace(step, notices=delay_warnings.drain_notices(cluster, drain, blockers), next_at=next_at)


def _must_go_on(drain: Drain, due: Sequence[Pod]) -> bool:
    if drain.disruption.deadline is not None:
        return True  # the node is removed in any case, as by EC2
    can_move_pod = any(is_active(pod) and pod.key in drain.placements.ready_targets for pod in due)
    # A released pod was taken out of its ReplicaSet, and serves until its replacement is ready (``hand_overs``).
    # Only a running drain then evicts it.
    return can_move_pod or any(pod.released_from for pod in drain.pods_to_move)


def _has_begun(claim: NodeClaim, drain: Drain) -> bool:
    # A drain's first step adds the condition Drained. Its status then says whether it runs, is suspended or is done.
    return drain.node.is_disrupted or claim.condition("Drained") is not None


def _has_pod_without_prospect(drain: Drain) -> bool:
    """Return whether no launch will help some pod: the plan finds it no node, or no controller would recreate it."""
    return any(pod.key in drain.placements.unschedulable or is_bare_pod(pod) for pod in drain.pods_to_move)


def _suspension(cluster: ClusterState, claim: NodeClaim, drain: Drain, reason: Reason) -> ReconcileResult:
    """Return the step that suspends a drain which has begun. It uncordons the node only if a pending pod needs it."""
    step = suspend_drain_step(claim, reason, condition_reason="AwaitingPlaces")
    if _fits_unschedulable_pod(cluster, claim, drain):
        return step
    # Without the cordon, the replacements of the pods that were just evicted would be scheduled back onto the node.
    return replace(step, cordon_request=UNCHANGED)


def _fits_unschedulable_pod(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> bool:
    """Return whether a pending pod for which the plan has found no node would fit on this one."""
    unschedulable_pods = (pod for pod in cluster.unbound_pods if pod.key in drain.placements.unschedulable)
    return any(pod_fits_node(cluster, pod, drain.node, claim.taints) for pod in unschedulable_pods)
