"""Finds the workers that serve traffic, and tells whether all but the first of them may be there only for a burst.

A *serving worker* is a node outside the control plane that runs a ready pod behind a Service. A *burst* is a rollout or
a peak, for which a cluster gets more nodes for a while.

Replicas that share a node are separated only if the cluster has a second serving worker anyway. If that one came for a
burst, the moved replica must not keep it running forever. So Joinery records the ``former_only_worker``, and
consolidation may later gather the replicas there again.
"""

from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Final

from agent.core.disruption_blockers.colocated_replicas import SETTLING_TIME, ColocatedReplicas
from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.workloads.workload_replicas import workload_of
from agent.core.state.cluster import ClusterState
from agent.core.state.state_nodes import StateNode
from agent.model.kubernetes import Node, Pod

_MAX_BURST_TIME: Final = timedelta(days=1)
"""A worker that is younger than this may have been launched only for a rollout or a peak."""


def has_two_serving_workers(cluster: ClusterState) -> bool:
    """Return whether there are at least two serving workers.

    With only one, replicas are not separated, because a second node could double the bill of a small cluster.
    """
    return len(cluster.once(first_serving_workers, 2)) > 1


def first_serving_workers(cluster: ClusterState, limit: int) -> list[Node]:
    """Return up to ``limit`` serving workers that are not being removed. The pods of DaemonSets do not count."""
    workers = (node for node in cluster.snapshot.nodes if _is_serving_worker(cluster, node))
    return list(islice(workers, limit))


def _is_serving_worker(cluster: ClusterState, node: Node) -> bool:
    if node.is_control_plane or not is_ready_and_not_disrupted(cluster, node):
        return False
    return any(is_serving(cluster, pod) for pod in cluster.pods_by_node.get(node.name, ()))


def is_ready_and_not_disrupted(cluster: ClusterState, node: Node) -> bool:
    """Return whether the node is Ready, and is not being removed or replaced."""
    return node.ready == "True" and not StateNode(node, cluster.claim_of(node.name)).is_being_removed


def former_only_worker(cluster: ClusterState, replicas: ColocatedReplicas) -> Node | None:
    """Return the oldest serving worker if it has served alone, and the others may be there for a burst. Else None.

    Example: worker A joins in January, and worker B on March 1. For the next day, B may be there for a burst whatever
    the replicas' age, because a burst often creates new replicas too. Later, that holds only for replicas that had
    settled on their node before B joined.
    """
    workers = cluster.once(_serving_workers_oldest_first)
    if len(workers) <= 1:
        return None
    first, second = workers[:2]
    has_served_alone = _joined_at(second) - _joined_at(first) > SETTLING_TIME
    may_be_burst = _has_joined_recently(cluster, second) or _joined_at(second) > replicas.settled_at
    return first if has_served_alone and may_be_burst else None


def recently_added_workers(cluster: ClusterState) -> list[Node]:
    """Return the serving workers that have joined recently, the oldest first. The very first worker is left out."""
    added_workers = cluster.once(_serving_workers_oldest_first)[1:]
    return [node for node in added_workers if _has_joined_recently(cluster, node)]


def only_worker_record_name(cluster: ClusterState, pod: Pod, node: Node) -> str:
    """Return the name under which the node is recorded as the ``former_only_worker`` of the pod's workload.

    The record is stored as a back-off of the kind ``ONLY_WORKER``.
    """
    return f"{node.name}/{workload_of(cluster, pod.owner_uid)}"


def _serving_workers_oldest_first(cluster: ClusterState) -> list[Node]:
    return sorted((node for node in cluster.snapshot.nodes if _is_serving_worker(cluster, node)), key=_joined_at)


def _has_joined_recently(cluster: ClusterState, node: Node) -> bool:
    return _joined_at(node) > cluster.snapshot.now - _MAX_BURST_TIME


def _joined_at(node: Node) -> datetime:
    return node.meta.created_at or datetime.min.replace(tzinfo=UTC)
