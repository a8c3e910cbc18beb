"""Finds the nodes that count against their NodePool's disruption budgets.

As in Karpenter, those are the nodes that are being removed or are NotReady. Joinery adds exceptions, so that one node
that cannot be removed does not freeze its whole pool. Each node that may count has exactly one ``BudgetState``, and
``ignored_states`` says which states a reason for disruption does not count.
"""

from collections import Counter, defaultdict
from enum import IntEnum, auto

import msgspec

from agent.core.disruption_blockers.candidates import STUCK_NODE_TIMEOUT
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.draining.waiting_drains import is_exempt_from_budgets, is_exempt_from_repair_budget
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import Urgency, policy_of
from agent.core.state.node_health import is_long_unready, is_under_repair
from agent.model.kubernetes import NodeClaim
from agent.model.names import PoolName
from agent.model.reasons import ReasonCode


class BudgetState(IntEnum):
    """Why a node counts against budgets."""

    BEING_REMOVED = auto()
    """It is being removed, and is in neither of the next two states."""
    STUCK_DRAINING = auto()
    """Its drain has lasted for ``STUCK_NODE_TIMEOUT``, and is not a repair."""
    AWAITING_PODS = auto()
    """Its drain only waits, as for the deadline of its protected pods. It is not stuck yet."""
    UNREADY = auto()
    """It is NotReady, and is not being removed."""
    LONG_UNREADY = auto()
    """Like ``UNREADY``, but for long enough to be repaired."""


def ignored_states(reason: ReasonCode, *, is_ready: bool) -> set[BudgetState]:
    """Return the states that do not count against the disruption of a Ready or NotReady node for this reason."""
    policy = policy_of(reason)
    ignored: set[BudgetState] = set()
    if policy.ignores_stuck_drains:
        ignored.add(BudgetState.STUCK_DRAINING)
    if policy.urgency is Urgency.REPAIR:
        # A repair cannot wait for other nodes' pods, and NotReady nodes would block their own repair.
        ignored |= {BudgetState.AWAITING_PODS, BudgetState.UNREADY, BudgetState.LONG_UNREADY}
    # Repairs stop if too large a share of a pool is unhealthy. That limit shapes the budget for empty nodes:
    # * Removing a Ready one raises the share. So NotReady nodes count, but only until they are due for repair.
    # * Removing a NotReady one would evade the limit. So in that case all NotReady nodes count.
    if policy.budget_reason == "Empty" and is_ready:
        ignored.add(BudgetState.LONG_UNREADY)
    return ignored


class PoolUsage(msgspec.Struct):
    """The nodes of one NodePool, as its budgets count them."""

    total: int = 0
    """Its initialized nodes, of which percentages are taken."""
    count_by_state: Counter[BudgetState] = msgspec.field(default_factory=Counter)
    stuck_node: str = ""
    """For messages: the first node that has counted for ``STUCK_NODE_TIMEOUT``, or "" if none has."""


def usage_by_pool(cluster: ClusterState) -> defaultdict[PoolName, PoolUsage]:
    """Return the usage of each pool. For a pool without nodes, it is empty."""
    usages: defaultdict[PoolName, PoolUsage] = defaultdict(PoolUsage)
    for claim in cluster.snapshot.claims:
        if claim.pool is None or not claim.is_true("Initialized") or claim.is_true("InstanceTerminating"):
            continue
        usage = usages[claim.pool]
        usage.total += 1
        state = _state_of(cluster, claim)
        if state is None:
            continue
        usage.count_by_state[state] += 1
        if not usage.stuck_node and _is_stuck(cluster, claim):
            node = cluster.node_of(claim)
            usage.stuck_node = node.name if node is not None else claim.name
    return usages


def _state_of(cluster: ClusterState, claim: NodeClaim) -> BudgetState | None:
    """Return the state of the NodeClaim's node, or None if it counts against no budget."""
    if is_exempt_from_budgets(cluster, claim):
        return None  # its drain may go on waiting without harm, for example for a Job to finish
    if _is_being_removed(cluster, claim):
        return _state_of_removal(cluster, claim)

    node = cluster.node_of(claim)
    if node is None or node.ready == "True":
        return None
    if find_data_blocker(cluster, node) is not None:
        return None  # its data blocks its repair until the user acts, which must not freeze the whole pool
    return BudgetState.LONG_UNREADY if is_long_unready(node, cluster.snapshot.now) else BudgetState.UNREADY


def _state_of_removal(cluster: ClusterState, claim: NodeClaim) -> BudgetState:
    if _is_stuck(cluster, claim):
        is_draining = claim.meta.deleted_at is not None
        return BudgetState.STUCK_DRAINING if is_draining and not is_under_repair(claim) else BudgetState.BEING_REMOVED
    if is_exempt_from_repair_budget(cluster, claim):
        return BudgetState.AWAITING_PODS
    return BudgetState.BEING_REMOVED


def _is_being_removed(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's node is being disrupted or deleted, is interrupted, or is already gone."""
    if claim.is_being_removed or claim.interruption is not None:
        return True
    # An action in progress counts although the cluster does not show it yet, because it may be a disruption.
    if claim.name in cluster.snapshot.busy:
        return True
    node = cluster.node_of(claim)
    return node is None or node.is_disrupted


def _is_stuck(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim has been terminating, or its node NotReady, for at least ``STUCK_NODE_TIMEOUT``."""
    node = cluster.node_of(claim)
    since = claim.meta.deleted_at
    if since is None and node is not None and node.ready != "True":
        since = node.ready_since
    return since is not None and cluster.snapshot.now - since >= STUCK_NODE_TIMEOUT
