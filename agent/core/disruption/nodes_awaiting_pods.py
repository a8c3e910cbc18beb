"""Finds the nodes whose free capacity is meant for pods that have not arrived yet.

A replacement node looks empty until the pods of the old node have moved. Until then it has two separate protections:

* ``claims_awaiting_pods`` keeps it from being removed as empty, unless its pods will reliably go to other nodes.
* ``find_reserved_nodes`` keeps it from being filled with the pods of further disruptions. This begins earlier, while
  the action that disrupts the old node is still in progress. It also covers nodes on which pods are being preempted.

``scheduled`` has the placements that this cycle has planned so far.
"""

from collections.abc import Collection, Mapping
from datetime import datetime

from agent.core.disruption_blockers.candidates import STUCK_NODE_TIMEOUT
from agent.core.draining.evictions.removal import deletion_requested_at
from agent.core.draining.workloads.awaited_replacements import terminating_without_replacement
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.pod_classification import find_preemptors, is_reschedulable, pods_launched_for
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import all_disruptions
from agent.core.state.state_nodes import StateNode
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.names import ClaimName, PodKey


def pods_yet_to_move(cluster: ClusterState) -> frozenset[PodKey]:
    """Return the pods that have yet to leave nodes whose disruption began in an earlier cycle.

    These are all pods there, even those of DaemonSets, except for pods that are stuck and need no other node.
    """
    now = cluster.snapshot.now
    keys = {pod.key for pod in terminating_without_replacement(cluster)}
    for _, node in all_disruptions(cluster):
        for pod in cluster.pods_by_node.get(node.name, ()):
            # A stuck pod is still reschedulable if it belongs to a StatefulSet, which recreates it once it is gone.
            if not _is_stuck_terminating(pod, now) or is_reschedulable(pod):
                keys.add(pod.key)
    return frozenset(keys)


def _is_stuck_terminating(pod: Pod, now: datetime) -> bool:
    return pod.meta.deleted_at is not None and now - deletion_requested_at(pod, now) >= STUCK_NODE_TIMEOUT


def claims_awaiting_pods(cluster: ClusterState, scheduled: SchedulingResult) -> set[ClaimName]:
    """Return the NodeClaims that were launched for a pod which has yet to move, and may still move there."""
    moving = pods_yet_to_move(cluster)
    if not moving:
        return set()
    destinations = _reliable_destinations(cluster, scheduled, moving)
    return {claim.name for claim in cluster.snapshot.claims if _awaits_pod(claim, moving, destinations)}


def _awaits_pod(claim: NodeClaim, moving: Collection[PodKey], destinations: Mapping[PodKey, str]) -> bool:
    for key in pods_launched_for(claim):
        goes_elsewhere = key in destinations and destinations[key] != claim.node_name
        if key in moving and not goes_elsewhere:
            return True
    return False


def _reliable_destinations(
    cluster: ClusterState, scheduled: SchedulingResult, moving: Collection[PodKey]
) -> dict[PodKey, str]:
    """Return the existing node that the plan has chosen for each pod, if kube-scheduler will probably agree."""
    pods = [pod for pod in cluster.snapshot.pods if pod.key in moving]
    # The replacement of a terminating pod may be missing from the plan. It could take the free capacity of any node,
    # so no other pod's placement is certain.
    if any(pod.meta.deleted_at is not None for pod in pods):
        return {}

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

    A replacement that has not joined yet is left out if ``scheduled`` places pods on it, because those pods already use
    up its capacity.
    """
    moving = pods_yet_to_move(cluster) | _pods_on_busy_nodes(cluster)
    if not moving:
        return frozenset()

    # `placement.claim` is set only for a NodeClaim that is still launching.
    claims_with_placements = {placement.claim for placement in scheduled.placements}
    reserved: set[str] = set()
    for claim in cluster.snapshot.claims:
        if claim.name in claims_with_placements or claim.is_being_removed:
            continue
        if not moving.isdisjoint(pods_launched_for(claim)):
            reserved |= StateNode(cluster.node_of(claim), claim).names
    return frozenset(reserved)


def _pods_on_busy_nodes(cluster: ClusterState) -> set[PodKey]:
    """Return the pods of NodeClaims with an action in progress. That may be a disruption which does not show yet."""
    keys: set[PodKey] = set()
    for claim in cluster.snapshot.claims:
        if claim.name in cluster.snapshot.busy and (node := cluster.node_of(claim)) is not None:
            keys.update(pod.key for pod in cluster.pods_by_node.get(node.name, ()))
    return keys
