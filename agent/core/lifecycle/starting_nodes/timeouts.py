"""Decides how long to wait for a node that has joined but cannot take pods, before its NodeClaim is deleted.

The node                        Counted from               Timeout                 It is never deleted if
------------------------------  -------------------------  ----------------------  -----------------------------------
is not Ready                    the last change of Ready   READY_TIMEOUT           repair is off
is Ready, without pod network   its registration           STARTUP_TAINT_TIMEOUT   -
fails the network test          the start of the test      STARTUP_TAINT_TIMEOUT   -
is Ready, with another problem  its registration           READY_TIMEOUT           repair is off, or it has a workload

"Repair" is the setting that lets Joinery replace unhealthy nodes. The two network problems do not depend on it, because
they count as a failed join, like an instance that never registers. A drifted node that fails the network test gets
only ``network_test.RESULT_TIMEOUT``.

Each function returns a *step*, which is what to do for one NodeClaim in this cycle: here, to wait or to delete it.
"""

from datetime import datetime, timedelta
from typing import Final

from agent.core.lifecycle.pod_network import network_test
from agent.core.lifecycle.reconcile_results import ReconcileResult, delete_step
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.taints import READY_TIMEOUT, STARTUP_TAINT_TIMEOUT
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import format_duration
from agent.model.times import earliest_after

_WAIT_WITHOUT_DEADLINE: Final = ReconcileResult()


def await_network_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult:
    """Return the step for a node on which the CNI plugin does not work yet."""
    if node.ready != "True":
        return _await_ready_step(cluster, claim, node)
    registered_at = claim.changed_at("Registered") or cluster.snapshot.now
    timeout = format_duration(STARTUP_TAINT_TIMEOUT.total_seconds())
    message = f"node {node.name} joined, but its pod network did not start within {timeout}"
    return _wait_or_delete(cluster, claim, registered_at + STARTUP_TAINT_TIMEOUT, message)


def await_network_test_step(
    cluster: ClusterState, claim: NodeClaim, failure: network_test.NetworkTestFailure
) -> ReconcileResult:
    """Return the step for a node that fails the network test, in which a probe pod has to reach the API server."""
    now = cluster.snapshot.now
    # A drifted node is replaced sooner, because the edit that made it drift may have been the fix.
    timeout = network_test.RESULT_TIMEOUT if claim.is_true("Drifted") else STARTUP_TAINT_TIMEOUT
    deadline = failure.since + timeout
    if now >= deadline:
        return delete_step(claim, node_health.UNHEALTHY, f"node {failure.node.name} got no pods, because {failure}")
    # Before the deadline, ``network_test`` needs a cycle to store the failure on the Node, and one to warn about it.
    store_at = network_test.failure_confirmed_at(cluster, failure)
    warn_at = failure.since + network_test.WARNING_DELAY
    return ReconcileResult(next_at=earliest_after(now, store_at, warn_at, deadline))


def await_initialization_step(cluster: ClusterState, claim: NodeClaim, node: Node, problem: str) -> ReconcileResult:
    """Return the step for a node that lacks anything else. ``problem`` says what, as in "still has the taint x"."""
    if node.ready != "True":
        return _await_ready_step(cluster, claim, node)
    if has_workload(cluster, node):
        return _WAIT_WITHOUT_DEADLINE
    problem += "; check the DaemonSets that set up new nodes, such as the CNI plugin and device drivers"
    return _wait_or_repair(cluster, claim, node, problem, since=claim.changed_at("Registered"))


def has_workload(cluster: ClusterState, node: Node) -> bool:
    """Return whether a pod that would need another node without this one is bound to it."""
    return any(is_reschedulable(pod) for pod in cluster.pods_by_node.get(node.name, ()))


def _await_ready_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult:
    # `ready_since` is the last transition of the Ready condition, whatever its status.
    return _wait_or_repair(cluster, claim, node, "is not ready", since=node.ready_since)


def _wait_or_repair(
    cluster: ClusterState, claim: NodeClaim, node: Node, problem: str, *, since: datetime | None
) -> ReconcileResult:
    """Return the step that deletes the NodeClaim once the problem has lasted ``READY_TIMEOUT``, if repair is on."""
    if since is None or not cluster.snapshot.settings.repair:
        return _WAIT_WITHOUT_DEADLINE
    minutes = READY_TIMEOUT // timedelta(minutes=1)
    message = f"node {node.name} joined, but counts as failed because after {minutes} minutes it {problem}"
    return _wait_or_delete(cluster, claim, since + READY_TIMEOUT, message)


def _wait_or_delete(cluster: ClusterState, claim: NodeClaim, deadline: datetime, message: str) -> ReconcileResult:
    if cluster.snapshot.now < deadline:
        return ReconcileResult(next_at=deadline)
    return delete_step(claim, node_health.UNHEALTHY, message)
