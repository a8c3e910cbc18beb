"""Finds the *serving workers*: the nodes outside the control plane that run a ready pod behind a Service.

A small cluster has one such worker, so all replicas share it. Then a *burst*, such as a rollout or a peak, adds a
second worker, and Joinery moves a replica there. After the burst, that replica must not keep the second worker running
forever. So ``separation.attempts`` records the ``former_only_worker`` at the move, and
``consolidation.serving_replicas`` reads that record to let the replica return.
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
    return len(cluster.once(some_serving_workers, 2)) > 1


def some_serving_workers(cluster: ClusterState, limit: int) -> list[Node]:
    """Return up to ``limit`` serving workers, in no particular order. Unlike a full list, this can stop early."""
    workers = (node for node in cluster.snapshot.nodes if _is_serving_worker(cluster, node))
    return list(islice(workers, limit))


def _is_serving_worker(cluster: ClusterState, node: Node) -> bool:
    """Return whether the node is a serving worker that is not being removed. The pods of DaemonSets do not count."""
    if node.is_control_plane or not is_ready_and_not_disrupted(cluster, node):
        return False
    return any(is_serving(cluster, pod) for pod in cluster.pods_by_node.get(node.name, ()))


def is_ready_and_not_disrupted(cluster: ClusterState, node: Node) -> bool:
    """Return whether the node is Ready, and is not being removed or replaced."""
    return node.ready == "True" and not StateNode(node, cluster.claim_of(node.name)).is_being_removed


def former_only_worker(cluster: ClusterState, replicas: ColocatedReplicas) -> Node | None:
    """Return the oldest serving worker if it has served alone, and the others may be there for a burst. Else None.

    Example: worker A joins in January, and worker B on March 1. For a day, the result is A. After that it is A for
    replicas that have been ready since February, and None for those that became ready after B had joined.
    """
    workers = cluster.once(_serving_workers_oldest_first)
    if len(workers) <= 1:
        return None
    oldest, second = workers[:2]
    if _joined_at(second) - _joined_at(oldest) <= SETTLING_TIME:
        return None  # they joined within minutes of each other, so the oldest has never really served alone
    if _has_joined_recently(cluster, second):
        return oldest  # the replicas' age says nothing, because a burst often creates new replicas too
    # Replicas are *settled* once all have been ready for ``SETTLING_TIME``. If that was before the second worker
    # joined, they have run with one worker, and may do so again however long the burst lasts.
    return oldest if replicas.settled_at < _joined_at(second) else None


def recently_added_workers(cluster: ClusterState) -> list[Node]:
    """Return the serving workers that have joined recently, the oldest first. The oldest of all is left out."""
    added_workers = cluster.once(_serving_workers_oldest_first)[1:]
    return [node for node in added_workers if _has_joined_recently(cluster, node)]


def only_worker_record_name(cluster: ClusterState, pod: Pod, node: Node) -> str:
    """Return the name under which the node is recorded as the ``former_only_worker`` of the pod's workload.

    It is part of the key of an ``ONLY_WORKER`` back-off in the ConfigMap, so its format must not change.
    """
    return f"{node.name}/{workload_of(cluster, pod.owner_uid)}"


def _serving_workers_oldest_first(cluster: ClusterState) -> list[Node]:
    return sorted((node for node in cluster.snapshot.nodes if _is_serving_worker(cluster, node)), key=_joined_at)


def _has_joined_recently(cluster: ClusterState, node: Node) -> bool:
    return _joined_at(node) > cluster.snapshot.now - _MAX_BURST_TIME


def _joined_at(node: Node) -> datetime:
    return node.meta.created_at or datetime.min.replace(tzinfo=UTC)
