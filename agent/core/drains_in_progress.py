"""Collects the next step of each drain: of the deleted NodeClaims, and of the nodes under `joinery replace`.

An object is *busy* while an action from an earlier cycle is still running on it. Nothing is decided for it meanwhile.
If the function of a ``barrier.run`` raises, the result is the fallback value: the second argument.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.draining.deleted_pools.stuck_nodes import deleted_pool_warnings
from agent.core.draining.drain_steps import DrainPlanner
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.existing_nodes import ExistingResult
from agent.core.lifecycle.cordoning.cordon_requests import CordonRequest
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.node_steps import drain_fixed_worker, reconcile_deleted_claim
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonReason
from agent.core.state.removals import workers_being_replaced
from agent.model.kubernetes import Node

_NO_CHANGE: Final = ReconcileResult()
"""The step of a drain that is busy or raises. It keeps the node's cordon, which would end without any request."""


class _DrainStep(NamedTuple):
    node: Node | None
    result: ReconcileResult


def add_drains(
    cluster: ClusterState, existing: ExistingResult, scheduled: SchedulingResult, barrier: ExceptionBarrier
) -> ExistingResult:
    """Return ``existing`` with the drains' steps in front of its own. ``scheduled`` says where their pods can run."""
    drains = DrainPlanner(cluster, scheduled)
    steps = [*_deleted_claim_steps(cluster, drains, barrier), *_fixed_worker_steps(cluster, drains, barrier)]
    results = [step.result for step in steps]
    with barrier.guard("deleted NodePools"):
        pool_warnings = tuple(deleted_pool_warnings(cluster, drains.by_node.values()))
        results.append(ReconcileResult(notices=pool_warnings))

    return replace(
        existing,
        actions=tuple(action for result in results for action in result.actions) + existing.actions,
        notices=tuple(notice for result in results for notice in result.notices) + existing.notices,
        recheck_times=tuple(result.next_at for result in results) + existing.recheck_times,
        cordon_requests={**existing.cordon_requests, CordonReason.DRAIN: _cordon_request_by_node(steps)},
    )


def _deleted_claim_steps(
    cluster: ClusterState, drains: DrainPlanner, barrier: ExceptionBarrier
) -> Iterator[_DrainStep]:
    for claim in cluster.snapshot.claims:
        if claim.meta.deleted_at is None:
            continue
        result = _NO_CHANGE
        if claim.name not in cluster.snapshot.busy:
            part = f"the next step of NodeClaim {claim.name}"
            result = barrier.run(part, _NO_CHANGE, reconcile_deleted_claim, cluster, drains, claim)
        yield _DrainStep(cluster.node_of(claim), result)


def _fixed_worker_steps(cluster: ClusterState, drains: DrainPlanner, barrier: ExceptionBarrier) -> Iterator[_DrainStep]:
    for node in workers_being_replaced(cluster):
        result = _NO_CHANGE
        if node.name not in cluster.snapshot.busy:
            result = barrier.run(
                f"the drain of node {node.name}", _NO_CHANGE, drain_fixed_worker, cluster, drains, node
            )
        yield _DrainStep(node, result)


def _cordon_request_by_node(steps: Iterable[_DrainStep]) -> dict[str, CordonRequest]:
    """Return the most restrictive request for each node, which is the one with the highest ``CordonState``.

    A node that is returning to its pool has several NodeClaims, and so several requests.
    """
    requests: dict[str, CordonRequest] = {}
    for node, result in steps:
        if node is not None and (node.name not in requests or requests[node.name].state < result.cordon_request.state):
            requests[node.name] = result.cordon_request
    return requests
