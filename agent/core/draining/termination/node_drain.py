"""Taints and cordons the node of a deleted NodeClaim, and then evicts its pods by the rules of ``drain_steps``.

The taint keeps pods off. The cordon tells operators, such as Longhorn, that the node is being removed. Evictions begin
only when the Node shows the taint, or else replacement pods might land on it.
"""

from datetime import datetime
from enum import Enum, auto

from msgspec.structs import replace

from agent.core.draining import longhorn_turns
from agent.core.draining.deleted_pools.paused_drains import deleted_pool_pause_step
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
    """How a draining node is cut off. ``_cordon_request`` asks for it, and ``_is_ready_for_evictions`` checks it."""

    IN_LOAD_BALANCERS = auto()
    """Cordoned, not excluded. Its taint is joinery.sh/disrupting, because load balancers react to Karpenter's."""
    FULL = auto()
    """Cordoned, excluded from load balancers, and tainted with karpenter.sh/disrupted."""
    LONGHORN_TURN = auto()
    """As FULL, but not cordoned, so that Longhorn takes it for a node that stays.

    If all nodes with a volume's replicas were cordoned at once, they would wait for each other. So they take turns.
    """


def drain_step(cluster: ClusterState, drains: DrainPlanner, claim: NodeClaim, node: Node) -> ReconcileResult | None:
    """Return the step that cordons or drains a node whose instance still runs, or None if the drain is complete.

    Call this at most once for each node in a cycle, because ``drains.step`` counts the memory of the pods it evicts.
    """
    drain = drains.by_node[node.name]
    if (pause := _pause_step(cluster, claim, drain)) is not None:
        return pause  # it leaves the cordon as it is, unless it has its own request to lift it

    isolation = _desired_isolation(cluster, drains, drain)
    cordon_request = _cordon_request(node, isolation)
    if (deadline := _unrecorded_deadline(claim, drain)) is not None:
        record_deadline = BeginTermination(deletion_reason(claim), object_ref(claim.meta), deadline=deadline)
        return ReconcileResult((record_deadline,), cordon_request=cordon_request)
    if not _is_ready_for_evictions(node, isolation):
        return ReconcileResult(cordon_request=cordon_request)

    step = drains.step(drain)
    if step is None:
        return None  # the node stays cordoned and tainted
    # The taint keeps pods off by now, so this condition's time records since when kube-scheduler has avoided the node.
    actions = (*step.actions, *set_condition(claim, "Drained", "Unknown", "Draining"))
    return replace(step, actions=actions, cordon_request=cordon_request)


def _pause_step(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> ReconcileResult | None:
    """Return a step if the drain has to pause, which means that it evicts nothing, or None if it goes on."""
    if (step := not_ready_pause_step(cluster, drain)) is not None:
        return step  # the node is NotReady, and may recover
    if drain.disruption.waits_after_pool_deletion:
        step = deleted_pool_pause_step(cluster, claim, drain, due_pods(cluster, drain))
        if step is not None:
            return step  # its NodePool is deleted, and its pods have no other node
    return capped_drains.capped_pause_step(cluster, claim, drain)  # maxNodes or maxPricePerHour denies them a node


def _desired_isolation(cluster: ClusterState, drains: DrainPlanner, drain: Drain) -> _Isolation:
    if exclusion.exclusion_blocker(cluster, drain) is not None:
        return _Isolation.IN_LOAD_BALANCERS
    return _Isolation.LONGHORN_TURN if longhorn_turns.has_turn(cluster, drains, drain) else _Isolation.FULL


def _cordon_request(node: Node, isolation: _Isolation) -> CordonRequest:
    """Return the request. Its ``CordonState`` decides the exclusion, and with it the kind of taint."""
    reason = Reason("ClaimDeleted", f"node {node.name} is being drained")
    match isolation:
        case _Isolation.IN_LOAD_BALANCERS:
            return CordonRequest(CordonState.CORDONED, reason, wants_cordon=True, wants_taint=True)
        case _Isolation.FULL:
            return CordonRequest(CordonState.EXCLUDED, reason, wants_cordon=True, wants_taint=True)
        case _Isolation.LONGHORN_TURN:
            reason = Reason("ClaimDeleted", f"node {node.name} keeps its replicas while other nodes are removed")
            return CordonRequest(CordonState.EXCLUDED, reason, wants_cordon=False, wants_taint=True)


def _is_ready_for_evictions(node: Node, isolation: _Isolation) -> bool:
    match isolation:
        case _Isolation.IN_LOAD_BALANCERS:
            return node.is_disrupted and node.unschedulable  # it has either of the two taints, and the cordon
        case _Isolation.FULL | _Isolation.LONGHORN_TURN:
            # The taint is enough to keep pods off. The cordon comes and goes with Longhorn's turns.
            return node.has_taint(names.DISRUPTED_TAINT) and is_excluded(node)


def _unrecorded_deadline(claim: NodeClaim, drain: Drain) -> datetime | None:
    """Return the drain's deadline if it has yet to be written on the NodeClaim, else None.

    Later cycles read the deadline from that annotation, so one that may still go away is not written.
    """
    disruption = drain.disruption
    if disruption.policy.is_consolidation:
        return None  # it has a deadline only while something else sets one, such as the node's failure
    if disruption.waits_after_pool_deletion:
        return None  # it loses its deadline when one of its pods loses its target node
    if disruption.deadline == parse_time_annotation(claim.meta, names.TERMINATION_TIMESTAMP):
        return None
    return disruption.deadline
