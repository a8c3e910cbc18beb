"""Removes nodes that have been empty for their pool's consolidateAfter.

DaemonSet pods, mirror pods and finished pods need no other node, so a node with only such pods counts as empty. An
empty node is not removed if it was launched for pods that have yet to arrive, if it provides headroom (spare capacity
that the user has asked for), if its NodePool is static (has ``spec.replicas``), or if it is a load balancer's last
target.

The wait is shortened to ``_MAX_WAIT_AT_LIMIT`` while the node counts against a limit, such as maxNodes, that leaves
pods pending. This method needs no simulation, because no pod has to move.
"""

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from datetime import timedelta
from typing import Final, override

from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.nodes_awaiting_pods import claims_awaiting_pods
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.endless_drains import last_target_blocker
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.draining.pod_destinations import CAP_CODES
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.reasons import format_duration

_POLICIES_THAT_REMOVE_EMPTY_NODES: Final = frozenset({"WhenEmpty", "WhenEmptyOrUnderutilized", "Balanced"})
_MAX_WAIT_AT_LIMIT: Final = timedelta(minutes=10)
"""The longest consolidateAfter while pods are pending because of a limit that the empty node counts against.

It is not zero, because removing the node may not help the pending pods. Other pods, which could have used the node,
would then have to wait for a new one.
"""
_FIRST_SCHEDULING_ATTEMPT_WITHIN: Final = timedelta(seconds=10)
"""How long kube-scheduler may take before it first tries to place a new pod."""


class EmptinessMethod(DisruptionMethod):
    """Disrupts empty nodes, as many in one plan as the disruption budgets allow."""

    reason = "Empty"

    @override
    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a message about how long the node has been empty, or None unless ``is_empty_and_unneeded``."""
        if not is_empty_and_unneeded(candidate):
            return None
        since = candidate.idle_since
        idle_seconds = (cluster.snapshot.now - since).total_seconds() if since is not None else 0
        state = f"has been empty for {format_duration(idle_seconds)}" if idle_seconds >= 1 else "is empty"
        return f"node {candidate.node.name} {state}"

    @override
    def _why_inapplicable(self, cluster: ClusterState, candidate: Candidate) -> str:
        """Tell `joinery explain` why the node is not removed as empty: its pods, a static pool or headroom."""
        if not candidate.pods:
            return why_never_consolidated(candidate)
        first_pod, *other_pods = sorted(pod.key for pod in candidate.pods)
        more = f" and {len(other_pods)} more" if other_pods else ""
        return f"{first_pod}{more} would need another node"

    @override
    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Disrupt the empty nodes that nothing blocks, and record what blocks the others."""
        empty_nodes = _removable_nodes(plan, candidates)
        if not empty_nodes or _has_pod_awaiting_scheduler(plan.cluster):
            return

        done_waiting = _past_shortened_wait(plan, empty_nodes)
        chosen: list[Candidate] = []
        removed_names = set(plan.disrupted)  # has both Node and NodeClaim names; only the Node names are looked up
        for candidate in empty_nodes:
            if plan.scheduled.failures and candidate.idle_since is not None:  # its wait may be shortened
                plan.findings.recheck_times.append(candidate.idle_since + _MAX_WAIT_AT_LIMIT)
            if blocker := _current_blocker(plan, candidate, removed_names, has_waited=candidate in done_waiting):
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)
                continue
            plan.use_budget(candidate, self.reason)
            chosen.append(candidate)
            removed_names.add(candidate.node.name)
        if chosen:
            plan.disrupt(chosen, self.reason, self._messages_by_claim(plan.cluster, chosen))


def empty_nodes_to_be_removed(plan: DisruptionPlanBuilder) -> list[Candidate]:
    """Return the empty nodes that only wait for their turn in the budget, or for a blocker with a known end.

    Consolidation waits for these nodes, and moves no pods to them.
    """
    return [c for c in _removable_nodes(plan, plan.candidates) if not _has_lasting_blocker(plan, c)]


def _removable_nodes(plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> list[Candidate]:
    """Return the empty, unneeded nodes that are not yet disrupted, and that no pod is on its way to."""
    empty_nodes = [c for c in candidates if is_empty_and_unneeded(c) and c.claim.name not in plan.disrupted]
    if not empty_nodes:
        return []
    awaiting_pods = claims_awaiting_pods(plan.cluster, plan.scheduled)
    return [c for c in empty_nodes if c.claim.name not in awaiting_pods]


def _current_blocker(
    plan: DisruptionPlanBuilder, candidate: Candidate, removed_names: AbstractSet[str], *, has_waited: bool
) -> DisruptionBlocker | None:
    """Return what blocks the node now: its gang, a rule, being a load balancer's last target, or the budget."""
    return (
        plan.gang_blockers.get(candidate.claim.name)
        or _first_rule_blocker(plan.cluster, candidate, has_waited=has_waited)
        or last_target_blocker(plan.cluster, candidate, removed_names)
        # Nodes that have long been NotReady use up the budget only for other NotReady nodes.
        or plan.budgets.find_blocker(candidate.pool, EmptinessMethod.reason, is_ready=candidate.node.ready == "True")
    )


def _has_lasting_blocker(plan: DisruptionPlanBuilder, candidate: Candidate) -> bool:
    """Return whether the node is blocked with no end in sight. Has one line for each check of ``_current_blocker``."""
    # Only the first rule counts. A lasting rule behind a temporary one is noticed when the temporary one has ended.
    rule_blocker = _first_rule_blocker(plan.cluster, candidate, has_waited=False)
    return (
        candidate.claim.name in plan.gang_blockers
        or (rule_blocker is not None and not rule_blocker.is_temporary)
        or last_target_blocker(plan.cluster, candidate, plan.disrupted) is not None
        or plan.budgets.size(candidate.pool, EmptinessMethod.reason) <= 0  # a budget that is only in use frees up
    )


def _first_rule_blocker(cluster: ClusterState, candidate: Candidate, *, has_waited: bool) -> DisruptionBlocker | None:
    """Return the first blocker from the rules that all methods share. ``has_waited`` skips consolidateAfter."""
    for blocker in find_blockers(cluster, candidate, EmptinessMethod.reason):
        # `consolidateAfter: Never` has no end time, and is never skipped.
        is_finite_wait = blocker.kind is BlockerKind.CONSOLIDATE_AFTER and blocker.until is not None
        if not (is_finite_wait and has_waited):
            return blocker
    return None


def is_empty_and_unneeded(candidate: Candidate) -> bool:
    """Return whether the node has no pods and provides no headroom, and its pool removes empty nodes."""
    if candidate.pods or why_never_consolidated(candidate):
        return False
    return candidate.pool.consolidation_policy in _POLICIES_THAT_REMOVE_EMPTY_NODES


def why_never_consolidated(candidate: Candidate) -> str:
    """Return a message if the node's pool is static or the node provides headroom, else ""."""
    pool = candidate.pool
    if pool.replicas is not None:
        return f"NodePool {pool.name} always keeps {pool.replicas} nodes"
    headroom_pods = candidate.headroom
    if not headroom_pods:
        return ""
    more = f" and {len(headroom_pods) - 1} more" if len(headroom_pods) > 1 else ""
    return f"it reserves capacity for {min(headroom_pods)}{more}"


def _past_shortened_wait(plan: DisruptionPlanBuilder, nodes: Sequence[Candidate]) -> set[Candidate]:
    """Return the nodes of pools at a limit that have been empty for ``_MAX_WAIT_AT_LIMIT``."""
    limited_pools = _pools_at_limit(plan)
    cutoff = plan.cluster.snapshot.now - _MAX_WAIT_AT_LIMIT
    return {c for c in nodes if c.pool.name in limited_pools and c.idle_since is not None and c.idle_since <= cutoff}


def _pools_at_limit(plan: DisruptionPlanBuilder) -> set[str]:
    """Return the names of the pools whose nodes count against a limit that leaves a pod unschedulable."""
    pool_names: set[str] = set()
    for failure in plan.scheduled.failures:
        for pool_name, reason in failure.reasons:
            if reason.code in CAP_CODES:
                return set(plan.cluster.pools_by_name)  # maxNodes and maxPricePerHour count the nodes of all pools
            if reason.code == "LimitExceeded":
                pool_names.add(pool_name)
    return pool_names


def _has_pod_awaiting_scheduler(cluster: ClusterState) -> bool:
    """Return whether a new pod still waits for kube-scheduler's first attempt, and so may land on any empty node."""
    cutoff = cluster.snapshot.now - _FIRST_SCHEDULING_ATTEMPT_WITHIN
    untried_pods = (pod for pod in cluster.unbound_pods if not pod.unschedulable and is_active(pod))
    return any(pod.meta.created_at is not None and pod.meta.created_at > cutoff for pod in untried_pods)
