"""Decides in which order a workload's replicas are evicted, when drains want to evict several of them.

A replica has its *turn* when its workload can spare it. The replicas wait for that in one queue, whichever nodes they
are on. The sort keys below are compared field by field, and False sorts before True.
"""

from math import inf
from typing import NamedTuple

from agent.core.draining.drain_state import Drain
from agent.core.draining.workloads.service_endpoints import (
    is_cut_off_from_load_balancers,
    is_reached_via_own_node,
)
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.model.kubernetes import Pod
from agent.model.names import PodKey


class EvictionCandidate(NamedTuple):
    """A replica that its node's drain would evict now, if its workload can spare it."""

    drain: Drain
    pod: Pod


class QueuePosition(NamedTuple):
    """The sort key of a replica that is free to be evicted. The lowest goes first."""

    deadline: float
    """The deadline of its node's drain as a timestamp, or infinity if there is none."""
    is_reachable: bool
    """False if load balancers no longer reach the pod."""
    node_name: str
    """Empty, which sorts first, unless the pod gets requests only through its own node.

    Such pods go node by node, so that all Services leave the same node first.
    """
    pod_key: PodKey


class TurnPriority(NamedTuple):
    """The sort key of any replica in the queue. The lowest goes first."""

    still_needs_turn: bool
    """False once its eviction has begun. The pod keeps its turn, although the snapshot may still show it serving."""
    is_left_pending: bool
    """Whether it is evicted although it has no other node. Such a pod serves for as long as it can."""
    is_blocked_by_pdb: bool
    """A primary's PodDisruptionBudget may wait for a standby's eviction, so the primary must not use up the turn."""
    position: QueuePosition


def turn_priority(cluster: ClusterState, candidate: EvictionCandidate) -> TurnPriority:
    drain, pod = candidate
    return TurnPriority(
        still_needs_turn=not is_being_evicted(cluster, pod),
        is_left_pending=drain.will_leave_pending(pod),
        is_blocked_by_pdb=bool(pdbs_blocking_eviction(cluster, pod)),
        position=queue_position(cluster, pod, drain.disruption),
    )


def queue_position(cluster: ClusterState, pod: Pod, disruption: NodeDisruption) -> QueuePosition:
    """Return the sort key of a replica that is free to be evicted. ``disruption`` is that of its node.

    ``spare_replicas`` sorts by it too, so that nodes leave their load balancers in the order of their pods' turns.
    """
    node_name = pod.node_name if is_reached_via_own_node(cluster, pod) else None
    return QueuePosition(
        deadline=disruption.deadline.timestamp() if disruption.deadline else inf,
        is_reachable=not is_cut_off_from_load_balancers(cluster, pod),
        node_name=node_name or "",
        pod_key=pod.key,
    )


def is_being_evicted(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod may have been evicted already, although the snapshot shows it serving."""
    return pod.meta.uid in cluster.once(_busy_keys)


def _busy_keys(cluster: ClusterState) -> frozenset[str]:
    """Return the names of objects with an action in progress, and the UIDs of pods that are being evicted."""
    return frozenset(cluster.snapshot.busy)
