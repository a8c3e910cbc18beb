"""Finds the nodes that must not receive pods from consolidation, although they may have free capacity.

Moving pods to such a node would fail, or would not save money for long: the node is not ready, its capacity is meant
for something else, or it will soon be removed itself.

``UnderutilizationMethod`` calls this before its search. The *sources* are the nodes that the search may remove.

Sets of names here mix Node names and NodeClaim names, because a NodeClaim has no Node until its instance has joined.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.disruption.methods.expiration import ExpirationMethod, expires_soon
from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import POOL_LEVEL_KINDS, BlockerKind
from agent.core.disruption_blockers.candidates import Candidate, idle_since
from agent.core.disruption_blockers.unused_local_volumes import find_unused_pvcs
from agent.core.scheduling.node_fit import free_capacity_of
from agent.core.scheduling.unrepeatable_work import may_never_finish
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model.kubernetes import Pod
from agent.model.resources import Resources

_LONG_RUNNING_POLICY: Final = "Always"
_SHORT_JOB: Final = timedelta(hours=1)
"""A Job that has run for less than this is expected to end soon."""


class ExcludedTargets(NamedTuple):
    """Nodes and NodeClaims that take no pods from consolidation."""

    names: frozenset[str]
    recheck_times: list[datetime]
    """The times at which one of them may become a target, just because time has passed."""


def find_excluded_targets(
    plan: DisruptionPlanBuilder,
    consolidation: DisruptionMethod,
    sources: Sequence[Candidate],
    removed_soon: frozenset[str],
) -> ExcludedTargets:
    """Return the nodes that must not receive the pods of the ``sources``. They include those ``removed_soon``."""
    # The free capacity on these nodes is needed when the stopped workload of a local volume starts again.
    with_unused_volumes = {pvc.node.name for pvc in plan.cluster.once(find_unused_pvcs)}
    unavailable = _unavailable_nodes(plan)
    # Headroom is spare capacity that the user has asked for. If pods took it, it would be launched again.
    for_headroom = {c.node.name for c in plan.candidates if c.headroom and not _fits_beside_headroom(plan, c, sources)}
    short_lived = _short_lived_nodes(plan, consolidation, sources)
    return ExcludedTargets(
        names=removed_soon.union(with_unused_volumes, unavailable.names, for_headroom, short_lived.names),
        recheck_times=unavailable.recheck_times + short_lived.recheck_times,
    )


def nodes_removed_soon(plan: DisruptionPlanBuilder, empty_nodes: Iterable[Candidate]) -> frozenset[str]:
    """Return the names of the nodes that will be removed soon, so that no pods are moved onto them.

    These are the empty nodes, nodes that expire within an hour, and nodes (drifted ones, for example) that only wait
    for their turn in their pool. With a disruption budget of 0, that turn does not come.
    """
    node_names = {c.node.name for c in empty_nodes}
    reason_by_queued_node = {
        entry.node: entry.reason
        for entry in plan.findings.blocked
        if entry.kind in POOL_LEVEL_KINDS and not policy_of(entry.reason).is_consolidation
    }
    for candidate in plan.candidates:
        name = candidate.node.name
        if expires_soon(plan.cluster, candidate):
            if _is_expiration_unblocked_soon(plan.cluster, candidate):
                node_names.add(name)
        elif name in reason_by_queued_node and plan.budgets.size(candidate.pool, reason_by_queued_node[name]) != 0:
            node_names.add(name)
    return frozenset(node_names)


def nodes_expecting_pods(plan: DisruptionPlanBuilder) -> frozenset[str]:
    """Return the names of the nodes and NodeClaims whose free capacity is meant for pods that have not arrived."""
    real_pods = {pod.key for pod in plan.pods_to_schedule if pod.placeholder_for is None}
    expecting: set[str | None] = {p.node for p in plan.scheduled.placements if p.pod in real_pods}
    for claim in plan.cluster.snapshot.claims:
        if not claim.is_true("Initialized"):
            expecting.update((claim.name, claim.node_name))
    return plan.reserved_nodes.union(name for name in expecting if name)


def _is_expiration_unblocked_soon(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether at most a timer or a pod that must finish, such as a Job's, delays the node's expiration."""
    blocker = ExpirationMethod().find_blocker(cluster, candidate)
    return blocker is None or blocker.is_temporary or blocker.kind is BlockerKind.WORK


def _unavailable_nodes(plan: DisruptionPlanBuilder) -> ExcludedTargets:
    """Return the nodes that are not ready, are reserved for other pods, or are still within their consolidateAfter."""
    cluster = plan.cluster
    unavailable = set(plan.reserved_nodes)
    recheck_times: list[datetime] = []
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        pool = cluster.pool_of(claim)
        if node is None:
            unavailable.add(claim.name)
        elif not claim.is_true("Initialized") or node.ready != "True":
            unavailable |= {claim.name, node.name}
        elif claim.name in plan.gang_blockers:
            unavailable.add(node.name)  # launched for a gang (PodGroup) that still waits for its other nodes
        elif pool is not None and pool.consolidate_after_seconds:
            last_pod_event = idle_since(claim, plan.pod_event_times)
            if last_pod_event is None:
                continue
            available_at = last_pod_event + timedelta(seconds=pool.consolidate_after_seconds)
            if available_at > cluster.snapshot.now:
                unavailable.add(node.name)
                recheck_times.append(available_at)
    return ExcludedTargets(frozenset(unavailable), recheck_times)


def _short_lived_nodes(
    plan: DisruptionPlanBuilder, consolidation: DisruptionMethod, sources: Sequence[Candidate]
) -> ExcludedTargets:
    """Return the nodes that will not last, and so do not suit the long-running pods of the ``sources``, if any."""
    if not any(_has_long_running_pod(candidate) for candidate in sources):
        return ExcludedTargets(frozenset(), [])

    now = plan.cluster.snapshot.now
    node_names: set[str] = set()
    recheck_times: list[datetime] = []
    for candidate in plan.candidates:
        if candidate.pods and not _has_long_running_pod(candidate):
            # A long-running pod would prevent this node's removal when its short Jobs end.
            short_until = min(pod.started_at or now for pod in candidate.pods) + _SHORT_JOB
            recheck_times.append(short_until)
            if now < short_until:
                node_names.add(candidate.node.name)
        elif _is_about_to_shrink(plan.cluster, consolidation, candidate):
            node_names.add(candidate.node.name)  # the pods would soon have to move again
    return ExcludedTargets(frozenset(node_names), recheck_times)


def _has_long_running_pod(candidate: Candidate) -> bool:
    return any(pod.restart_policy == _LONG_RUNNING_POLICY for pod in candidate.pods)


def _is_about_to_shrink(cluster: ClusterState, consolidation: DisruptionMethod, candidate: Candidate) -> bool:
    """Return whether the node's long-running pods need little of it, and only Jobs or a timer delay its replacement."""
    requests = _total_requests(pod for pod in candidate.pods if pod.restart_policy == _LONG_RUNNING_POLICY)
    fits_four_times = Resources.total([requests] * 4).fits_in(candidate.node.allocatable)
    if not fits_four_times or not consolidation.why_disrupt(cluster, candidate):
        return False
    blocker = consolidation.find_blocker(cluster, candidate)
    if blocker is None or blocker.kind is BlockerKind.BACKOFF:  # a back-off may last for weeks
        return False
    if blocker.kind is BlockerKind.WORK:
        return not may_never_finish(candidate.pods_to_wait_for, cluster.snapshot.now)
    return blocker.is_temporary


def _fits_beside_headroom(plan: DisruptionPlanBuilder, target: Candidate, sources: Iterable[Candidate]) -> bool:
    """Return whether the target could take all pods of one of the ``sources``, and still provide its headroom."""
    # `target.headroom` has the keys of placeholder pods. They are not bound here, so their share looks free.
    headroom = _total_requests(pod for pod in plan.pods_to_schedule if pod.key in target.headroom)
    free_capacity = free_capacity_of(plan.cluster, target.node) - headroom
    return any(_total_requests(c.pods).fits_in(free_capacity) for c in sources if c is not target)


def _total_requests(pods: Iterable[Pod]) -> Resources:
    return Resources.total(pod.requests for pod in pods)
