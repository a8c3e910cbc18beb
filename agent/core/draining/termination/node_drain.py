"""Taints and cordons the node of a deleted NodeClaim, and then evicts its pods by the rules of ``drain_steps``.

Evictions begin only when the Node shows the taint, or else replacement pods might land on it. A drain that cannot make
progress is paused, or *suspended*: its node accepts pods again (see ``suspended_drains``).
"""

from datetime import datetime, timedelta

from msgspec.structs import replace

from agent.core.draining import delay_warnings, longhorn_turns
from agent.core.draining.deleted_pools.paused_drains import waiting_step
from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.drain_steps import DrainPlanner
from agent.core.draining.evictions.not_ready_pause import not_ready_pause_step
from agent.core.draining.load_balancers import exclusion
from agent.core.draining.load_balancers.targets import is_excluded
from agent.core.draining.next_evictions import due_pods
from agent.core.draining.suspended_drains import is_drain_suspended, suspend_drain_step
from agent.core.draining.termination.conditions import deletion_reason, set_condition
from agent.core.lifecycle.cordons import CordonRequest, CordonState, is_in_requested_state
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import is_cordoned_by_other
from agent.core.state.disruption_times import parse_time_annotation
from agent.model import names
from agent.model.actions import (
    BeginTermination,
    object_ref,
)
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.reasons import Reason

CORDON_BEFORE_DEADLINE = timedelta(minutes=30)
"""How long before its deadline a suspended drain resumes. See ``_suspension_step``."""


def drain_step(cluster: ClusterState, drains: DrainPlanner, claim: NodeClaim, node: Node) -> ReconcileResult | None:
    """Return the step that cordons or drains a node whose instance still runs, or None if the drain is complete.

    Call this at most once for each node in a cycle, because ``drains.step`` counts the memory of the pods it evicts.
    """
    drain = drains.by_node[node.name]
    if (pause := _pause_step(cluster, claim, drain)) is not None:
        return pause

    cordon_request = _cordon_request(cluster, drains, drain)
    if (deadline := _unrecorded_deadline(claim, drain)) is not None:
        record_deadline = BeginTermination(deletion_reason(claim), object_ref(claim.meta), deadline=deadline)
        return ReconcileResult((record_deadline,), cordon_request=cordon_request)
    if not _is_ready_for_evictions(node, cordon_request):
        return ReconcileResult(cordon_request=cordon_request)

    step = drains.step(drain)
    if step is None:
        return None
    # The time of this condition is read as the time of the cordon (``NodeDisruption.cordoned_at``). So it must not be
    # set before the check above has seen the cordon. Setting it also ends a suspension.
    actions = (*step.actions, *set_condition(claim, "Drained", "Unknown", "Draining"))
    return replace(step, actions=actions, cordon_request=cordon_request)


def _pause_step(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> ReconcileResult | None:
    """Return a step if the drain has to pause or be suspended, or None if it goes on."""
    step = not_ready_pause_step(cluster, drain)
    if step is None and drain.disruption.waits_after_pool_deletion:
        step = waiting_step(cluster, claim, drain, due_pods(cluster, drain))
    return step or _suspension_step(cluster, claim, drain)


def _cordon_request(cluster: ClusterState, drains: DrainPlanner, drain: Drain) -> CordonRequest:
    """Return how the draining node is to be tainted, cordoned and excluded from load balancers.

    The taint keeps pods off. The cordon tells operators, such as Longhorn, that the node is being removed.

    If all nodes with a Longhorn volume's replicas drain at once, they would wait for each other. So one of them *has
    the turn*: it is only tainted, and Longhorn takes it for a node that stays.
    """
    must_keep_traffic = exclusion.exclusion_blocker(cluster, drain) is not None
    state = CordonState.CORDONED if must_keep_traffic else CordonState.EXCLUDED
    is_uncordoned_for_longhorn = longhorn_turns.has_turn(cluster, drains, drain)
    activity = "keeps its replicas while other nodes are removed" if is_uncordoned_for_longhorn else "is being drained"
    reason = Reason("ClaimDeleted", f"node {drain.node.name} {activity}")
    return CordonRequest(state, reason, by_cordon=not is_uncordoned_for_longhorn, by_taint=True)


def _is_ready_for_evictions(node: Node, cordon_request: CordonRequest) -> bool:
    """Return whether the request has been applied to the Node, so that replacement pods do not land on it."""
    if cordon_request.state is CordonState.CORDONED:
        return node.is_disrupted and node.unschedulable
    return node.has_taint(names.DISRUPTED_TAINT) and is_excluded(node)


def _unrecorded_deadline(claim: NodeClaim, drain: Drain) -> datetime | None:
    """Return the drain's deadline if it has yet to be written on the NodeClaim, else None."""
    disruption = drain.disruption
    # These two kinds of deadline are not recorded, because they can go away. A consolidation has one only while
    # something else sets it, such as a node's failure. A deleted pool's node loses it when a pod loses its target node.
    if disruption.policy.is_consolidation or disruption.waits_after_pool_deletion:
        return None
    if disruption.deadline == parse_time_annotation(claim.meta, names.TERMINATION_TIMESTAMP):
        return None
    return disruption.deadline


def _suspension_step(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> ReconcileResult | None:
    """Return the step that uncordons a node whose drain is stuck at a cap, so that pending pods can use it.

    The caps are the settings maxNodes and maxPricePerHour. The node counts against them, so no node is launched
    for its own pods or for pending ones. The drain resumes once one of its own pods can move. Returns None if the
    drain is not stuck, or no pending pod needs the node.
    """
    now = cluster.snapshot.now
    node = drain.node
    stuck_pod = _pod_stuck_at_cap(cluster, drain)
    if stuck_pod is None or now < drain.began_at + wait_timeout(cluster) or is_cordoned_by_other(node, claim):
        return None

    resume_at = None
    if drain.disruption.deadline is not None:
        resume_at = drain.disruption.deadline - CORDON_BEFORE_DEADLINE
        if now >= resume_at:
            return None

    # A pending pod is needed only to begin the suspension. After the uncordon, that pod is no longer pending.
    pending_pods = (pod for pod in cluster.unbound_pods if pod.key in drain.placements.capped)
    pods_that_fit = (pod for pod in pending_pods if pod_fits_node(cluster, pod, node, claim.taints))
    if not is_drain_suspended(claim) and next(pods_that_fit, None) is None:
        return None

    reason = Reason(
        "DisruptionBlocked",
        (
            f"the drain of node {node.name} is paused until its own pods can run elsewhere; meanwhile, the node "
            "accepts pods that a capacity limit has kept pending"
        ),
    )
    step = suspend_drain_step(claim, reason, "Reopened")
    if step.actions or not is_in_requested_state(cluster, node, step.cordon_request):
        return step  # the node is not uncordoned yet, so the warning below would be untrue
    message = (
        "the drain is paused and the node accepts pods again, because its own pods cannot run elsewhere: "
        f"{drain.placements.unschedulable[stuck_pod.key]}"
    )
    blocker = DrainBlocker(message, overdue_at=drain.began_at)  # a time in the past, to warn at once
    return replace(step, notices=delay_warnings.drain_notices(cluster, drain, [blocker]), next_at=resume_at)


def _pod_stuck_at_cap(cluster: ClusterState, drain: Drain) -> Pod | None:
    """Return one of the pods that are next to be evicted, if a cap denies all of them a new node; else None."""
    if not drain.placements.capped:
        return None
    is_demanded_by_user = drain.disruption.may_leave_pods_pending
    if drain.evicts_stranded_pods or drain.disruption.skips_graceful_drain or is_demanded_by_user:
        return None  # a node that is removed in any case takes no new pods
    next_pods = [pod for pod in due_pods(cluster, drain) if needs_replacement_capacity(cluster, pod)]
    if next_pods and all(pod.key in drain.placements.capped for pod in next_pods):
        return next_pods[0]
    return None
