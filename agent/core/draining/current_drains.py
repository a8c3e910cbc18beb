"""Builds the state of each node's drain from the snapshot.

A drain evicts the node's pods and waits until they are gone. Three kinds of pods are special:

* A *finishing* pod, such as a CI runner, is not evicted but may complete its work.
* A *spared* pod is not stopped early even for the drain's deadline, because its data might be harmed.
* A *stranded* pod has no other node to run on, and waiting will not bring one.
"""

from msgspec.structs import replace

from agent.core.draining import single_replica_overlap
from agent.core.draining.database_standbys import databases_at_risk
from agent.core.draining.deleted_pools.waiting_pods import with_grace_period
from agent.core.draining.drain_state import Drain
from agent.core.draining.evictions import awaited_pods
from agent.core.draining.pod_destinations import PodPlacements
from agent.core.draining.pods_without_destination import nodes_leaving_pods_pending
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.core.state.removals import all_disruptions
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import NodeName


def drains_by_node(cluster: ClusterState, placements: PodPlacements) -> dict[NodeName, Drain]:
    """Return the drain of each node that has one. A node that still waits for its replacement has none."""
    drains: dict[NodeName, Drain] = {}
    database_uids = databases_at_risk(cluster)
    for disruption, node in all_disruptions(cluster):
        if disruption.drain_started_at is None:
            continue
        finishing_pods = awaited_pods.unfinished_work(cluster, disruption, node)
        pods = _pods_to_wait_for(cluster, disruption, node, finishing_pods)
        drain = Drain(
            disruption=disruption,
            node=node,
            began_at=disruption.drain_started_at,
            pods_to_wait_for=pods,
            finishing_pods=finishing_pods,
            spared_pods=_spared_pods(cluster, disruption, pods, database_uids),
            placements=placements,
        )
        # If the node's NodePool is deleted, its deadline depends on whether the drain's pods can move.
        drains[node.name] = with_grace_period(cluster, drain)

    # Which nodes may evict their stranded pods depends on the deadlines of all drains.
    for node_name in nodes_leaving_pods_pending(cluster, list(drains.values())):
        drains[node_name] = replace(drains[node_name], evicts_stranded_pods=True)
    return drains


def _pods_to_wait_for(
    cluster: ClusterState, disruption: NodeDisruption, node: Node, finishing_pods: list[Pod]
) -> list[Pod]:
    pods = awaited_pods.pods_to_wait_for(cluster, node, finishing_pods, disruption)
    if disruption.claim is not None and names.FAILED_STATUS_CHECK in disruption.claim.meta.annotations:
        # The instance has failed EC2's status checks, so its kubelet will never confirm that a pod has stopped.
        return [pod for pod in pods if pod.meta.deleted_at is None]
    return pods


def _spared_pods(
    cluster: ClusterState, disruption: NodeDisruption, pods: list[Pod], database_uids: set[str]
) -> list[Pod]:
    """Return the pods of databases without a safe standby, and those that are unsafe to evict in an interruption."""
    databases = [pod for pod in pods if pod.owner_uid in database_uids and is_active(pod)]
    return databases + single_replica_overlap.pods_left_to_ec2(cluster, disruption, pods)


def drain_of_deleted_claim(cluster: ClusterState, claim: NodeClaim) -> Drain | None:
    """Return the drain of a deleted NodeClaim's node, or None. It has no placements, since no plan is made yet."""
    node = cluster.node_of(claim)
    if node is None or claim.meta.deleted_at is None:
        return None
    return cluster.once(_drains_before_planning).get(node.name)


def _drains_before_planning(cluster: ClusterState) -> dict[NodeName, Drain]:
    return drains_by_node(cluster, PodPlacements.of(cluster, SchedulingResult()))
