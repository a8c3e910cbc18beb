"""Cordons nodes that only a PodDisruptionBudget (PDB) blocks, because some operators react to a cordon.

An operator often protects its primary with a PDB that never allows an eviction, so the node could never be replaced.
But once the node is cordoned, CloudNativePG and Zalando's operator switch over to a standby, Longhorn releases a node
without data, and Strimzi restarts a pod whose eviction was rejected. Joinery calls all of these a *switchover*.

So such a node is cordoned for some minutes. The only pods that Joinery moves meanwhile are standbys that share their
primary's node. If the PDB then allows the eviction, the node is disrupted like any other. If not, it is uncordoned, and
a back-off prevents another attempt for hours.

An attempt's only state is the node's cordon annotation, with its reason and time. ``lifecycle.cordoning`` writes that
from the requests made here, and lifts a cordon for which there is no request. So each cycle renews it with UNCHANGED.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.switchovers.ongoing_attempts import (
    Attempt,
    Failed,
    Untouched,
    Waiting,
    cordon_timeout,
    find_attempts,
    outcome_of,
)
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.disruption_blockers.switchovers import should_try_switchover
from agent.core.draining.workloads import longhorn_replicas
from agent.core.lifecycle.cordoning.cordon_requests import UNCHANGED, CordonRequest, CordonState, request_uncordon
from agent.core.scheduling.eviction_rules import (
    pdbs_blocking_eviction,
    pdbs_with_unseen_evictions,
    pods_selected_by_pdb,
)
from agent.core.scheduling.pod_classification import is_active
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import cordon_reason_of
from agent.core.state.disruption_policies import policy_of
from agent.model.actions import EvictPod, object_ref
from agent.model.reasons import BlockedNode, Reason, ReasonCode, format_duration


class SwitchoverPlan(NamedTuple):
    """This cycle's decisions about switchovers."""

    cordon_requests: dict[str, CordonRequest]
    """Whether to cordon a node, uncordon it or leave it as it is, by node name."""
    evictions: tuple[EvictPod, ...]
    """The evictions of standbys that share their primary's node."""
    backoffs: Backoffs
    """A new back-off for each node whose attempt has just failed."""
    recheck_times: tuple[datetime, ...]
    """When the ongoing attempts time out."""


def plan_switchovers(plan: DisruptionPlanBuilder, blocked: Sequence[BlockedNode]) -> SwitchoverPlan:
    """Return which ``blocked`` nodes to cordon, and which nodes to uncordon because no switchover came in time."""
    cordon_requests: dict[str, CordonRequest] = {}
    evictions: list[EvictPod] = []
    new_backoffs = Backoffs()
    recheck_times: list[datetime] = []

    attempts = list(find_attempts(plan.cluster))
    for attempt in attempts:
        match outcome_of(plan, attempt):
            case Untouched():  # The node is being disrupted, or an action on it is in progress.
                cordon_requests[attempt.node.name] = UNCHANGED
            case Waiting(times_out_at, standby_evictions):  # The operator still has time.
                cordon_requests[attempt.node.name] = UNCHANGED
                evictions += standby_evictions
                recheck_times.append(times_out_at)
            case Failed(backoff, is_recorded):
                cordon_requests[attempt.node.name] = request_uncordon(backoff.reason)
                if not is_recorded:
                    new_backoffs[attempt.claim.name] = backoff

    cordon_requests |= _new_cordons(plan, blocked, attempts)
    stored_backoffs = backoffs.by_stored_key(BackoffKind.SWITCHOVER, new_backoffs)
    return SwitchoverPlan(cordon_requests, tuple(evictions), stored_backoffs, tuple(recheck_times))


def _new_cordons(
    plan: DisruptionPlanBuilder, blocked: Sequence[BlockedNode], attempts: Sequence[Attempt]
) -> dict[str, CordonRequest]:
    """Return the requests that cordon further nodes, by node name, as far as the disruption budgets allow."""
    cluster = plan.cluster
    # The budgets do not count a cordon as a disruption. Each may lead to one, so they are counted here.
    cordoned_per_pool = Counter(attempt.claim.pool for attempt in attempts)
    nodes_with_pods = {c.node.name for c in plan.candidates if c.pods}
    is_switchover_ongoing = any(attempt.node.name in nodes_with_pods for attempt in attempts)

    cordon_requests: dict[str, CordonRequest] = {}
    for candidate, reason in sorted(_nodes_blocked_by_operators(plan, blocked), key=_ec2_deadlines_first):
        # An operator needs an uncordoned node to switch over to, so only one node with pods is cordoned at a time.
        if candidate.pods and (is_switchover_ongoing or _has_eviction_under_way(cluster, candidate)):
            continue
        allowed_count = plan.budgets.allowed(candidate.pool, reason).nodes
        # A reason without a `budget_reason`, such as expiration, ignores the budgets.
        if policy_of(reason).budget_reason and cordoned_per_pool[candidate.pool.name] >= allowed_count:
            continue
        cordoned_per_pool[candidate.pool.name] += 1
        if candidate.pods:
            is_switchover_ongoing = True
        cordon_requests[candidate.node.name] = _cordon_request(cluster, candidate, reason)
    return cordon_requests


def _ec2_deadlines_first(entry: tuple[Candidate, ReasonCode]) -> bool:
    _, reason = entry
    return policy_of(reason).ec2_deadline is None


def _nodes_blocked_by_operators(
    plan: DisruptionPlanBuilder, blocked: Sequence[BlockedNode]
) -> Iterator[tuple[Candidate, ReasonCode]]:
    """Yield the uncordoned nodes whose only blockers a cordon may lift, each with the reason for its disruption."""
    cluster = plan.cluster
    reasons_by_node: defaultdict[str, list[ReasonCode]] = defaultdict(list)
    for entry in blocked:
        reasons_by_node[entry.node].append(entry.reason)

    for candidate in plan.candidates:
        if candidate.node.unschedulable or cordon_reason_of(candidate.node, candidate.claim):
            continue
        for reason in reasons_by_node[candidate.node.name]:
            if policy_of(reason).is_consolidation and not _is_worth_consolidating(plan, candidate):
                continue
            blockers = list(find_blockers(cluster, candidate, reason))
            if blockers and all(should_try_switchover(cluster, candidate, blocker, reason) for blocker in blockers):
                yield candidate, reason
                break


def _is_worth_consolidating(plan: DisruptionPlanBuilder, candidate: Candidate) -> bool:
    """Return whether the node is empty, or consolidation's search would remove it once its pods have finished."""
    return not candidate.pods or candidate.claim.name in plan.findings.consolidation.finishing


def _has_eviction_under_way(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether a workload on the node is just losing a pod, although all of its pods still look ready."""
    return any(pod.owner_uid in cluster.once(_owners_losing_a_pod) for pod in candidate.pods)


def _owners_losing_a_pod(cluster: ClusterState) -> set[str]:
    """Return the UIDs of the controllers whose PDB has counted an eviction that the pods do not show yet."""
    owner_uids: set[str] = set()
    for pdb_key in cluster.once(pdbs_with_unseen_evictions):
        owner_uids.update(pod.owner_uid for pod in pods_selected_by_pdb(cluster, pdb_key))
    return owner_uids


def _cordon_request(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> CordonRequest:
    """Return the request that cordons the node.

    It also attempts each eviction that a PDB will reject, because the rejection is what makes Strimzi restart a pod.
    """
    node = candidate.node
    workload_pods = (pod for pod in cluster.pods_by_node[node.name] if is_active(pod) and not pod.is_tied_to_node)
    evictions = tuple(object_ref(pod.meta) for pod in workload_pods if pdbs_blocking_eviction(cluster, pod))
    blocker = "Longhorn" if longhorn_replicas.is_node_protected(cluster, node.name) else "a PodDisruptionBudget"
    message = (
        f"Joinery wants to remove node {node.name}, but {blocker} blocks the drain; the node is cordoned for up to "
        f"{format_duration(cordon_timeout(cluster, node).total_seconds())}, so that a database or storage operator "
        "can move pods off it; if the drain is still blocked then, Joinery uncordons the node"
    )
    return CordonRequest(CordonState.CORDONED, Reason(reason, message), evictions=evictions)
