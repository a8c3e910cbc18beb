"""Finds a second node for a replica that shares its node with all others: an existing node, or else a new one.

kube-scheduler places the replacement pod, so it is enough to know that some other node can take it. That makes a full
scheduling run unnecessary, which would take too long in a large cluster.
"""

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.disruption_blockers.colocated_replicas import ColocatedReplicas, is_staying
from agent.core.draining.untainted_full_workers import may_choose
from agent.core.lifecycle.pod_network_readiness import nodes_with_broken_network
from agent.core.memory_usage.full_nodes import full_nodes
from agent.core.provisioning.provisioner import may_launch, scheduling_input
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.node_fit import room_of
from agent.core.scheduling.pod_classification import is_active, promised_pods
from agent.core.scheduling.requirements import matches
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.scheduling_constraints import Requirement

USUAL_START: Final = timedelta(minutes=5)
"""A NodeClaim that is not initialized after this long no longer delays a launch for replicas."""


def existing_second_node(
    cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult
) -> Node | None:
    """Return another node that has free capacity for one of the replicas, or None.

    Nodes on which ``scheduled`` places pending pods are left out, because their free capacity may be taken.
    """
    pending_pods = {pending.key for pending in cluster.unbound}
    receiving = {placement.node for placement in scheduled.placements if placement.pod in pending_pods}
    for node in possible_second_nodes(cluster, replicas):
        if node.name not in receiving:
            return node
    return None


def possible_second_nodes(cluster: ClusterState, replicas: ColocatedReplicas) -> Iterator[Node]:
    """Yield each other node that could take one of the replicas now."""
    pod = replicas.youngest
    for node in cluster.once(_possible_targets):
        has_capacity = node.name != replicas.node.name and pod.requests.fits_in(room_of(cluster, node))
        if has_capacity and may_choose(cluster, pod, node) and _is_lasting_target(cluster, pod, node):
            yield node


def _possible_targets(cluster: ClusterState) -> list[Node]:
    """Return the nodes that accept pods and have no memory taint. Idle nodes come last, so that they can be removed."""
    unusable = cluster.once(full_nodes) | cluster.once(nodes_with_broken_network)
    targets: list[Node] = []
    for node in cluster.snapshot.nodes:
        if not (node.unschedulable or node.is_full or node.name in unusable):
            targets.append(node)
    return sorted(targets, key=lambda node: (node.is_idle, node.name))


def _is_lasting_target(cluster: ClusterState, pod: Pod, node: Node) -> bool:
    """Return whether the pod can run beside the node's other pods, and is likely to stay there."""
    if not is_staying(cluster, node):
        return False
    neighbors = [other for other in cluster.pods_on.get(node.name, ()) if is_active(other)]
    if any(_repels(pod, other) or _repels(other, pod) for other in neighbors):
        return False
    claim = cluster.claim_of(node.name)
    if claim is None:
        return True
    pool = cluster.pool_of(claim)
    # Consolidation may put the replicas of an allow-downtime pool back together.
    if pool is None or pool.allows_downtime or claim.is_trial or not claim.is_true("Initialized"):
        return False
    # A node that runs only Jobs is removed when they end, and a replica would prevent that.
    restart_policies = {other.restart_policy for other in neighbors if not other.goes_with_node}
    return not restart_policies or "Always" in restart_policies


def _repels(pod: Pod, other: Pod) -> bool:
    """Return whether a required anti-affinity of ``pod`` may forbid it to share a node with ``other``."""
    for term in pod.anti_affinity:
        namespaces = term.namespaces or (pod.meta.namespace,)
        may_cover_namespace = other.meta.namespace in namespaces or term.namespace_selector is not None
        if may_cover_namespace and term.selector is not None and matches(term.selector, other.meta.labels):
            return True
    return False


def claims_launched_for(cluster: ClusterState, replicas: ColocatedReplicas) -> Iterator[NodeClaim]:
    """Yield the NodeClaims that were launched to separate the replicas, and not while these were pending."""
    for claim in cluster.once(recent_claims_by_pod).get(replicas.youngest.key, ()):
        if claim.meta.created_at is None or claim.meta.created_at > replicas.ready_since:
            yield claim


def recent_claims_by_pod(cluster: ClusterState) -> dict[str, list[NodeClaim]]:
    """Return the last hour's NodeClaims, by each pod for which they were launched. For ``ClusterState.once``."""
    oldest = cluster.snapshot.now - timedelta(hours=1)
    claims_by_pod: dict[str, list[NodeClaim]] = {}
    for claim in cluster.snapshot.claims:
        if claim.meta.created_at is None or claim.meta.created_at > oldest:
            for key in promised_pods(claim):
                claims_by_pod.setdefault(key, []).append(claim)
    return claims_by_pod


def may_launch_second_node(cluster: ClusterState, scheduled: SchedulingResult) -> bool:
    """Return whether a launch is possible now, and no other node is about to come that may have free capacity."""
    if not may_launch(cluster.snapshot) or scheduled.launches:
        return False
    for claim in cluster.snapshot.claims:
        is_young = claim.meta.created_at is None or cluster.snapshot.now - claim.meta.created_at < USUAL_START
        if is_young and not (claim.is_true("Initialized") or claim.is_leaving or claim.is_trial):
            return False
    return True


def schedule_on_new_node(cluster: ClusterState, pod: Pod) -> SchedulingResult:
    """Return the launch of the cheapest node for a copy of the running pod, or the reason why there is none."""
    downtime_pools = tuple(pool.name for pool in cluster.snapshot.pools if pool.allows_downtime)
    if downtime_pools:
        pod = replace(pod, volume_terms=((Requirement(names.NODEPOOL, "NotIn", downtime_pools),),))
    # An empty node is sized by the pod and the DaemonSets alone. The other nodes only count against the limits.
    daemon_pods = tuple(other for other in cluster.bound if other.is_daemon)
    inputs = scheduling_input(replace(cluster, bound=daemon_pods), (pod,))
    return schedule(replace(inputs, nodes=(), strays=inputs.counted))
