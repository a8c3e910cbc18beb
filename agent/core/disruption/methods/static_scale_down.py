"""Scales down static NodePools: those with a fixed number of nodes in ``spec.replicas``.

If such a pool has more NodeClaims than replicas, the surplus is removed, even if its pods fit nowhere else. The
NodeClaims whose removal does the least harm are chosen (``_Rank``). Blocked nodes rank last, so that one protected node
does not stop the pool from shrinking. Nothing is simulated or launched here.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from enum import IntEnum, auto

from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.core.disruption_blockers.candidates import Candidate, as_candidate
from agent.core.disruption_blockers.node_blockers import find_first_blocker
from agent.core.disruption_blockers.rules.node_rules import blocked_by_annotation
from agent.core.disruption_blockers.rules.pod_rules import blocked_by_bare_pod, blocked_by_protected_pod_or_pdb
from agent.core.scheduling.offerings import price_of
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model.actions import DisruptNode, object_ref
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.reasons import Reason


class _Rank(IntEnum):
    """How much harm a node's removal does. The lowest ranks are removed first."""

    NOT_LAUNCHED = auto()
    EMPTY = auto()
    MOVABLE_PODS = auto()
    PROTECTED = auto()
    """It has a protection that scaling down overrides, such as do-not-disrupt on the node."""
    BLOCKED_BY_WORK = auto()
    """It has run-once pods, such as CI jobs, that must finish first."""
    BLOCKED = auto()
    BLOCKED_INDEFINITELY = auto()
    """It has data, or a database operator did not move its pods when the node was cordoned for that."""


class StaticScaleDownMethod(DisruptionMethod):
    """Shrinks a static pool to its number of replicas."""

    reason = "Static"

    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a message with the pool's number of replicas if this node is surplus, else None."""
        if candidate.pool.replicas is None:
            return None
        for _, claim, reason in _surplus_claims(cluster):
            if claim.name == candidate.claim.name:
                return reason.message
        return None

    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Disrupt the surplus NodeClaims as far as the budgets allow, and record what blocks the others."""
        del candidates  # they lack the NodeClaims that have no initialized node
        cluster = plan.cluster
        for pool, claim, reason in _surplus_claims(cluster):
            if claim.name in plan.disrupted:
                continue
            node = cluster.node_of(claim)
            # Nodes that are starting or not ready do not use the disruption budget.
            uses_budget = claim.is_true("Initialized") and (node is None or node.ready == "True")
            blocker = self.find_blocker(cluster, as_candidate(cluster, claim, node, pool)) if node is not None else None
            if blocker is None and uses_budget:
                blocker = plan.budgets.find_blocker(pool, self.reason)
            if blocker is not None:
                plan.findings.record_blocker(node.name if node is not None else claim.name, blocker, self.reason)
                continue

            node_ref = object_ref(node.meta) if node is not None else None
            price = price_of(cluster, claim)
            action = DisruptNode(reason, object_ref(claim.meta), node_ref, pool.name, savings_nano_usd=price)
            plan.disrupt_without_simulation(action, uses_budget_of=pool if uses_budget else None)


def _surplus_claims(cluster: ClusterState) -> Iterator[tuple[NodePool, NodeClaim, Reason]]:
    """Yield each NodeClaim that a static pool has beyond its replicas, with its pool and the reason for its removal."""
    for pool in sorted(cluster.snapshot.pools, key=lambda pool: pool.name):
        is_invalid_or_deleted = bool(pool.faults) or pool.meta.deleted_at is not None
        if pool.replicas is None or is_invalid_or_deleted:
            continue
        # A test node, such as that of `joinery try`, is not one of the replicas.
        claims = [claim for claim in cluster.snapshot.claims if claim.pool == pool.name and not claim.is_test_node]
        if any(claim.name in cluster.snapshot.busy for claim in claims):
            continue  # the action in progress may be the removal that brings the number down
        active_claims = [claim for claim in claims if not claim.is_being_removed]
        surplus_count = len(active_claims) - pool.replicas
        if surplus_count <= 0:
            continue

        reason = Reason("Static", f"NodePool {pool.name} keeps {pool.replicas} of {len(active_claims)} nodes")
        active_claims.sort(key=lambda claim: _removal_order(cluster, pool, claim))
        for claim in active_claims[:surplus_count]:
            yield pool, claim, reason


def _removal_order(cluster: ClusterState, pool: NodePool, claim: NodeClaim) -> tuple[_Rank, float, str]:
    """Return a sort key that puts the NodeClaim whose removal does the least harm first.

    Within a rank, the cost of evicting the pods decides. It counts less for a node that will expire soon anyway:
    a cost of 8 counts as 2 if a quarter of the node's lifetime is left.
    """
    node = cluster.node_of(claim)
    if node is None:
        rank = _Rank.NOT_LAUNCHED if claim.provider_id is None else _Rank.EMPTY
        return rank, 0.0, claim.name
    candidate = as_candidate(cluster, claim, node, pool)
    return (
        _rank(cluster, candidate),
        candidate.disruption_cost * _lifetime_left(claim, cluster.snapshot.now),
        claim.name,
    )


def _rank(cluster: ClusterState, candidate: Candidate) -> _Rank:
    blocker = find_first_blocker(cluster, candidate, StaticScaleDownMethod.reason)
    if blocker is None:
        # These checks do not block a scale-down. They only make it prefer other nodes.
        protection_checks = (blocked_by_annotation, blocked_by_bare_pod, blocked_by_protected_pod_or_pdb)
        if candidate.must_finish_pods or any(check(cluster, candidate) for check in protection_checks):
            return _Rank.PROTECTED
        return _Rank.MOVABLE_PODS if candidate.pods else _Rank.EMPTY

    if blocker.kind is BlockerKind.WORK:
        return _Rank.BLOCKED_BY_WORK
    failed_switchover = backoffs.find_active(cluster.snapshot, BackoffKind.SWITCHOVER, candidate.claim.name)
    if blocker.kind is BlockerKind.DATA or failed_switchover is not None:
        return _Rank.BLOCKED_INDEFINITELY
    return _Rank.BLOCKED


def _lifetime_left(claim: NodeClaim, now: datetime) -> float:
    """Return the fraction of ``expireAfter`` that is left, from 0 to 1. It is 1 if the NodeClaim never expires."""
    created_at = claim.meta.created_at
    if not claim.expire_after_seconds or created_at is None:
        return 1.0
    fraction_used = (now - created_at).total_seconds() / claim.expire_after_seconds
    return min(1.0, max(0.0, 1.0 - fraction_used))
