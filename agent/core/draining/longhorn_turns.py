"""Breaks the deadlock of draining nodes that wait for each other's Longhorn replicas.

Longhorn allows a node's drain only if its volumes have a replica on a node that is not cordoned. If all nodes with a
volume's replicas are drained at once, as when they expire together, none of them can finish. Nothing is rebuilt either,
because the volume is healthy.

So one of these nodes is uncordoned, which lets the others finish. Its taint still keeps pods off. The nodes take turns,
because the first choice may not be the one that helps. ``termination`` asks ``has_turn`` in each cycle. Nothing is
stored: the turn follows from the time.
"""

from datetime import timedelta
from typing import Final

from agent.core.draining.drain_state import Drain
from agent.core.draining.drain_steps import DrainPlanner
from agent.core.draining.load_balancers import exclusion
from agent.core.draining.workloads.longhorn_replicas import is_protected_with_data
from agent.core.state.cluster import ClusterState
from agent.model.names import NodeName

FIRST_TURN: Final = timedelta(minutes=2)
"""How long Longhorn gets without help, and the length of the first turn. Each further turn is twice as long."""


def has_turn(cluster: ClusterState, drains: DrainPlanner, drain: Drain) -> bool:
    """Return whether this draining node is the one to be uncordoned for now."""
    return _waits_only_for_longhorn(cluster, drain) and _node_to_uncordon(cluster, drains) == drain.node.name


def _node_to_uncordon(cluster: ClusterState, drains: DrainPlanner) -> NodeName | None:
    """Return the node whose turn it is, or None if no node needs to be uncordoned."""
    stuck_drains = [drain for _, drain in sorted(drains.by_node.items()) if _waits_only_for_longhorn(cluster, drain)]
    if len(stuck_drains) <= 1:
        return None
    newest_began_at = max(drain.began_at for drain in stuck_drains)
    elapsed = max(cluster.snapshot.now - newest_began_at, timedelta())
    # In multiples of FIRST_TURN, turn 1 lasts from 1 to 2, turn 2 from 2 to 4, turn 3 from 4 to 8, and so on.
    turn = (elapsed // FIRST_TURN).bit_length()
    if turn == 0:
        return None
    return stuck_drains[turn % len(stuck_drains)].node.name


def _waits_only_for_longhorn(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether this is a healthy, empty node of Joinery's that may have a volume's last Longhorn replica."""
    disruption = drain.disruption
    # A node that is dead, or that EC2 reclaims within minutes, must not become the one that keeps the data.
    if disruption.claim is None or disruption.skips_graceful_drain or disruption.is_reclaimed:
        return False
    if drain.pods_to_move or drain.finishing_pods:
        return False
    # A partly retained node is kept for its data anyway.
    if drain.node.name in cluster.removals.partly_retained_nodes or not is_protected_with_data(
        cluster, drain.node.name
    ):
        return False
    # A node that stays in its load balancers still waits for more than Longhorn.
    return exclusion.exclusion_blocker(cluster, drain) is None
