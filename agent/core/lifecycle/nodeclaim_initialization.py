"""Marks a registered NodeClaim's node as initialized once it is ready for pods.

``initialization_blocker`` says what the node still lacks, which users see too. ``initialization_step`` decides what to
do in this cycle. How long a node may take before its NodeClaim is deleted is in ``starting_nodes.timeouts``.

A node that was cordoned at its registration gets its ``initialization_step`` only after it has been uncordoned
(``starting_nodes.startup_cordon``). The blocker is also asked for earlier, to explain that wait.
"""

from agent.core.lifecycle.pod_network import network_test
from agent.core.lifecycle.pod_network_readiness import dead_peer_of, lacks_network, routes_due_at
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.lifecycle.starting_nodes.timeouts import await_initialization_step, await_network_step
from agent.core.lifecycle.uncordoning import missing_driver
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.taints import is_ephemeral
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import InitializeNode, object_ref
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import Reason
from agent.model.resources import ALLOCATION_RESOURCE_PREFIX, DEVICE_RESOURCE_PREFIX


def initialization_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult:
    """Return the step that marks the node as initialized if it is ready for pods.

    Otherwise the step waits, or deletes the NodeClaim if the node has taken too long.
    """
    # An adopted NodeClaim was rebuilt for a running instance. If its node was initialized, it stays so, even if it is
    # down now. Node repair then decides about it, with all its safeguards for data and workloads.
    if names.ADOPTED_INSTANCE in claim.meta.annotations and names.INITIALIZED in node.meta.labels:
        message = f"Joinery recreated the missing NodeClaim of node {node.name}, which was already initialized"
        return _mark_initialized_step(claim, node, f"{message}; no action is needed")

    # Two blockers have their own wait. A missing network has a shorter timeout, and delayed routes end by themselves.
    if lacks_network(cluster, node) and not _has_running_workload(cluster, node):
        return await_network_step(cluster, claim, node)
    routes_at = routes_due_at(cluster, node)
    if routes_at is not None:
        return ReconcileResult(next_at=routes_at)

    blocker = initialization_blocker(cluster, claim, node)
    if blocker is not None:
        return await_initialization_step(cluster, claim, node, blocker.message)
    return _mark_initialized_step(claim, node, f"node {node.name} is ready for pods")


def _has_running_workload(cluster: ClusterState, node: Node) -> bool:
    """Return whether a pod that would need another node without this one has started on it.

    A pod that is only bound does not count, because pods can be bound to a node on which they cannot start.
    """
    return any(pod.phase == "Running" and is_reschedulable(pod) for pod in cluster.pods_by_node.get(node.name, ()))


def _mark_initialized_step(claim: NodeClaim, node: Node, message: str) -> ReconcileResult:
    reason = Reason("Initialized", message)
    return ReconcileResult((InitializeNode(reason=reason, claim=object_ref(claim.meta), node=object_ref(node.meta)),))


def initialization_blocker(cluster: ClusterState, claim: NodeClaim, node: Node) -> Reason | None:
    """Return why a registered node cannot be initialized yet, or None if it can.

    The message has no subject, as in "is not ready". Callers put the node's name in front of it. The code becomes the
    reason of the NodeClaim's Ready condition, so users' tools may depend on it.
    """
    if node.ready != "True":
        return Reason("NodeNotReady", "is not ready")
    return (
        _taint_blocker(claim, node)
        or _network_blocker(cluster, claim, node)
        or _volume_driver_blocker(cluster, claim, node)
        or _resource_blocker(cluster, claim, node)
    )


def _taint_blocker(claim: NodeClaim, node: Node) -> Reason | None:
    startup_taints = {(taint.key, taint.effect) for taint in claim.startup_taints}
    for taint in node.taints:
        if is_ephemeral(taint):
            return Reason("KnownEphemeralTaintsExist", f"still has the taint {taint.key}")
        if (taint.key, taint.effect) in startup_taints:
            return Reason("StartupTaintsExist", f"still has the taint {taint.key}")
    return None


def _network_blocker(cluster: ClusterState, claim: NodeClaim, node: Node) -> Reason | None:
    """Return a reason if the CNI plugin does not work, the routes are missing, or a probe pod has no connection."""
    if lacks_network(cluster, node):
        return Reason("NodeNotReady", "has no working pod network")
    if (peer_name := dead_peer_of(cluster, node)) is not None:
        message = f"has no pod network routes yet, because Calico waits for a BGP peer that is down: node {peer_name}"
        return Reason("NodeNotReady", message)
    if (test_failure := network_test.failure_of(cluster, claim)) is not None:
        return Reason(network_test.FAILURE_CODE, f"gets no pods, because {test_failure}")
    return None


def _volume_driver_blocker(cluster: ClusterState, claim: NodeClaim, node: Node) -> Reason | None:
    """Return a reason if the node is still cordoned for a CSI driver."""
    if names.STARTUP_CORDON in node.meta.annotations and (driver := missing_driver(cluster, claim, node)):
        return Reason("ResourceNotRegistered", f"lacks the CSI driver {driver}, which a pending pod needs")
    return None


def _resource_blocker(cluster: ClusterState, claim: NodeClaim, node: Node) -> Reason | None:
    """Return a reason if the node lacks a resource that the NodeClaim requests, such as a GPU."""
    pods = cluster.pods_by_node.get(node.name, ())
    for resource, requested in claim.requests.items():
        if requested <= 0 or node.allocatable.amount(resource):
            continue
        # The kubelet does not report a resource that a DRA driver provides. A bound pod that requests it shows that it
        # is there.
        if any(pod.requests.amount(resource) for pod in pods):
            continue
        return _missing_resource_reason(resource)
    return None


def _missing_resource_reason(resource: str) -> Reason:
    # Joinery invents two kinds of resource, so that it can plan DRA devices like any other.
    if resource.startswith(DEVICE_RESOURCE_PREFIX):  # the number of a driver's devices
        driver = resource.removeprefix(DEVICE_RESOURCE_PREFIX)
        return Reason("DRADriverPoolsNotPublished", f"has no ResourceSlice of {driver}")
    if resource.startswith(ALLOCATION_RESOURCE_PREFIX):  # devices that match a ResourceClaim's selectors
        return Reason("DevicesMissing", "lacks the devices that its intended pods request in their ResourceClaims")
    return Reason("ResourceNotRegistered", f"reports no {resource}")
