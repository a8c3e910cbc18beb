"""Chooses the *finishing* nodes: those that accept no new pods, and are disrupted once their Jobs have finished.

Some pods, such as CI runners, lose their work when they are evicted, so a disruption waits for them. If new ones kept
arriving, it would wait forever. So the node gets the taint ``joinery.sh/finishing``, with the disruption's reason as
its value. Nothing is evicted or launched in the meantime. If the reason ends, the taint is simply removed.

A *method* is one reason to disrupt nodes, such as drift. The methods have already run and recorded their blockers.
A node has the taint if all of these hold:

1. It has unfinished work or the taint, and its wait is not endless (``_nodes_to_consider``).
2. Its pool's disruption budget allows it, and no pending pod needs the node.
3. A method wants to disrupt it.
4. Its work is worth waiting for (``_should_await_work``), or it is tainted and nothing lasting blocks it.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from agent.core.disruption.methods.drift import DriftMethod
from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.stuck_nodes import CAPACITY_SHORTAGE_CODES
from agent.core.disruption_blockers.blocker import POOL_LEVEL_KINDS, BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.disruption_blockers.override_deadlines import blocker_override_deadline
from agent.core.disruption_blockers.switchovers import should_try_switchover
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.scheduling.unrepeatable_work import may_never_finish
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model.kubernetes import NodePool, Pod
from agent.model.names import ClaimName, PoolName
from agent.model.reasons import ReasonCode


class FinishingNode(NamedTuple):
    """A node that should have the taint, and the reason for its coming disruption."""

    candidate: Candidate
    reason: ReasonCode


def find_finishing_nodes(
    plan: DisruptionPlanBuilder, methods: Sequence[DisruptionMethod]
) -> dict[ClaimName, FinishingNode]:
    """Return the nodes that will be disrupted once their pods finish, by NodeClaim name. The first method wins."""
    pending_by_pool = _pods_pending_for_capacity(plan)
    blocked_indefinitely = _blocked_indefinitely(plan)
    finishing: dict[ClaimName, FinishingNode] = {}
    tainted_counts: Counter[tuple[PoolName, ReasonCode]] = Counter()
    # Nodes that already have the taint come first, so that it does not wander from node to node.
    for candidate in sorted(_nodes_to_consider(plan, methods), key=lambda c: not c.is_finishing):
        pool = candidate.pool
        pending_pods = pending_by_pool.get(pool.name, ())
        for method in methods:
            if not _budget_allows_taint(plan, method, pool, tainted_counts[pool.name, method.reason]):
                continue
            if _is_needed_by_pending_pods(plan, candidate, method.reason, pending_pods):
                continue
            if not method.why_disrupt(plan.cluster, candidate):
                continue
            blocker = _main_blocker(plan.cluster, candidate, method.reason)
            # A method's record counts whatever its kind. Only methods know, for example, that a pod fits nowhere.
            is_blocked_for_long = (candidate.node.name, method.reason) in blocked_indefinitely or _is_lasting(blocker)
            keeps_taint = candidate.is_finishing and not is_blocked_for_long
            if _should_await_work(plan, candidate, method.reason, blocker) or keeps_taint:
                finishing[candidate.claim.name] = FinishingNode(candidate, method.reason)
                tainted_counts[pool.name, method.reason] += 1
                break
    return finishing


def _should_await_work(
    plan: DisruptionPlanBuilder, candidate: Candidate, reason: ReasonCode, blocker: DisruptionBlocker | None
) -> bool:
    """Return whether the node's main blocker is unfinished work, and its disruption is worth the wait."""
    if blocker is None or blocker.kind is not BlockerKind.WORK:
        return False
    # Only consolidation is optional. ``UnderutilizationMethod`` lists the nodes whose removal would pay. In a cycle
    # without a search result that list is empty, which does not make a tainted node lose its taint.
    return not policy_of(reason).is_consolidation or candidate.claim.name in plan.findings.consolidation.finishing


def _is_lasting(blocker: DisruptionBlocker | None) -> bool:
    """Return whether waiting will not end the blocker. Work and a shortage of replicas end, at an unknown time."""
    if blocker is None or blocker.is_temporary:
        return False
    return blocker.kind not in {BlockerKind.WORK, BlockerKind.REPLICAS}


def _main_blocker(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> DisruptionBlocker | None:
    """Return the node's highest-ranking blocker, or None.

    A PodDisruptionBudget does not count if a *switchover* may lift it: Joinery cordons the node, and an operator then
    moves the protected role, such as a database's primary, to another node.
    """
    blockers = find_blockers(cluster, candidate, reason)
    return next((b for b in blockers if not should_try_switchover(cluster, candidate, b, reason)), None)


def _budget_allows_taint(
    plan: DisruptionPlanBuilder, method: DisruptionMethod, pool: NodePool, tainted_count: int
) -> bool:
    """Return whether one more node may get the taint, when ``tainted_count`` have it for this pool and method."""
    if not method.is_voluntary:
        return True
    budget = plan.budgets.size(pool, method.reason)
    if method.reason == DriftMethod.reason:
        # All nodes of a pool drift at once, so only as many are tainted as may be disrupted at a time.
        return budget > tainted_count
    return budget > 0


def _is_needed_by_pending_pods(
    plan: DisruptionPlanBuilder, candidate: Candidate, reason: ReasonCode, pods: Collection[Pod]
) -> bool:
    """Return whether the node must stay open for these pods, for which its pool cannot launch a node."""
    if policy_of(reason).is_consolidation:
        return bool(pods)  # consolidation is optional, so it yields even to pods that do not fit on this node
    # Only the NodeClaim's own taints count, so that the finishing taint does not flap with the node's temporary ones.
    return any(pod_fits_node(plan.cluster, pod, candidate.node, candidate.claim.taints) for pod in pods)


def _blocked_indefinitely(plan: DisruptionPlanBuilder) -> set[tuple[str, ReasonCode]]:
    """Return (node name, reason) for each recorded blocker without an end time, except the pool's, such as a budget.

    Methods do not record every blocker in every cycle, so a node that is missing here may still have a lasting one.
    """
    entries = (*plan.findings.blocked, *plan.findings.consolidation.unconsolidatable)
    return {(e.node, e.reason) for e in entries if e.until is None and e.kind not in POOL_LEVEL_KINDS}


def _pods_pending_for_capacity(plan: DisruptionPlanBuilder) -> dict[str, list[Pod]]:
    """Return the pending pods that each pool cannot launch a node for, because it lacks capacity or is static."""
    static_pools = {pool.name for pool in plan.cluster.snapshot.pools if pool.replicas is not None}
    pending_by_key = {
        pod.key: pod for pod in plan.pods_to_schedule if pod.node_name is None and pod.placeholder_for is None
    }
    pending_by_pool: defaultdict[str, list[Pod]] = defaultdict(list)
    for failure in plan.scheduled.failures:
        if failure.pod not in pending_by_key:
            continue
        for pool_name, reason in failure.reasons:
            if reason.code in CAPACITY_SHORTAGE_CODES or pool_name in static_pools:
                pending_by_pool[pool_name].append(pending_by_key[failure.pod])
    return pending_by_pool


def _nodes_to_consider(plan: DisruptionPlanBuilder, methods: Sequence[DisruptionMethod]) -> Iterator[Candidate]:
    """Yield the nodes that have pods which must finish or already have the taint, unless this plan disrupts them."""
    for candidate in plan.candidates:
        has_work_or_taint = bool(candidate.pods_to_wait_for) or candidate.is_finishing
        if not has_work_or_taint or candidate.claim.name in plan.disrupted:
            continue
        # A node whose Job has run for days may never be removed. It is paid for anyway, so it should take new pods.
        has_endless_job = may_never_finish(candidate.pods_to_wait_for, plan.cluster.snapshot.now)
        if has_endless_job and not _has_deadline(plan, candidate, methods):
            continue
        yield candidate


def _has_deadline(plan: DisruptionPlanBuilder, candidate: Candidate, methods: Sequence[DisruptionMethod]) -> bool:
    """Return whether terminationGracePeriod or EC2's maintenance will end the wait for the node's pods."""
    for method in methods:
        deadline = blocker_override_deadline(plan.cluster, candidate, method.reason)
        if deadline is not None and method.why_disrupt(plan.cluster, candidate):
            return True
    return False
