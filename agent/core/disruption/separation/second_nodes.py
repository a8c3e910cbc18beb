"""Finds a second node for a replica that shares its node with all others: an existing node, or else a new one.

``replica_separation`` moves one replica of a Service whose replicas all run on one node, so that the Service survives
the loss of that node. It first asks ``existing_second_node``. If there is none and ``may_launch_second_node`` agrees,
``schedule_on_new_node`` plans a launch.

kube-scheduler places the replacement pod, so it is enough to know that some other node can take it. The checks here
therefore stand in for a full scheduling run, which would take too long in a large cluster.

The user can annotate a NodePool with allow-downtime, to accept outages in return for fewer nodes. Consolidation may
put replicas back together there, so such a pool never provides the second node.
"""

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.disruption_blockers.colocated_replicas import ColocatedReplicas
from agent.core.disruption_blockers.serving_workers import is_ready_and_not_disrupted
from agent.core.lifecycle.pod_network_readiness import nodes_with_broken_network
from agent.core.memory_usage.full_nodes import find_full_nodes
from agent.core.provisioning.provisioner import may_launch
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.full_node_avoidance import is_candidate_node
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.scheduling.node_affinity import with_node_requirement
from agent.core.scheduling.node_fit import free_capacity_of
from agent.core.scheduling.pod_classification import is_active, pods_launched_for
from agent.core.scheduling.requirements import selector_matches
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.scheduling_constraints import Requirement

_MAX_WAIT_FOR_OTHER_NODES: Final = timedelta(minutes=5)
"""A NodeClaim that is not initialized after this long no longer delays a launch for replicas."""
_RECENT_CLAIM_AGE: Final = timedelta(hours=1)
"""An older NodeClaim no longer counts as an attempt to provide a second node."""


def existing_second_node(
    cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult
) -> Node | None:
    """Return another node that has free capacity for one of the replicas, or None.

    Nodes on which ``scheduled`` places pending pods are left out, because their free capacity may be taken.
    """
    pending_pod_keys = {pending.key for pending in cluster.unbound_pods}
    receiving_nodes = {placement.node for placement in scheduled.placements if placement.pod in pending_pod_keys}
    for node in possible_second_nodes(cluster, replicas):
        if node.name not in receiving_nodes:
            return node
    return None


def possible_second_nodes(cluster: ClusterState, replicas: ColocatedReplicas) -> Iterator[Node]:
    """Yield each other node that could take one of the replicas now."""
    pod = replicas.pod_to_move
    for node in cluster.once(_schedulable_nodes):
        has_capacity = node.name != replicas.node.name and pod.requests.fits_in(free_capacity_of(cluster, node))
        if has_capacity and is_candidate_node(cluster, pod, node) and _is_lasting_target(cluster, pod, node):
            yield node


def _schedulable_nodes(cluster: ClusterState) -> list[Node]:
    """Return the uncordoned nodes that have a working pod network and are not short of memory.

    Nodes that the daemon has tainted as idle come last, so that they can remain empty and be removed.
    """
    unusable_names = cluster.once(find_full_nodes) | cluster.once(nodes_with_broken_network)
    targets: list[Node] = []
    for node in cluster.snapshot.nodes:
        # A node may still have the memory taint although ``find_full_nodes`` no longer lists it.
        if not node.unschedulable and not node.has_memory_full_taint and node.name not in unusable_names:
            targets.append(node)
    return sorted(targets, key=lambda node: (node.is_idle, node.name))


def _is_lasting_target(cluster: ClusterState, pod: Pod, node: Node) -> bool:
    """Return whether the pod can run beside the node's other pods, and is unlikely to be evicted soon."""
    if not is_ready_and_not_disrupted(cluster, node):
        return False
    neighbors = [other for other in cluster.pods_by_node.get(node.name, ()) if is_active(other)]
    if any(_repels(pod, other) or _repels(other, pod) for other in neighbors):
        return False
    claim = cluster.claim_of(node.name)
    if claim is None:
        return True  # Joinery did not launch this node, and does not consolidate it
    pool = cluster.pool_of(claim)
    if pool is None or pool.allows_downtime:
        return False
    # A test node only tests an image or a configuration, and serves no pods.
    if claim.is_test_node or not claim.is_true("Initialized"):
        return False
    # A node that runs only Jobs is removed when they end, and a replica would prevent that. So the node must be empty,
    # or have a long-running pod.
    restart_policies = {other.restart_policy for other in neighbors if not other.is_tied_to_node}
    return not restart_policies or "Always" in restart_policies


def _repels(pod: Pod, other: Pod) -> bool:
    """Return whether a required anti-affinity of ``pod`` may forbid it to share a node with ``other``.

    The topology key is ignored, because two pods on one node are in the same domain for any key that the node has.
    """
    for term in pod.anti_affinity:  # only the required terms
        namespaces = term.namespaces or (pod.meta.namespace,)
        may_cover_namespace = other.meta.namespace in namespaces or term.namespace_selector is not None
        if may_cover_namespace and term.selector is not None and selector_matches(term.selector, other.meta.labels):
            return True
    return False


def claims_launched_for(cluster: ClusterState, replicas: ColocatedReplicas) -> Iterator[NodeClaim]:
    """Yield the recent NodeClaims that were launched to separate these replicas."""
    for claim in cluster.once(recent_claims_by_pod).get(replicas.pod_to_move.key, ()):
        # Skip a NodeClaim from before the replicas were ready: it was launched for the pod while that was Pending.
        if claim.meta.created_at is None or claim.meta.created_at > replicas.ready_since:
            yield claim


def recent_claims_by_pod(cluster: ClusterState) -> dict[str, list[NodeClaim]]:
    """Return the recent NodeClaims, by the key of each pod for which they were launched."""
    cutoff = cluster.snapshot.now - _RECENT_CLAIM_AGE
    claims_by_pod: dict[str, list[NodeClaim]] = {}
    for claim in cluster.snapshot.claims:
        if claim.meta.created_at is None or claim.meta.created_at > cutoff:
            for key in pods_launched_for(claim):
                claims_by_pod.setdefault(key, []).append(claim)
    return claims_by_pod


def is_starting(claim: NodeClaim) -> bool:
    """Return whether the NodeClaim is still on its way to becoming a node."""
    return not claim.is_true("Initialized") and not claim.is_being_removed


def may_launch_second_node(cluster: ClusterState, scheduled: SchedulingResult) -> bool:
    """Return whether launches are allowed, and no planned or starting node may have capacity for the replica."""
    if not may_launch(cluster.snapshot) or scheduled.launches:
        return False
    cutoff = cluster.snapshot.now - _MAX_WAIT_FOR_OTHER_NODES
    for claim in cluster.snapshot.claims:
        is_young = claim.meta.created_at is None or claim.meta.created_at > cutoff
        if is_young and not claim.is_test_node and is_starting(claim):
            return False
    return True


def schedule_on_new_node(cluster: ClusterState, pod: Pod) -> SchedulingResult:
    """Return the launch of the cheapest node for a copy of the running pod, or the reason why there is none."""
    downtime_pools = tuple(pool.name for pool in cluster.snapshot.pools if pool.allows_downtime)
    if downtime_pools:
        pod = with_node_requirement(pod, Requirement(names.NODEPOOL, "NotIn", downtime_pools))
    return schedule(_input_for_new_nodes_only(cluster, pod))


def _input_for_new_nodes_only(cluster: ClusterState, pod: Pod) -> SchedulingInput:
    """Return a scheduler input in which existing nodes take no pod, but still count against the cluster-wide limits."""
    # The size of a new node depends only on the pod and the DaemonSets, so all other pods are left out. The copy of the
    # cluster shares the original's indexes and its cache for ``once``, so what it caches from ``bound_pods`` is
    # incomplete. That is only the list of failing workloads, which provisioning has cached already if pods are pending.
    daemon_pods = tuple(other for other in cluster.bound_pods if other.is_daemonset_pod)
    inputs = build_scheduling_input(replace(cluster, bound_pods=daemon_pods), (pod,))
    # The scheduler only counts ``stand_in_claims``, and places nothing on them.
    return replace(inputs, nodes=(), stand_in_claims=inputs.claims_for_cluster_limits)
