"""Tells what each NodePool would launch for one pod, or why it would launch nothing, for `joinery explain`.

An explanation must not contradict what Joinery does, so the real scheduler gives the answer. The pod is scheduled alone
in each pool, as if every node were full.
"""

from collections.abc import Iterable, Iterator
from itertools import chain

import msgspec

from agent.core.draining.memory_leaks import LEAK_BACKOFF, LIMIT_CODES, find_leaks, reason_with_leak_advice
from agent.core.provisioning.node_templates import group_pools_by_weight, why_unusable
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.state.cluster import ClusterState
from agent.core.state.pod_owners import workload_key
from agent.core.state.state_nodes import StateNode
from agent.model.actions import Launch
from agent.model.kubernetes import NodePool, Pod
from agent.model.names import PoolName
from agent.model.plan import Plan
from agent.model.reasons import Reason
from agent.model.resources import ZERO


class PoolLaunchOption(msgspec.Struct, frozen=True):
    """What one pool would launch for a pod, assuming that it is the only pool and that all nodes are full."""

    pool: PoolName
    weight: int
    launch: Launch | None = None
    reason: Reason | None = None
    """Why the pool would launch nothing."""


def launch_options(
    cluster: ClusterState, plan: Plan, pod: Pod, pools: Iterable[NodePool]
) -> Iterator[PoolLaunchOption]:
    """Yield what each pool would launch for this pod alone if all nodes were full, highest weight first."""
    pending_pod = msgspec.structs.replace(pod, node_name=None, phase="Pending", unschedulable=True)
    inputs = build_scheduling_input(cluster, (pending_pod,))
    inputs = msgspec.structs.replace(inputs, nodes=tuple(_as_full_node(state_node) for state_node in inputs.nodes))

    for pool in chain.from_iterable(group_pools_by_weight(pools)):
        option = _schedule_in_pool(inputs, pool)
        if option.reason is not None:
            reason = _blame_memory_leak(cluster, plan, pod, pool, option.reason)
            option = msgspec.structs.replace(option, reason=reason)
        yield option


def _blame_memory_leak(cluster: ClusterState, plan: Plan, pod: Pod, pool: NodePool, reason: Reason) -> Reason:
    """Return the reason to show for the pool's refusal: ``reason`` itself, unless a memory leak is behind it.

    Like the plan, this does not advise higher limits or larger nodes if a leak would only fill them.
    """
    workload = workload_key(cluster.snapshot, pod)
    if workload in find_leaks(cluster.snapshot):
        return reason_with_leak_advice(reason, pool.name, workload)
    # The pool may be at a limit because another workload leaks. But a leak reason with a ``mismatch`` says that the
    # leaking pod suits no instance type, which affects no other pod.
    leak_reason = _leak_reasons(plan).get(pool.name)
    if reason.code in LIMIT_CODES and leak_reason is not None and not leak_reason.mismatch:
        return leak_reason
    return reason


def _schedule_in_pool(inputs: SchedulingInput, pool: NodePool) -> PoolLaunchOption:
    """Schedule the input's one pod with this pool alone."""
    if (unusable_reason := why_unusable(pool, inputs)) is not None:
        return PoolLaunchOption(pool.name, pool.weight, reason=unusable_reason)
    result = schedule(msgspec.structs.replace(inputs, pools=(pool,)))
    launch = result.launches[0] if result.launches else None
    pools_and_reasons = chain.from_iterable(failure.reasons for failure in result.failures)
    first_reason = next((reason for _, reason in pools_and_reasons), None)
    return PoolLaunchOption(pool.name, pool.weight, launch, first_reason)


def _leak_reasons(plan: Plan) -> dict[str, Reason]:
    """Return the reasons in which the plan blames a memory leak for an unschedulable pod, by pool name."""
    reason_by_pool: dict[str, Reason] = {}
    for failure in plan.scheduling_failures:
        reason_by_pool |= {pool: reason for pool, reason in failure.reasons if reason.code == LEAK_BACKOFF.code}
    return reason_by_pool


def _as_full_node(state_node: StateNode) -> StateNode:
    """Return copies of the node and its NodeClaim that take no pods but still count against limits.

    A launched NodeClaim counts with its ``capacity``, which is left as it is.
    """
    node = state_node.node
    if node is not None:
        node = msgspec.structs.replace(node, allocatable=ZERO)
    claim = state_node.claim
    if claim is not None:
        claim = msgspec.structs.replace(claim, allocatable=ZERO, requests=ZERO)
    return StateNode(node, claim)
