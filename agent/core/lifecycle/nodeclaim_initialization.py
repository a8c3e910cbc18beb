"""Decides the next step of a registered NodeClaim until its node is ready for pods.

1. ``uncordon_step``: a node that was cordoned at its registration is uncordoned once its pod network works and its pods
   can be bound.
2. ``initialization_step``: the node is marked as initialized once nothing is missing (``initialization_blocker``).

``nodeclaims`` calls the first while the node has the annotation ``names.STARTUP_CORDON``, and then the second.

Each step acts, waits, or deletes the NodeClaim of a node that has taken too long. A NodeClaim is *adopted* if it was
rebuilt for an instance that was already running.
"""

from datetime import timedelta

from agent.core.lifecycle.pod_network import network_test
from agent.core.lifecycle.pod_network_readiness import dead_peer_of, lacks_network, routes_due_at
from agent.core.lifecycle.reconcile_results import ReconcileResult, delete_step
from agent.core.lifecycle.uncordoning import cordoned_until, missing_driver
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.taints import READY_TIMEOUT, STARTUP_TAINT_TIMEOUT, is_ephemeral
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState, object_ref
from agent.model import names
from agent.model.actions import InitializeNode, OpenNode
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import Reason, format_duration
from agent.model.resources import ALLOCATION_RESOURCE_PREFIX, DEVICE_RESOURCE_PREFIX
from agent.model.times import earliest_after

# Uncordoning


def uncordon_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult:
    """Return the step for a node that was cordoned at its registration: uncordon it, wait, or delete the NodeClaim."""
    # If a user has uncordoned the node, there is no point in waiting for its network.
    if node.unschedulable:
        if lacks_network(cluster, node):
            # kube-scheduler prefers an empty node, and no pod that it bound here could start.
            return _await_network_step(cluster, claim, node)
        routes_at = routes_due_at(cluster, node)  # Calico delays a new node's routes while a BGP peer is down
        if routes_at is not None:
            return ReconcileResult(next_at=routes_at)

    test_failure = network_test.failure_of(cluster, claim)
    if test_failure is not None:
        return _failed_network_test_step(cluster, claim, test_failure)
    wait_until = network_test.result_due_at(cluster, claim, node)
    if wait_until is None:
        wait_until = cordoned_until(cluster, claim, node, node.taints)  # its pending pods cannot be bound yet
    if wait_until is not None:
        return ReconcileResult(next_at=wait_until)

    reason = Reason("Opened", f"node {node.name} is uncordoned for its pods")
    return ReconcileResult((OpenNode(reason=reason, claim=object_ref(claim.meta), node=object_ref(node.meta)),))


def _await_network_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult:
    """For a new node without a pod network, wait, or delete the NodeClaim after ``STARTUP_TAINT_TIMEOUT``.

    Unlike in ``_await_readiness_step``, a Ready node's NodeClaim is deleted even if node repair is disabled.
    """
    if node.ready != "True":
        return _await_readiness_step(cluster, claim, node, "is not ready")
    deadline = (claim.changed_at("Registered") or cluster.snapshot.now) + STARTUP_TAINT_TIMEOUT
    if cluster.snapshot.now < deadline:
        return ReconcileResult(next_at=deadline)
    message = (
        f"node {node.name} joined, but its pod network did not start within "
        f"{format_duration(STARTUP_TAINT_TIMEOUT.total_seconds())}"
    )
    return delete_step(claim, node_health.UNHEALTHY, message)


def _failed_network_test_step(
    cluster: ClusterState, claim: NodeClaim, failure: network_test.NetworkTestFailure
) -> ReconcileResult:
    """For a node that fails the network test, wait, or delete the NodeClaim after ``STARTUP_TAINT_TIMEOUT``."""
    now = cluster.snapshot.now
    # A drifted node is replaced sooner, because the edit that made it drift may have been the fix.
    timeout = network_test.RESULT_TIMEOUT if claim.is_true("Drifted") else STARTUP_TAINT_TIMEOUT
    deadline = failure.since + timeout
    if now >= deadline:
        return delete_step(claim, node_health.UNHEALTHY, f"node {failure.node.name} got no pods, because {failure}")
    annotate_at = network_test.failure_confirmed_at(cluster, failure)
    warn_at = failure.since + network_test.WARNING_DELAY
    return ReconcileResult(next_at=earliest_after(now, annotate_at, warn_at, deadline))


# Initialization


def initialization_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult:
    """Return the step that marks the node as initialized if it is ready for pods.

    Otherwise the step waits, or deletes the NodeClaim if the node has taken too long.
    """
    # A node that was initialized before it was adopted stays so, even if it is down now. Node repair then decides about
    # it, with all its safeguards for data and workloads.
    if names.ADOPTED_INSTANCE in claim.meta.annotations and names.INITIALIZED in node.meta.labels:
        return _mark_initialized_step(claim, node, f"node {node.name} was initialized before its NodeClaim was rebuilt")

    # Only running pods count here, because a pod can be bound to a node on which it cannot start.
    if lacks_network(cluster, node) and not _has_running_workload(cluster, node):
        return _await_network_step(cluster, claim, node)
    routes_at = routes_due_at(cluster, node)
    if routes_at is not None:
        return ReconcileResult(next_at=routes_at)
    blocker = initialization_blocker(cluster, claim, node)
    if blocker is not None:
        return _await_readiness_step(cluster, claim, node, blocker.message)
    return _mark_initialized_step(claim, node, f"node {node.name} is ready for pods")


def _mark_initialized_step(claim: NodeClaim, node: Node, message: str) -> ReconcileResult:
    reason = Reason("Initialized", message)
    return ReconcileResult((InitializeNode(reason=reason, claim=object_ref(claim.meta), node=object_ref(node.meta)),))


def initialization_blocker(cluster: ClusterState, claim: NodeClaim, node: Node) -> Reason | None:
    """Return why a registered node cannot be initialized yet, or None if it can.

    The message has no subject, as in "is not ready". Callers put the node's name in front of it. The code
    becomes the reason of the NodeClaim's Ready condition, where ``network_test.recorded_failure_of`` reads it.
    """
    if node.ready != "True":
        return Reason("NodeNotReady", "is not ready")
    startup_taints = {(taint.key, taint.effect) for taint in claim.startup_taints}
    for taint in node.taints:
        if is_ephemeral(taint):
            return Reason("KnownEphemeralTaintsExist", f"still has the taint {taint.key}")
        if (taint.key, taint.effect) in startup_taints:
            return Reason("StartupTaintsExist", f"still has the taint {taint.key}")

    if lacks_network(cluster, node):
        return Reason("NodeNotReady", "has no working pod network")
    if (peer_name := dead_peer_of(cluster, node)) is not None:
        return Reason("NodeNotReady", f"has no routes yet, because Calico waits for node {peer_name}, which is down")
    if (test_failure := network_test.failure_of(cluster, claim)) is not None:
        return Reason(network_test.FAILURE_CODE, f"gets no pods, because {test_failure}")
    if names.STARTUP_CORDON in node.meta.annotations and (driver := missing_driver(cluster, claim, node)):
        return Reason("ResourceNotRegistered", f"lacks the CSI driver {driver}, which a pending pod needs")
    return _missing_resource_reason(cluster, claim, node)


def _missing_resource_reason(cluster: ClusterState, claim: NodeClaim, node: Node) -> Reason | None:
    """Return a reason if the node lacks a resource that the NodeClaim requests, such as a GPU; otherwise None."""
    pods = cluster.pods_by_node.get(node.name, ())
    for resource, requested in claim.requests.items():
        if requested <= 0 or node.allocatable.amount(resource):
            continue
        # The kubelet does not report a resource that a DRA driver provides. A bound pod that requests it shows that it
        # is there.
        if any(pod.requests.amount(resource) for pod in pods):
            continue
        if resource.startswith(DEVICE_RESOURCE_PREFIX):
            return Reason(
                "DRADriverPoolsNotPublished", f"has no ResourceSlice of {resource.removeprefix(DEVICE_RESOURCE_PREFIX)}"
            )
        if resource.startswith(ALLOCATION_RESOURCE_PREFIX):
            return Reason("DevicesMissing", "lacks the devices that its intended pods request in their ResourceClaims")
        return Reason("ResourceNotRegistered", f"reports no {resource}")
    return None


def _await_readiness_step(cluster: ClusterState, claim: NodeClaim, node: Node, problem: str) -> ReconcileResult:
    """Return the step for a node that is not initialized yet: wait, or delete the NodeClaim after ``READY_TIMEOUT``.

    The NodeClaim is never deleted if node repair is disabled, or if the node is Ready and has workload pods.
    ``problem`` is for the message, such as "is not ready".
    """
    is_ready = node.ready == "True"
    # `ready_since` is the last transition of the Ready condition, whatever its status.
    waiting_since = claim.changed_at("Registered") if is_ready else node.ready_since
    is_in_use = is_ready and has_workload(cluster, node)
    if waiting_since is None or is_in_use or not cluster.snapshot.settings.repair:
        return ReconcileResult()

    deadline = waiting_since + READY_TIMEOUT
    if cluster.snapshot.now < deadline:
        return ReconcileResult(next_at=deadline)
    minutes = READY_TIMEOUT // timedelta(minutes=1)
    message = f"node {node.name} joined, and after {minutes} minutes it {problem}"
    return delete_step(claim, node_health.UNHEALTHY, message)


def has_workload(cluster: ClusterState, node: Node) -> bool:
    """Return whether a pod that would need another node without this one is bound to it."""
    return any(is_reschedulable(pod) for pod in cluster.pods_by_node.get(node.name, ()))


def _has_running_workload(cluster: ClusterState, node: Node) -> bool:
    """Return whether a pod that would need another node without this one has started on it."""
    return any(pod.phase == "Running" and is_reschedulable(pod) for pod in cluster.pods_by_node.get(node.name, ()))
