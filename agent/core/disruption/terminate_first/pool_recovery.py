"""Says whether a NodePool has recovered from its last replacement, so that another node may be terminated first.

If a limit leaves no room for a replacement, the old node is *terminated first*, and the pool is one node short until
the new one is ready. To keep it at one, the next node waits while ``is_pool_changing``. Unless it is being repaired,
it also waits while ``is_pool_short_or_miscounted``.
"""

from datetime import timedelta
from typing import Final

from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.terminate_first.slots import reservation_of
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.waiting_drains import is_exempt_from_budgets, is_exempt_from_repair_budget
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.names import PoolName

_RESERVATION_COUNT_LAG: Final = timedelta(minutes=5)
"""For this long after a node is replaced, EC2 may still count the old node against its capacity reservation."""


def is_pool_changing(plan: DisruptionPlanBuilder, candidate: Candidate) -> bool:
    """Return whether a node of the candidate's pool is starting or terminating, or the plan launches one."""
    claims = _claims_to_wait_for(plan.cluster, candidate)
    busy = plan.cluster.snapshot.busy
    is_removing = any(claim.is_being_removed or claim.name in plan.disrupted for claim in claims)
    is_starting_or_busy = any(not claim.is_true("Initialized") or claim.name in busy for claim in claims)
    is_launching = any(launch.draft.pool == candidate.pool.name for launch in plan.scheduled.launches)
    return is_removing or is_starting_or_busy or is_launching


def is_pool_short_or_miscounted(plan: DisruptionPlanBuilder, candidate: Candidate) -> bool:
    """Return whether the candidate's pool is short of nodes, or EC2's count of its reservation may be out of date."""
    node_count = len(_claims_to_wait_for(plan.cluster, candidate))
    if _is_short_of_nodes(plan, candidate.pool, node_count):
        return True
    return reservation_of(candidate) is not None and _may_have_unreported_slot(plan.cluster, candidate.pool.name)


def _claims_to_wait_for(cluster: ClusterState, candidate: Candidate) -> list[NodeClaim]:
    """Return the NodeClaims of the node's pool, except those whose drain only waits, for example for a long Job."""
    # An unready node is treated as a repair, which waits for fewer drains than other disruptions do.
    is_unready = candidate.node.ready != "True"
    pool_claims = [claim for claim in cluster.snapshot.claims if claim.pool == candidate.pool.name]
    is_exempt = is_exempt_from_repair_budget if is_unready else is_exempt_from_budgets
    return [claim for claim in pool_claims if not is_exempt(cluster, claim)]


def _is_short_of_nodes(plan: DisruptionPlanBuilder, pool: NodePool, node_count: int) -> bool:
    """Return whether the pool has fewer nodes than its replicas, or pods wait because its reservations are full."""
    if node_count < (pool.replicas or 0):
        return True
    reasons = (dict(failure.reasons).get(pool.name) for failure in plan.scheduled.failures)
    return any(reason is not None and reason.code == "ReservationsFull" for reason in reasons)


def _may_have_unreported_slot(cluster: ClusterState, pool_name: PoolName) -> bool:
    """Return whether the pool's capacity reservation may have a free slot that EC2 does not report yet.

    That is assumed for a few minutes after a node of the pool was replaced. The signs of that are an instance that EC2
    still lists as no longer alive, and a NodeClaim that has just been initialized.
    """
    snapshot = cluster.snapshot
    instances = cluster.instances_by_id.values()
    if not any(instance.pool == pool_name and not instance.alive for instance in instances):
        return False
    initialized_times = (claim.changed_at("Initialized") for claim in snapshot.claims if claim.pool == pool_name)
    return any(time is not None and snapshot.now - time < _RESERVATION_COUNT_LAG for time in initialized_times)
