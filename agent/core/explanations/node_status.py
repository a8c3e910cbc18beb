"""Gives a node that Joinery launched its state in `joinery explain`, with the most important reason for that state.

``node_status`` has the precedence. A *candidate* is a node that disruption considers at all. *Headroom* is spare
capacity, which the plan reserves with placeholder pods. A *test node* checks a new AMI before other pods run on it.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from agent.core.disruption.methods.run_in_order import METHODS
from agent.core.disruption.separation.reporting import separated_pods
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.lifecycle.failed_launches import launch_error_message
from agent.core.lifecycle.nodepool_status import is_joinery_paused
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import read_disruption_reason
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode
from agent.model.kubernetes import Node, NodeClaim
from agent.model.plan import Placement, Plan

_PAUSED_MESSAGE: Final = "Joinery is paused; to continue: `joinery resume`"
_REASONS_STOPPED_BY_PAUSE: Final = frozenset(method.reason for method in METHODS if method.heeds_pause)


class NodeState(StrEnum):
    """The state of a node. The values are part of the JSON output."""

    FIXED = "Fixed"
    """Joinery did not launch the node, and does not manage it."""
    STARTING = "Starting"
    """It is not initialized yet."""
    STAYS = "Stays"
    """It is not being disrupted."""
    REMOVAL_BEGINS = "Goes"
    """This plan begins to disrupt it."""
    REMOVAL_BEGAN_EARLIER = "Leaving"
    BUILDER = "Builder"
    """It is no node, but an instance that prepares an AMI."""


class NodeStatus(NamedTuple):
    """A node's state, and why it is in that state."""

    state: NodeState
    message: str | None
    """None if only the disruption reasons can say why; see ``disruption_causes``."""


def node_status(
    cluster: ClusterState, plan: Plan, claim: NodeClaim, node: Node | None, candidate: Candidate | None
) -> NodeStatus:
    """Return the node's status. Its removal takes precedence over its start, and both over a reason to keep it."""
    placements = [
        placement
        for placement in plan.placements
        if placement.claim == claim.name or (node is not None and placement.node == node.name)
    ]
    return (
        _deletion_status(plan, claim)
        or _planned_removal_status(cluster, plan, claim)
        or _awaiting_replacement_status(claim)
        or _new_node_status(cluster, claim, placements)
        or NodeStatus(NodeState.STAYS, _why_node_stays(cluster, claim, node, placements, candidate))
    )


# A node that is being removed


def _deletion_status(plan: Plan, claim: NodeClaim) -> NodeStatus | None:
    """Return the status if the NodeClaim is deleted already."""
    if claim.meta.deleted_at is None:
        return None
    message = f"since {claim.meta.deleted_at:%H:%M:%S} UTC"
    if why_disrupted := _why_disruption_began(claim):
        message += f": {why_disrupted}"
    notices = [notice for notice in plan.notices if notice.name in {claim.name, claim.node_name}]
    if notices and notices[0].reason.message:
        message += f"; {notices[0].reason.message}"
    return NodeStatus(NodeState.REMOVAL_BEGAN_EARLIER, message)


def _planned_removal_status(cluster: ClusterState, plan: Plan, claim: NodeClaim) -> NodeStatus | None:
    """Return the status if this plan disrupts the node or deletes its NodeClaim."""
    removals = (action for action in plan.actions if isinstance(action, DisruptNode | DeleteClaim))
    removal = next((action for action in removals if action.claim.name == claim.name), None)
    if removal is None:
        return None
    reason = removal.reason
    # A command may plan as if Joinery were not paused. ``is_joinery_paused`` still sees the pause on the NodePools.
    waits_for_resume = reason.code in _REASONS_STOPPED_BY_PAUSE and is_joinery_paused(cluster.snapshot)
    if waits_for_resume and not _why_disruption_began(claim):  # a disruption that has begun continues
        return NodeStatus(NodeState.STAYS, f"{_PAUSED_MESSAGE}. After that, it is removed: {reason.message}")
    if isinstance(removal, DisruptNode) and removal.waits_for:
        return NodeStatus(NodeState.REMOVAL_BEGINS, f"{reason.message}; its replacement is launched first")
    return NodeStatus(NodeState.REMOVAL_BEGINS, reason.message or None)


def _awaiting_replacement_status(claim: NodeClaim) -> NodeStatus | None:
    """Return the status if the node's disruption has begun. Its NodeClaim is deleted once its replacement is ready."""
    if why_disrupted := _why_disruption_began(claim):
        return NodeStatus(NodeState.REMOVAL_BEGAN_EARLIER, f"it is waiting for its replacement: {why_disrupted}")
    return None


def _why_disruption_began(claim: NodeClaim) -> str:
    """Return the message that was stored on the NodeClaim when its disruption began, or "" if that has not begun."""
    reason = read_disruption_reason(claim)
    return reason.message if reason is not None else ""


# A node that is not being removed


def _new_node_status(cluster: ClusterState, claim: NodeClaim, placements: Sequence[Placement]) -> NodeStatus | None:
    """Return the status if the node is still starting, is being tested, or is about to get a separated replica."""
    if launch_error := launch_error_message(cluster, claim.name):
        return NodeStatus(NodeState.STARTING, f"EC2 has rejected its launch: {launch_error}")
    state = NodeState.STAYS if claim.is_true("Initialized") else NodeState.STARTING
    if claim.is_test_node:
        return NodeStatus(state, "its test has not ended yet")
    if separated_replicas := separated_pods(cluster, placements):
        pod = separated_replicas[0]
        message = f"pod {pod.key} is moving here, because all replicas of its Deployment run on node {pod.node_name}"
        return NodeStatus(state, message)
    if state is NodeState.STARTING:
        return NodeStatus(state, "it is not in use yet")
    return None


def _why_node_stays(
    cluster: ClusterState,
    claim: NodeClaim,
    node: Node | None,
    placements: Sequence[Placement],
    candidate: Candidate | None,
) -> str | None:
    """Return what keeps an initialized node regardless of any disruption reason, or None if nothing does."""
    if message := _why_pods_need_node(claim, placements, candidate):
        return message
    is_planned_with_pause = cluster.snapshot.configmap.paused
    if is_planned_with_pause:
        return _PAUSED_MESSAGE
    if candidate is None:
        return _why_no_candidate(cluster, claim, node)
    return None


def _why_pods_need_node(claim: NodeClaim, placements: Sequence[Placement], candidate: Candidate | None) -> str:
    """Return why the pods that the plan puts on the node prevent its disruption, or "" if they do not."""
    if not placements:
        return ""
    if request := claim.meta.annotations.get(names.BOOKED_FOR):
        return f"it is booked for ProvisioningRequest {request}, and cordoned until that request's pods are created"
    # ``candidate.headroom`` is the part of these placements that only reserves capacity, so the counts can be compared.
    has_only_headroom = candidate is not None and len(placements) <= len(candidate.headroom)
    if has_only_headroom:
        return ""  # headroom can be rescheduled
    others_text = f" (+{len(placements) - 1})" if len(placements) > 1 else ""
    return f"{min(placement.pod for placement in placements)}{others_text} needs it"


def _why_no_candidate(cluster: ClusterState, claim: NodeClaim, node: Node | None) -> str:
    """Return the most specific known cause for which disruption does not consider a node that gets no pod."""
    pool = cluster.pools_by_name.get(claim.pool) if claim.pool is not None else None
    if pool is None:
        return (
            f"its NodePool {claim.pool} no longer exists, so Joinery never replaces or consolidates the node; to "
            "remove the node, delete its NodeClaim"
        )
    if pool.faults:
        return f"NodePool {pool.name} cannot be used: {'; '.join(pool.faults)}"
    if node is not None and any(pod.nominated_node == node.name for pod in cluster.unbound_pods):
        return "a pod is about to be scheduled on it"
    return "another operation on the node is in progress"
