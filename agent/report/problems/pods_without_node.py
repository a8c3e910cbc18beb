"""Reports pods that need a new node and get none, where a list of pending pods would not show the urgency or the fix.

These are the pods of a worker that `joinery replace` is draining, those of a node that EC2 is about to reclaim, and
those that wait for the user to raise a limit.
"""

from collections import defaultdict
from collections.abc import Container, Iterator
from typing import Final

from agent.core.lifecycle.launch_backoff.workloads import workload_id_of
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import INTERRUPTED
from agent.core.state.removals import all_disruptions, workers_being_replaced
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.commands import advise_editing_manifest
from agent.model.kubernetes import Pod
from agent.model.messages.quoting import shell_quote
from agent.model.names import ClaimName, PodKey
from agent.model.plan import Plan
from agent.model.reasons import Reason, pluralize
from agent.report.formatting.money_and_units import format_first_and_count
from agent.report.problems.drained_workers_still_running import (
    MAX_NODES_IN_COMMAND,
)
from agent.report.problems.launch_backoffs import REPORTED_AFTER_FAILURES
from agent.report.problems.titles_and_topics import (
    launch_rejected_problem,
)
from agent.report.status_document import Problem

LIMIT_CODES: Final = frozenset({"MaxNodes", "MaxPricePerHour", "LimitExceeded"})
"""The codes for a pod that stays unschedulable until the user raises a limit, in the settings or on a NodePool."""


def find_waiting_worker_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield a problem if workers that `joinery replace` is draining wait for a node that EC2 does not launch.

    Their pods are still running, so there is no pending pod that would reveal this.
    """
    worker_by_pod: dict[PodKey, str] = {}
    for node in workers_being_replaced(cluster):
        for pod in cluster.pods_by_node.get(node.name, ()):
            worker_by_pod[pod.key] = node.name
    if not worker_by_pod:
        return
    cause_by_pod = _launch_errors_by_pod(cluster, plan, worker_by_pod)
    if not cause_by_pod:
        return

    workers = sorted({worker_by_pod[pod_key] for pod_key in cause_by_pod})
    and_more = f" and {len(workers) - 1} more" if len(workers) > 1 else ""
    message = (
        f"the pods of node {workers[0]}{and_more} cannot be rescheduled: {cause_by_pod[min(cause_by_pod)]}; "
        f"to roll back: `joinery replace --undo {shell_quote(*workers[:MAX_NODES_IN_COMMAND])}`"
    )
    yield launch_rejected_problem("Node", workers[0], message)


def _launch_errors_by_pod(cluster: ClusterState, plan: Plan, pod_keys: Container[PodKey]) -> dict[PodKey, str]:
    """Return a message for each of these pods that needs a node which EC2 does not launch."""
    messages = {}
    for failure in plan.scheduling_failures:
        for _, reason in failure.reasons:
            if failure.pod in pod_keys and reason.code == "InsufficientCapacity":
                messages[failure.pod] = reason.message

    for placement in plan.placements:
        if placement.pod not in pod_keys:
            continue
        claim = cluster.claims_by_name.get(ClaimName(placement.claim or ""))
        if claim is None or claim.provider_id:
            continue  # the pod's target is not a NodeClaim that still waits for its instance
        error = plan.in_process_state.launch_errors.get(claim.uid)
        if error is not None and not error.capacity:  # after a lack of capacity, other offerings are tried at once
            messages[placement.pod] = f"{error.message}; see: `joinery check`"
    return messages


def find_interrupted_node_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each interrupted node with pods that cannot be rescheduled. EC2 does not wait for them."""
    node_names = _interrupted_node_names(cluster, plan)
    if not node_names:
        return
    reason_by_pod: dict[PodKey, Reason] = {}
    for failure in plan.scheduling_failures:
        if failure.reasons:
            _, reason = failure.reasons[0]  # that of the NodePool which comes closest
            reason_by_pod[failure.pod] = reason

    for node_name in sorted(node_names):
        stranded_pods = [
            pod.key
            for pod in cluster.pods_by_node.get(names.NodeName(node_name), ())
            if pod.key in reason_by_pod
            and not is_expendable(cluster.snapshot, pod)
            and not _is_in_first_backoff(plan, pod, reason_by_pod[pod.key])
        ]
        if stranded_pods:
            title = (
                f"EC2 is interrupting node {node_name}, "
                f"and pod {format_first_and_count(stranded_pods)} has nowhere else to run"
            )
            reason = reason_by_pod[min(stranded_pods)]
            message = f"{title}: {reason.brief or reason.message}; see: `joinery explain node/{shell_quote(node_name)}`"
            yield Problem("Node", node_name, "ReclaimedWithoutPlace", message, title)


def _interrupted_node_names(cluster: ClusterState, plan: Plan) -> set[str]:
    """Return the nodes that EC2 is about to reclaim, including those whose drain only begins with this plan."""
    node_names: set[str] = set()
    for disruption, node in all_disruptions(cluster):
        claim = disruption.claim
        if disruption.reason.code == INTERRUPTED or (claim is not None and claim.interruption):
            node_names.add(node.name)
    for action in plan.actions:
        if isinstance(action, DisruptNode) and action.reason.code == INTERRUPTED and action.node is not None:
            node_names.add(action.node.name)
    return node_names


def _is_in_first_backoff(plan: Plan, pod: Pod, reason: Reason) -> bool:
    """Return whether the pod's new node is only delayed by a few seconds, because its last one ended early."""
    backoff = plan.stored.backoffs.get(BackoffKind.LAUNCH.key(workload_id_of(pod)))
    return reason.code == "BackOff" and backoff is not None and backoff.tries < REPORTED_AFTER_FAILURES


def find_limit_problems(plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each limit and NodePool for which pods are waiting, with the number of those pods."""
    reasons_by_code_and_pool: dict[tuple[str, str], list[Reason]] = defaultdict(list)
    for failure in plan.scheduling_failures:
        for pool_name, reason in failure.reasons:
            if reason.code in LIMIT_CODES:
                reasons_by_code_and_pool[reason.code, pool_name].append(reason)

    for (code, pool_name), reasons in sorted(reasons_by_code_and_pool.items()):
        if code == "LimitExceeded":
            limit = f"a limit of NodePool {pool_name}"
            advice = advise_editing_manifest("NodePool", pool_name)
        else:
            limit = code[0].lower() + code[1:]  # the setting's name, such as maxNodes
            advice = f"change {limit} in the settings, then: `systemctl restart joinery`"
        pod_count = len(reasons)
        verb = "is" if pod_count == 1 else "are"
        message = f"{pluralize(pod_count, 'pod')} {verb} pending: {reasons[0].message}; to raise the limit: {advice}"
        yield Problem("NodePool", pool_name, code, message, title=f"{limit} is reached")
