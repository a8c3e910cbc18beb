"""Chooses the workloads that one cycle examines in order to separate replicas which share a node.

In a large cluster, examining all of them would take too long. So they take turns, and a separation that has begun
always comes first. A workload is identified by the UID of its pods' owner.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from agent.core.disruption.separation import attempts, second_nodes
from agent.core.disruption_blockers.colocated_replicas import (
    ColocatedReplicas,
    colocated_replicas,
    pods_sharing_one_node,
)
from agent.core.state.cluster import ClusterState

_MAX_WORKLOADS_PER_CYCLE: Final = 25
"""How many workloads one cycle examines. If there are more, they take turns."""
MAX_SEARCHES_PER_CYCLE: Final = 3
"""For how many workloads one cycle searches all nodes for free capacity. The queue rotates by as many at a time."""
_ROTATION_INTERVAL: Final = timedelta(seconds=30)
"""How often other workloads move to the front of the queue."""


def replicas_to_examine(cluster: ClusterState) -> Iterator[ColocatedReplicas]:
    """Yield this cycle's share of the workloads whose replicas are on one node."""
    pods_by_owner = cluster.once(pods_sharing_one_node)
    in_progress = [uid for uid in _owners_with_move_in_progress(cluster) if uid in pods_by_owner]
    replica_set_uids = sorted(uid for uid, pods in pods_by_owner.items() if pods[0].owner_kind == "ReplicaSet")
    queue = list(dict.fromkeys(in_progress + _rotated(replica_set_uids, cluster.snapshot.now)))
    for owner_uid in queue[:_MAX_WORKLOADS_PER_CYCLE]:
        replicas = colocated_replicas(cluster, owner_uid)
        if replicas is not None:
            yield replicas


def _rotated(owner_uids: list[str], now: datetime) -> list[str]:
    """Return the UIDs in this turn's order, so that workloads which cannot be separated do not starve the others.

    With 7 workloads, successive turns start at index 0, 3, 6, 2, 5, and so on.
    """
    if len(owner_uids) <= MAX_SEARCHES_PER_CYCLE:
        return owner_uids
    turn = int(now.timestamp() // _ROTATION_INTERVAL.total_seconds())
    first = turn * MAX_SEARCHES_PER_CYCLE % len(owner_uids)
    return owner_uids[first:] + owner_uids[:first]


def _owners_with_move_in_progress(cluster: ClusterState) -> Iterator[str]:
    """Yield the UIDs of the controllers whose separation may have begun. The caller drops those on several nodes."""
    yield from attempts.owners_with_recent_release(cluster)
    for node in cluster.snapshot.nodes:
        if node.has_move_taint:
            yield from sorted({pod.owner_uid for pod in cluster.pods_by_node.get(node.name, ())})
    claims_by_pod = cluster.once(second_nodes.recent_claims_by_pod)
    if claims_by_pod:
        for owner_uid, pods in cluster.once(pods_sharing_one_node).items():
            if any(pod.key in claims_by_pod for pod in pods):
                yield owner_uid
