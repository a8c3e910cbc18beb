"""Disrupts empty nodes. DaemonSet pods, mirror pods and finished pods need no other node, so they do not count."""

from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Final

from agent.core.disruption.methods.method import Method
from agent.core.disruption.plan_builder import Planning
from agent.core.disruption.simulation import held_as_last_target
from agent.core.disruption_blockers.blocking_rules import HoldKind, holds
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.pod_destinations import CAPS
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.reasons import duration

EMPTY_POLICIES: Final = frozenset({"WhenEmpty", "WhenEmptyOrUnderutilized", "Balanced"})
IDLE_AT_CAP: Final = timedelta(minutes=10)
"""The longest consolidateAfter while pods wait at a cap. Going at once might not help them, and cost others a boot."""
FRESH: Final = timedelta(seconds=10)
"""How long kube-scheduler may take before it first tries to place a new pod."""


class Empty(Method):
    """Disrupts empty nodes, as many in one plan as the budgets allow."""

    reason = "Empty"

    def why(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a sentence about how long the node has been empty.

        Returns None if the node has pods or reserves headroom, or if its pool keeps empty nodes.
        """
        pool = candidate.pool
        since = candidate.idle_since
        if candidate.pods or always_kept(candidate) or pool.consolidation_policy not in EMPTY_POLICIES:
            return None
        idle = (cluster.snapshot.now - since).total_seconds() if since is not None else 0
        state = f"has been empty for {duration(idle)}" if idle >= 1 else "is empty"
        return f"node {candidate.node.name} {state}"

    def why_not(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return why the node is not removed as empty, or the empty string if there is no such reason.

        The reason is a pod that would need another node, a static pool, or reserved headroom.
        """
        del cluster
        if not candidate.pods:
            return always_kept(candidate)
        first, *others = sorted(pod.key for pod in candidate.pods)
        more = f" and {len(others)} more" if others else ""
        return f"{first}{more} would need another node"

    def disrupt(self, planning: Planning, candidates: Sequence[Candidate]) -> None:
        """Disrupt the empty nodes, as many as the budgets allow.

        Does nothing while a new pod could still be scheduled on any of them. Keeps nodes that were launched for pods
        that are still on their way.
        """
        cluster = planning.cluster
        sentences = self._explanations(cluster, candidates)
        if not sentences or _has_untried_pod(cluster):
            return
        awaiting = planning.awaiting()
        limited = _pools_at_a_limit(planning)
        going = list[Candidate]()
        leaving = set(planning.gone)
        for candidate in candidates:
            if candidate.claim.name not in sentences or candidate.claim.name in awaiting:
                continue
            found = holds(cluster, candidate, self.reason)
            if _takes_needed_room(planning, candidate, limited):
                # Waiting pods cut consolidateAfter short, unless it is Never.
                found = (hold for hold in found if hold.kind is not HoldKind.CONSOLIDATE_AFTER or hold.until is None)
            hold = planning.kept_for_gangs.get(candidate.claim.name) or next(found, None)
            hold = (
                hold
                or held_as_last_target(cluster, candidate, leaving)
                or planning.budgets.hold(candidate.pool, self.reason, is_ready=candidate.node.ready == "True")
            )
            if hold is not None:
                planning.hold(candidate.node.name, hold, self.reason)
                continue
            planning.budgets.take(candidate.pool)
            going.append(candidate)
            leaving.add(candidate.node.name)
        if going:
            planning.disrupt(going, self.reason, sentences)


def going_empty(planning: Planning) -> list[Candidate]:
    """Return the empty nodes that will be removed soon.

    These nodes only wait for their turn in the budget, or for an obstacle that ends at a known time.
    """
    cluster = planning.cluster
    method = Empty()
    spoken_for = planning.gone | planning.awaiting() | planning.kept_for_gangs.keys()
    going = list[Candidate]()
    for candidate in planning.candidates:
        if not method.why(cluster, candidate) or candidate.claim.name in spoken_for:
            continue
        hold = held_as_last_target(cluster, candidate, planning.gone) or method.hold(cluster, candidate)
        if (hold is None or hold.passes) and planning.budgets.size(candidate.pool, method.reason) > 0:
            going.append(candidate)
    return going


def always_kept(candidate: Candidate) -> str:
    """Return why the node is never consolidated, or the empty string if it may be.

    A node is kept if its pool is static, or if it reserves headroom for future pods.
    """
    pool = candidate.pool
    room = candidate.headroom
    if pool.replicas is not None:
        return f"NodePool {pool.name} always keeps {pool.replicas} nodes"
    more = f" and {len(room) - 1} more" if len(room) > 1 else ""
    return f"it keeps room for {min(room)}{more}" if room else ""


def _takes_needed_room(planning: Planning, candidate: Candidate, limited: Collection[str]) -> bool:
    """Return whether the node has been empty for long, and is in one of the ``limited`` pools."""
    if candidate.idle_since is None or not planning.result.refusals:
        return False
    since = candidate.idle_since + IDLE_AT_CAP
    planning.times.append(since)
    return since <= planning.cluster.snapshot.now and candidate.pool.name in limited


def _pools_at_a_limit(planning: Planning) -> set[str]:
    """Return the names of the pools whose nodes count against a cap or limit that refuses a pod."""
    limited = set[str]()
    for refusal in planning.result.refusals:
        for pool, why in refusal.reasons:
            if why.code in CAPS:
                return set(planning.cluster.pool)
            if why.code == "LimitExceeded":
                limited.add(pool)
    return limited


def _has_untried_pod(cluster: ClusterState) -> bool:
    """Return whether a new pod still waits for kube-scheduler's first attempt, and so may land on any node."""
    since = cluster.snapshot.now - FRESH
    waiting = (pod for pod in cluster.unbound if not pod.unschedulable and is_active(pod))
    return any(pod.meta.created_at is not None and pod.meta.created_at > since for pod in waiting)
