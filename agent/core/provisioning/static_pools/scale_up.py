"""Decides how many nodes to launch for static NodePools, which keep ``spec.replicas`` nodes even without pods.

As in Karpenter, nodes that are being removed count against ``limits.nodes`` until they are gone. Unlike in Karpenter,
the cluster-wide limits (maxNodes, launchesPerMinute and maxPricePerHour) apply to static pools too. Scaling down is in
``disruption.methods.static_scale_down``, and respects the pool's disruption budgets.
"""

from typing import NamedTuple

from agent.core.provisioning.limit_usage import NODE_COUNT_LIMIT
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.node_templates import why_unready
from agent.core.provisioning.static_pools.replica_launches import ReplicaLaunches, launch_replicas
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.model.actions import Launch
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.plan import Notice
from agent.model.reasons import Reason, pluralize


class _NodeCounts(NamedTuple):
    """The existing and planned nodes of one pool, without test nodes."""

    replicas: int
    leaving: int
    """The nodes that are being removed or that this plan removes, and the instances that have lost their NodeClaim."""


def plan_missing_replicas(inputs: SchedulingInput) -> tuple[list[Launch], list[Notice]]:
    """Return launches for the replicas that static pools lack, and notices for the pools that cannot get them all."""
    if not inputs.may_launch:
        return [], []

    limits = LimitTracker.of(inputs)  # counts each pool's launches, so that later pools get only what is left
    launches: list[Launch] = []
    notices: list[Notice] = []
    for pool in sorted(inputs.pools, key=lambda pool: pool.name):
        result = _scale_up(inputs, pool, limits, first_launch_id=len(inputs.decided.launches) + len(launches))
        launches += result.launches
        if result.shortfall is not None:
            notices.append(Notice("NodePool", pool.name, result.shortfall, uid=pool.meta.uid))
    return launches, notices


def _scale_up(inputs: SchedulingInput, pool: NodePool, limits: LimitTracker, first_launch_id: int) -> ReplicaLaunches:
    """Plan the launches for one pool's missing replicas, and count them in ``limits``."""
    if pool.replicas is None:
        return ReplicaLaunches()
    counts = _count_nodes(inputs, pool)
    missing_count = pool.replicas - counts.replicas
    if missing_count <= 0:
        return ReplicaLaunches()
    if (unready_reason := why_unready(pool, inputs)) is not None:
        return ReplicaLaunches(shortfall=unready_reason)

    launch_count = _cap_for_leaving_nodes(pool, counts, missing_count)
    result = launch_replicas(inputs, pool, limits, launch_count, first_launch_id) if launch_count else ReplicaLaunches()
    # That cap is reported only when a replacement is simulated. Otherwise it resolves itself once the nodes are gone.
    is_simulating_removal = bool(inputs.removed_nodes)
    if result.shortfall is None and launch_count < missing_count and is_simulating_removal:
        return result._replace(shortfall=_node_limit_reason(pool))
    return result


def _count_nodes(inputs: SchedulingInput, pool: NodePool) -> _NodeCounts:
    replicas = list(inputs.planned_claims)
    leaving = list(inputs.stand_in_claims)  # for the instances that have lost their NodeClaim
    for node in inputs.nodes:
        if node.claim is None:
            continue
        if node.claim.is_being_removed or not inputs.removed_nodes.isdisjoint(node.names):
            leaving.append(node.claim)
        else:
            replicas.append(node.claim)

    def count_in_pool(claims: list[NodeClaim]) -> int:
        return sum(claim.pool == pool.name and not claim.is_test_node for claim in claims)

    return _NodeCounts(replicas=count_in_pool(replicas), leaving=count_in_pool(leaving))


def _cap_for_leaving_nodes(pool: NodePool, counts: _NodeCounts, missing_count: int) -> int:
    """Return how many of the missing replicas fit within ``limits.nodes`` while the leaving nodes still exist.

    ``LimitTracker`` enforces that limit too, and explains it, but does not count the nodes that are being removed.
    """
    if not counts.leaving or NODE_COUNT_LIMIT not in pool.limits:
        return missing_count
    free_count = max(pool.limits[NODE_COUNT_LIMIT] - counts.replicas - counts.leaving, 0)
    return min(missing_count, free_count)


def _node_limit_reason(pool: NodePool) -> Reason:
    limit = pluralize(pool.limits[NODE_COUNT_LIMIT], "node")
    return Reason(
        "LimitExceeded", f"NodePool {pool.name} is limited to {limit} (spec.limits), including those being removed"
    )
