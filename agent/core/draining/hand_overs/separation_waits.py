"""Decides how long a pod that was released to separate replicas waits for its replacement on another node.

In a *separation*, ``disruption.separation`` taints a node that has all replicas of a workload, and *releases*
one of them from its ReplicaSet. The ReplicaSet then creates a replacement, while the released pod waits in two stages:

1. Until the replacement is scheduled. The node keeps its taint, so that kube-scheduler chooses another one.
2. Until the replacement gets requests.

Once the wait is over, whatever the outcome, ``release_endings`` reattaches the pod to its ReplicaSet.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.draining.drain_state import wait_timeout
from agent.core.draining.hand_overs.released_pods import (
    ReplicaSetWantsPods,
    first_serves_at,
    is_released,
    is_separating,
    owner_state,
    release_time,
)
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.model.kubernetes import Node, Pod, Workload

SCHEDULED_WITHIN: Final = timedelta(minutes=1)
"""How long a node stays tainted for a replacement pod that is not created or not scheduled."""


class SeparationWait(NamedTuple):
    """The wait of a pod that was released to separate replicas, for its replacement on another node."""

    until: datetime
    """When to check again at the latest."""
    tainted_node: Node | None = None
    """The pod's node, for as long as that has to keep the taint which steers the replacement away."""


def separation_wait(cluster: ClusterState, pod: Pod) -> SeparationWait | None:
    """Return the wait of a pod that was released to separate replicas. None: it is no such pod, or the wait is over."""
    if not is_released(pod) or not is_separating(cluster, pod):
        return None
    owners = owner_state(cluster, pod)
    node = cluster.once(nodes_by_name).get(pod.node_name)
    released_at = release_time(pod)
    if not isinstance(owners, ReplicaSetWantsPods) or node is None or released_at is None:
        return None

    siblings = active_pods_of(cluster, owners.replica_set)
    on_other_nodes = [sibling for sibling in siblings if sibling.node_name not in {None, node.name}]
    if on_other_nodes:
        wait = _wait_until_serving(cluster, on_other_nodes, node, released_at)
    elif _is_replacement_unscheduled(owners.replica_set, siblings):
        wait = _wait_until_scheduled(cluster, node, released_at)
    else:
        return None  # kube-scheduler has chosen the same node again, or no replacement will come
    return wait if cluster.snapshot.now < wait.until else None


def _is_replacement_unscheduled(replica_set: Workload, siblings: Sequence[Pod]) -> bool:
    """Return whether the ReplicaSet has a pod without a node, or is about to create one."""
    is_still_to_be_created = len(siblings) < replica_set.replicas and not replica_set.is_over_quota
    return is_still_to_be_created or any(sibling.node_name is None for sibling in siblings)


def _wait_until_scheduled(cluster: ClusterState, node: Node, released_at: datetime) -> SeparationWait:
    """Return the first stage of the wait, in which the old node keeps its taint for up to ``SCHEDULED_WITHIN``."""
    times_out_at = released_at + wait_timeout(cluster)
    taint_ends_at = released_at + SCHEDULED_WITHIN
    if node.has_move_taint and cluster.snapshot.now < taint_ends_at:
        return SeparationWait(min(times_out_at, taint_ends_at), tainted_node=node)
    return SeparationWait(times_out_at)


def _wait_until_serving(
    cluster: ClusterState, replacements: Iterable[Pod], old_node: Node, released_at: datetime
) -> SeparationWait:
    """Return the second stage of the wait. It times out only if none of the replacements is about to serve."""
    if (serves_at := first_serves_at(cluster, replacements, old_node)) is not None:
        return SeparationWait(serves_at)  # a replacement is Ready, and gets requests after a fixed delay
    return SeparationWait(released_at + wait_timeout(cluster))


def active_pods_of(cluster: ClusterState, replica_set: Workload) -> list[Pod]:
    """Return the ReplicaSet's own active pods. ``replicas_of`` includes those of its Deployment's other ReplicaSets."""
    uid = replica_set.meta.uid
    return [pod for pod in replicas_of(cluster, uid).pods if pod.owner_uid == uid and is_active(pod)]
