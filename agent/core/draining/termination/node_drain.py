"""Taints and cordons the node of a deleted NodeClaim, and then evicts its pods by the rules of ``drain_steps``.

The taint keeps pods off. The cordon tells operators, such as Longhorn, that the node is being removed. Evictions begin
only when the Node shows the taint, or else replacement pods might land on it.
"""

from datetime import datetime
from enum import Enum, auto

from msgspec.structs import replace

from agent.core.draining import longhorn_turns
from agent.core.draining.deleted_pools.paused_drains import waiting_step
from agent.core.draining.drain_state import Drain
from agent.core.draining.drain_steps import DrainPlanner
from agent.core.draining.evictions.not_ready_pause import not_ready_pause_step
from agent.core.draining.load_balancers import exclusion
from agent.core.draining.load_balancers.targets import is_excluded
from agent.core.draining.next_evictions import due_pods
from agent.core.draining.termination import capped_drains
from agent.core.draining.termination.conditions import deletion_reason, set_condition
from agent.core.lifecycle.cordoning.cordon_requests import CordonRequest, CordonState
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_times import parse_time_annotation
from agent.model import names
from agent.model.actions import (
    BeginTermination,
    object_ref,
)
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import Reason


class _Isolation(Enum):
    """How a draining node is cut off. It is tainted in each case."""

    IN_LOAD_BALANCERS = auto()
    """Cordoned, but it has to keep its traffic for now."""
    FULL = auto()
    """Cordoned, and excluded from load balancers."""
    LONGHORN_TURN = auto()
    """Excluded, but not cordoned, so that Longhorn takes it for a node that stays.

    If all nodes with a volume's replicas were cordoned at once, they would wait for each other. So they take turns.
    """


def drain_step(cluster: ClusterState, drains: DrainPlanner, claim: NodeClaim, node: Node) -> ReconcileResult | None:
    """Return the step that cordons or drains a node whose instance still runs, or None if the drain is complete.

    Call this at most once for each node in a cycle, because ``drains.step`` counts the memory of the pods it evicts.
    """
    drain = drains.by_node[node.name]
    if (pause := _pause_step(cluster, claim, drain)) is not None:
        return pause

    isolation = _desired_isolation(cluster, drains, drain)
    cordon_request = _cordon_request(node, isolation)
    if (deadline := _unrecorded_deadline(claim, drain)) is not None:
        record_deadline = BeginTermination(deletion_reason(claim), object_ref(claim.meta), deadline=deadline)
        return ReconcileResult((record_deadline,), cordon_request=cordon_request)
    if not _is_ready_for_evictions(node, isolation):
        return ReconcileResult(cordon_request=cordon_request)

    step = drains.step(drain)
    if step is None:
        return None
    # The Node shows the taint by now, so this condition's time serves as ``NodeDisruption.cordoned_at``.
    actions = (*step.actions, *set_condition(claim, "Drained", "Unknown", "Draining"))
    return replace(step, actions=actions, cordon_request=cordon_request)


def _pause_step(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> ReconcileResult | None:
    """Return a step if the drain has to pause, which means that it evicts nothing, or None if it goes on."""
    step = not_ready_pause_step(cluster, drain)
    if step is None and drain.disruption.waits_after_pool_deletion:
        step = waiting_step(cluster, claim, drain, due_pods(cluster, drain))
    return capped_drains.suspension_step(cluster, claim, drain) if step is None else step


def _desired_isolation(cluster: ClusterState, drains: DrainPlanner, drain: Drain) -> _Isolation:
    if exclusion.exclusion_blocker(cluster, drain) is not None:
        return _Isolation.IN_LOAD_BALANCERS
    return _Isolation.LONGHORN_TURN if longhorn_turns.has_turn(cluster, drains, drain) else _Isolation.FULL


def _cordon_request(node: Node, isolation: _Isolation) -> CordonRequest:
    reason = Reason("ClaimDeleted", f"node {node.name} is being drained")
    match isolation:
        case _Isolation.IN_LOAD_BALANCERS:
            return CordonRequest(CordonState.CORDONED, reason, by_cordon=True, by_taint=True)
        case _Isolation.FULL:
            return CordonRequest(CordonState.EXCLUDED, reason, by_cordon=True, by_taint=True)
        case _Isolation.LONGHORN_TURN:
            reason = Reason("ClaimDeleted", f"node {node.name} keeps its replicas while other nodes are removed")
            return CordonRequest(CordonState.EXCLUDED, reason, by_cordon=False, by_taint=True)


def _is_ready_for_evictions(node: Node, isolation: _Isolation) -> bool:
    match isolation:
        case _Isolation.IN_LOAD_BALANCERS:
            # Load balancers drop a node with DISRUPTED_TAINT, so this one gets another. ``is_disrupted`` covers both.
            return node.is_disrupted and node.unschedulable
        case _Isolation.FULL | _Isolation.LONGHORN_TURN:
            # The cordon is not required, because it comes and goes with the turns.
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
