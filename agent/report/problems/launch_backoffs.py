"""Reports pods and NodePools whose launches are delayed, because their new nodes ended early or could not run them.

A *back-off* counts the failures in a row (``tries``) and delays the next attempt (``until``). Its record outlives that
delay, so most kinds are a problem only while something still waits for the node. The main kinds are ``LAUNCH``, for a
workload, and ``STATIC_POOL``, for a static NodePool. ``new_nodes`` reports the pools whose nodes fail to join.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from agent.core.lifecycle.launch_backoff.workloads import workload_id_of
from agent.core.state.backoff_kinds import BackoffKind, kind_of
from agent.core.state.backoffs import of_kind
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import INTERRUPTED
from agent.model.inputs.stored_state import Backoff
from agent.model.plan import Plan
from agent.model.reasons import Reason
from agent.report.problems.capacity_errors import lacks_capacity
from agent.report.problems.new_nodes import join_failures_by_pool
from agent.report.problems.titles_and_topics import new_nodes_topic, titled_problem
from agent.report.status_document import Problem

REPORTED_AFTER_FAILURES: Final = 2
"""A launch back-off is reported after this many failures in a row."""


def find_backoff_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each pod or NodePool whose launches are backing off after failures."""
    # Failed joins and undeclared taints have problems of their own.
    pools_reported_elsewhere = set(join_failures_by_pool(plan))
    pools_reported_elsewhere.update(
        notice.name for notice in plan.notices if notice.reason.code == BackoffKind.UNDECLARED_TAINT.code
    )
    failed_joins = of_kind(plan.stored.backoffs, BackoffKind.FAILED_JOIN).values()
    failed_join_reason_by_pool = {backoff.pool: backoff.reason for backoff in failed_joins if backoff.until > plan.now}

    for key, backoff in plan.stored.backoffs.items():
        if _needs_action_after_first_failure(plan, kind_of(key, backoff), backoff):
            kind, name = _backoff_subject(backoff)
            yield titled_problem(kind, name, backoff.reason.code, backoff.reason.message)
            continue

        # A pool whose node never became ready is reported after one failure, or the problem would seem to be over until
        # the next node is late too.
        has_failed_repeatedly = backoff.tries >= REPORTED_AFTER_FAILURES
        cause = backoff.reason if has_failed_repeatedly else failed_join_reason_by_pool.get(backoff.pool)
        if cause is None or backoff.pool in pools_reported_elsewhere:
            continue
        if _is_holding_up_launch(cluster, plan, key, backoff):
            yield _failed_launches_problem(plan, backoff, cause)


def _is_holding_up_launch(cluster: ClusterState, plan: Plan, key: str, backoff: Backoff) -> bool:
    """Return whether something waits for a node because of these failures, and not only for EC2's capacity."""
    if not (_delays_needed_launch(cluster, key, backoff) or _delays_spare_capacity(plan, backoff)):
        return False
    waits_only_for_ec2 = backoff.until <= plan.now and lacks_capacity(plan, backoff.pool)
    return not waits_only_for_ec2


def _backoff_subject(backoff: Backoff) -> tuple[str, str]:
    """Return the kind and name of the object under which the back-off is reported."""
    if backoff.pod:
        return "Pod", str(backoff.pod)
    return "NodePool", str(backoff.pool)


def _failed_launches_problem(plan: Plan, backoff: Backoff, cause: Reason) -> Problem:
    kind, name = _backoff_subject(backoff)
    nodes = f"the last {backoff.tries} nodes" if backoff.tries > 1 else "the last node"
    because = "most recently because" if backoff.tries > 1 else "because"
    if backoff.until > plan.now:
        outlook = f"Joinery tries another node at {backoff.until:%H:%M} UTC; to retry now: `joinery resume`"
    else:
        outlook = "Joinery is trying another node"
    message = f"{nodes} launched for {kind} {name} failed, {because} {cause}; {outlook}"
    problem = titled_problem(kind, name, "BackOff", message, new_nodes_topic(backoff.pool))
    if cause.code == INTERRUPTED:
        return msgspec.structs.replace(problem, title=f"EC2 keeps reclaiming the nodes for {kind} {name}")
    return problem


def _needs_action_after_first_failure(plan: Plan, kind: BackoffKind, backoff: Backoff) -> bool:
    """Return whether the back-off is of a kind that is reported at once, and still has an effect."""
    is_active = backoff.until > plan.now
    if kind in {BackoffKind.GANG, BackoffKind.GANG_REPLACEMENT}:
        return is_active and _is_unschedulable_or_blocking(plan, backoff.pod)
    if kind is BackoffKind.MISSING_DEVICES:
        return is_active
    return kind is BackoffKind.SCHEDULER_REFUSES


def _delays_needed_launch(cluster: ClusterState, key: str, backoff: Backoff) -> bool:
    """Return whether the back-off delays launches for a static NodePool, or for a pod that still has no node."""
    kind = kind_of(key, backoff)
    if kind is not BackoffKind.LAUNCH:
        return kind is BackoffKind.STATIC_POOL
    # The key names the pod's workload, or the pod itself. ``delayed_pods.next_backoff_end`` tries the same three.
    for pod in cluster.unbound_pods:
        if key in (kind.key(pod.meta.uid), kind.key(workload_id_of(pod)), kind.key(pod.key)):
            return True
    return False


def _delays_spare_capacity(plan: Plan, backoff: Backoff) -> bool:
    """Return whether the back-off delays a placeholder, which is an imaginary pod that reserves spare capacity."""
    return backoff.pod in plan.placeholders and _is_unschedulable_or_blocking(plan, backoff.pod)


def _is_unschedulable_or_blocking(plan: Plan, pod_key: str) -> bool:
    """Return whether the plan finds no node for the pod, or names the pod as the blocker of a disruption."""
    if any(failure.pod == pod_key for failure in plan.scheduling_failures):
        return True
    # This must match the ``source`` that the blocking rules give a ``DisruptionBlocker``.
    return any(blocked.blocker == f"Pod {pod_key}" for blocked in plan.blocked)
