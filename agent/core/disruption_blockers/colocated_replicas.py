"""Finds the workloads behind a Service whose replicas all run on one node.

If that node fails, the Service is down until new pods have started. So ``disruption.separation`` moves one
replica of each such workload to another node, unless ``separation_blockers`` finds a reason not to.
"""

from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.model.kubernetes import Node, Pod

SETTLING_TIME: Final = timedelta(minutes=5)
"""How long all replicas must have been ready. Until then, a rollout or an autoscaler may well separate them."""


class ColocatedReplicas(msgspec.Struct, frozen=True):
    """The replicas of one controller, which are all ready, all behind a Service, and all on one node."""

    pods: tuple[Pod, ...]
    """Sorted by when they became ready, the oldest first."""
    node: Node
    ready_since: datetime
    """When the last of them became ready."""

    @property
    def pod_to_move(self) -> Pod:
        """The youngest pod. A ReplicaSet also prefers to delete its youngest pod."""
        return self.pods[-1]

    @property
    def settled_at(self) -> datetime:
        """When they have shared the node for long enough to be separated."""
        return self.ready_since + SETTLING_TIME


def pods_sharing_one_node(cluster: ClusterState) -> dict[str, list[Pod]]:
    """Return the active pods of each controller that has several, all on one node, by the controller's UID.

    This is a cheap first filter over all pods. ``colocated_replicas`` makes the remaining checks for one controller.
    """
    if not cluster.snapshot.services:
        return {}
    pods_by_owner: dict[str, list[Pod]] = {}
    # The controllers that have pods on several nodes, and "" for the pods that have no controller.
    excluded_owners = {""}
    for pod in cluster.bound_pods:
        owner_uid = pod.owner_uid
        if owner_uid in excluded_owners or not is_active(pod):
            continue
        siblings = pods_by_owner.get(owner_uid)
        if siblings is None:
            pods_by_owner[owner_uid] = [pod]
        elif siblings[0].node_name == pod.node_name:
            siblings.append(pod)
        else:
            excluded_owners.add(owner_uid)
            del pods_by_owner[owner_uid]
    return {owner_uid: pods for owner_uid, pods in pods_by_owner.items() if len(pods) > 1}


def colocated_replicas(cluster: ClusterState, owner_uid: str) -> ColocatedReplicas | None:
    """Return the controller's replicas if they all serve from one node.

    Returns None if they do not, or if the workload is being scaled or rolled out.
    """
    pods = cluster.once(pods_sharing_one_node).get(owner_uid)
    if pods is None or not all(is_serving(cluster, pod) for pod in pods):
        return None
    workload = replicas_of(cluster, owner_uid)
    is_stable = len(pods) == workload.expected_count == workload.active_count == workload.ready_count
    node = cluster.once(nodes_by_name).get(pods[0].node_name)
    if not is_stable or node is None:
        return None

    def ready_since(pod: Pod) -> datetime:
        return pod.ready_since or pod.started_at or cluster.snapshot.now

    oldest_first = sorted(pods, key=lambda pod: (ready_since(pod), pod.key))
    return ColocatedReplicas(tuple(oldest_first), node, ready_since(oldest_first[-1]))
