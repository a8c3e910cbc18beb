"""Removes the nodes that a static pool has beyond its replicas, the least disruptive first."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from enum import IntEnum, auto

from agent.core.disruption.methods.method import Method
from agent.core.disruption.plan_builder import Planning
from agent.core.disruption_blockers.blocking_rules import (
    HoldKind,
    first_hold,
    held_by_annotation,
    held_by_bare_pod,
    held_by_other_pods,
)
from agent.core.disruption_blockers.candidates import Candidate, as_candidate
from agent.core.scheduling.offerings import price_of
from agent.core.state import backoffs
from agent.core.state.cluster import ClusterState, target
from agent.model.actions import DisruptNode
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.reasons import Reason


class _Rank(IntEnum):
    """How much a node's removal disturbs. A static pool that shrinks gives up the lowest ranks first."""

    NOT_LAUNCHED = auto()
    EMPTY = auto()
    MOVABLE_PODS = auto()
    PROTECTED = auto()
    """It has a protection that the shrinking overrides, such as do-not-disrupt on the node."""
    KEPT_BY_WORK = auto()
    KEPT = auto()
    KEPT_FOR_GOOD = auto()
    """Its data keeps it, or an operator that was asked in vain."""


class Static(Method):
    """Shrinks a static pool to its number of replicas. Only ready nodes count against disruption budgets."""

    reason = "Static"

    def why(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a sentence with the pool's number of replicas if this node is surplus, else None."""
        if candidate.pool.replicas is None:
            return None
        return next((why.message for _, claim, why in surplus(cluster) if claim.name == candidate.claim.name), None)

    def disrupt(self, planning: Planning, candidates: Sequence[Candidate]) -> None:  # noqa: ARG002
        """Disrupt the surplus claims as far as the budgets allow, including claims without a node."""
        cluster = planning.cluster
        for pool, claim, reason in surplus(cluster):
            node = cluster.node_of(claim)
            hold = self.hold(cluster, as_candidate(cluster, claim, node, pool)) if node is not None else None
            is_counted = claim.is_true("Initialized") and (node is None or node.ready == "True")
            hold = hold or (planning.budgets.hold(pool, "Static") if is_counted else None)
            if hold is not None:
                planning.hold(node.name if node is not None else claim.name, hold, "Static")
                continue
            if is_counted:
                planning.budgets.take(pool)
            named = target(node.meta) if node is not None else None
            price = price_of(cluster, claim)
            planning.actions.append(DisruptNode(reason, target(claim.meta), named, pool.name, savings_nano_usd=price))


def surplus(cluster: ClusterState) -> Iterator[tuple[NodePool, NodeClaim, Reason]]:
    """Yield pool, claim and reason for each claim that a static pool has beyond its replicas.

    Within a pool, the claims whose removal disturbs least are chosen.
    """
    for pool in sorted(cluster.snapshot.pools, key=lambda pool: pool.name):
        if pool.replicas is None or pool.faults or pool.meta.deleted_at is not None:
            continue
        claims = [claim for claim in cluster.snapshot.claims if claim.pool == pool.name and not claim.is_trial]
        if any(claim.name in cluster.snapshot.busy for claim in claims):
            continue  # the action in progress may be the removal that brings the number down
        active = [claim for claim in claims if not claim.is_leaving]
        if len(active) <= pool.replicas:
            continue
        reason = Reason("Static", f"NodePool {pool.name} keeps {pool.replicas} of {len(active)} nodes")
        active.sort(key=lambda claim: _removal_order(cluster, pool, claim))
        for claim in active[: len(active) - pool.replicas]:
            yield pool, claim, reason


def _removal_order(cluster: ClusterState, pool: NodePool, claim: NodeClaim) -> tuple[_Rank, float, str]:
    """Return a sort key for scaling down a static pool: the claim whose removal disturbs least comes first.

    Within a rank, the cost of moving the pods decides, weighted by the remaining lifetime.
    """
    node = cluster.node_of(claim)
    if node is None:
        rank = _Rank.NOT_LAUNCHED if claim.provider_id is None else _Rank.EMPTY
        return rank, 0.0, claim.name
    candidate = as_candidate(cluster, claim, node, pool)
    return _rank(cluster, candidate), candidate.cost * _lifetime_left(claim, cluster.snapshot.now), claim.name


def _rank(cluster: ClusterState, candidate: Candidate) -> _Rank:
    hold = first_hold(cluster, candidate, Static.reason)
    if hold is None:
        protections = (held_by_annotation, held_by_bare_pod, held_by_other_pods)
        if candidate.work or any(find(cluster, candidate) for find in protections):
            return _Rank.PROTECTED
        return _Rank.MOVABLE_PODS if candidate.pods else _Rank.EMPTY
    if hold.kind is HoldKind.WORK:
        return _Rank.KEPT_BY_WORK
    failed_switchover = backoffs.active(cluster.snapshot, backoffs.BackoffKind.SWITCHOVER, candidate.claim.name)
    if hold.kind is HoldKind.DATA or failed_switchover is not None:
        return _Rank.KEPT_FOR_GOOD
    return _Rank.KEPT


def _lifetime_left(claim: NodeClaim, now: datetime) -> float:
    """Return the fraction of ``expireAfter`` that is left, or 1 if the claim never expires."""
    created = claim.meta.created_at
    if not claim.expire_after_seconds or created is None:
        return 1.0
    return min(1.0, max(0.0, 1.0 - (now - created).total_seconds() / claim.expire_after_seconds))
