"""Finds the nodes whose free capacity is meant for pods that have not arrived yet.

A replacement node looks empty until the pods of the old node have moved. Until then it must neither be removed nor be
filled with other pods. ``scheduled`` has the placements that this cycle has planned so far.
"""

from collections.abc import Iterable

from agent.core.disruption_blockers.candidates import STUCK_NODE_TIMEOUT
from agent.core.draining.eviction_order import deletion_requested_at
from agent.core.draining.workloads.awaited_replacements import (
    terminating_without_replacement,
)
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.pod_classification import find_preemptors, is_reschedulable, pods_launched_for
from agent.core.state.cluster import ClusterState, StateNode
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName, PodKey


def pods_yet_to_move(cluster: ClusterState) -> frozenset[PodKey]:
    """Return the pods that still have to move off nodes whose disruption began in an earlier cycle.

    A pod that has been terminating for ``STUCK_NODE_TIMEOUT`` is stuck and no longer counts, unless its controller
    creates the replacement pod only once it is gone.
    """
    now = cluster.snapshot.now
    keys: set[PodKey] = set()
    for _, node in cluster.disruptions():
        for pod in cluster.pods_by_node.get(node.name, ()):
            # ``deletion_requested_at`` is ``now`` for a pod that is not terminating, so every such pod counts.
            if is_reschedulable(pod) or deletion_requested_at(pod, now) > now - STUCK_NODE_TIMEOUT:
                keys.add(pod.key)
    keys.update(pod.key for pod in terminating_without_replacement(cluster))
    return frozenset(keys)


def claims_awaiting_pods(cluster: ClusterState, scheduled: SchedulingResult) -> set[ClaimName]:
    """Return the NodeClaims that were launched for a pod which has yet to move, and may still move there.

    Their nodes look empty, but must not be removed.
    """
    moving = pods_yet_to_move(cluster)
    if not moving:
        return set()
    moving_pods = [pod for pod in cluster.snapshot.pods if pod.key in moving]
    # A NodeClaim no longer awaits a pod that will reliably go to another node. While a pod is terminating, no
    # placement is reliable: the capacity that its replacement pod needs may still look free.
    is_any_terminating = any(pod.meta.deleted_at is not None for pod in moving_pods)
    destinations = {} if is_any_terminating else _reliable_destinations(cluster, scheduled, moving_pods)

    awaiting: set[ClaimName] = set()
    for claim in cluster.snapshot.claims:
        for key in pods_launched_for(claim):
            goes_elsewhere = key in destinations and destinations[key] != claim.node_name
            if key in moving and not goes_elsewhere:
                awaiting.add(claim.name)
                break
    return awaiting


def _reliable_destinations(
    cluster: ClusterState, scheduled: SchedulingResult, pods: Iterable[Pod]
) -> dict[PodKey, str]:
    """Return the existing node that the plan has chosen for each pod, if kube-scheduler will probably agree."""
    idle_nodes = {node.name for node in cluster.snapshot.nodes if node.is_idle}
    planned_nodes = {placement.pod: placement.node for placement in scheduled.placements}
    destinations: dict[PodKey, str] = {}
    for pod in pods:
        node_name = planned_nodes.get(pod.key)
        if node_name is None:
            continue
        # kube-scheduler avoids nodes with the idle taint, and nodes that run other replicas of the pod.
        if node_name not in idle_nodes and node_name not in replicas_of(cluster, pod.owner_uid).count_by_node:
            destinations[pod.key] = node_name
    return destinations


def find_reserved_nodes(cluster: ClusterState, scheduled: SchedulingResult) -> frozenset[str]:
    """Return the names of the nodes and NodeClaims whose free capacity is meant for evicted or preempting pods."""
    return _reserved_replacements(cluster, scheduled) | _nominated_nodes(cluster)


def _nominated_nodes(cluster: ClusterState) -> frozenset[str]:
    """Return the names of the nodes on which kube-scheduler is preempting pods for a pending one.

    The plan does not place that pending pod, so the capacity that it needs would look free.
    """
    preemptors = find_preemptors(cluster.snapshot, cluster.unbound_pods)
    return frozenset(pod.nominated_node for pod in cluster.unbound_pods if pod.nominated_node and pod.key in preemptors)


def _reserved_replacements(cluster: ClusterState, scheduled: SchedulingResult) -> frozenset[str]:
    """Return the names of the nodes and NodeClaims that were launched to replace nodes that are being disrupted.

    Such a node looks empty until the pods arrive, so other pods must not use its capacity. A replacement that has
    not joined yet is left out if ``scheduled`` places pods on it, because those pods already use up its capacity.
    """
    moving = set(pods_yet_to_move(cluster))
    for claim in cluster.snapshot.claims:
        # The action in progress on a busy NodeClaim may be its disruption, which the cluster does not show yet.
        if claim.name in cluster.snapshot.busy and (node := cluster.node_of(claim)) is not None:
            moving |= {pod.key for pod in cluster.pods_by_node.get(node.name, ())}
    if not moving:
        return frozenset()

    claims_with_placements = {placement.claim for placement in scheduled.placements}
    reserved: set[str] = set()
    for claim in cluster.snapshot.claims:
        if claim.name in claims_with_placements or claim.is_being_removed:
            continue
        if not moving.isdisjoint(pods_launched_for(claim)):
            reserved |= StateNode(cluster.node_of(claim), claim).names
    return frozenset(reserved)
