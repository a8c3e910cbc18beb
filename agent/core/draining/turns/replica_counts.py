"""Counts how many of a workload's replicas serve during a drain, and how many should.

The drain evicts more replicas only while few are unavailable. But some pods will not serve however long it waits, and
they must not block it forever. So each pod gets a ``_State``, and only some states count as expected to serve.

For example, of 4 replicas 2 serve, 1 is starting, and 1 has been broken since yesterday. Then 3 are expected.

The *queue* has the workload's replicas that wait to be evicted.
"""

from collections import Counter
from collections.abc import Sequence
from datetime import datetime, timedelta
from enum import Enum, auto
from typing import Final, NamedTuple

from agent.core.draining.drain_state import Drain, wait_timeout
from agent.core.draining.turns.queue_order import EvictionCandidate, is_being_evicted
from agent.core.draining.workloads.service_endpoints import (
    is_cut_off_from_load_balancers,
    takes_requests_at,
)
from agent.core.draining.workloads.workload_recovery import WorkloadReplicas, is_unready_statefulset_pod, last_change
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.state_nodes import state_nodes_of
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.times import earliest_after

SCHEDULED_WITHIN: Final = timedelta(minutes=1)
"""How long kube-scheduler may take to bind a pod for which there is a node."""


class ReplicaCount(NamedTuple):
    """The state of one workload's replicas during a drain."""

    expected: int
    """How many replicas should serve. This includes those that have not been created yet."""
    serving: int
    """How many get requests now. A queued replica counts until it terminates, because the queue limits evictions."""
    is_single: bool
    """Whether at most one replica can run, even after the drain. Its eviction then always leaves none that serves."""
    is_halted: bool
    """Whether the replacement of an evicted replica is overdue."""
    stalls_at: datetime
    """When the workload will have made no progress for too long."""
    changes_at: datetime | None
    """When time alone next changes ``expected`` or ``serving``."""


class _State(Enum):
    """What a pod contributes to its workload. Only SERVING and AWAITED pods count as ``expected``."""

    SERVING = auto()
    AWAITED = auto()
    """It does not serve, and the drain waits for it or for its replacement."""
    TIMED_OUT = auto()
    """It does not serve, and the drain has stopped waiting for it."""
    LEFT_PENDING = auto()
    """It is Pending, and the drain goes on although no node will come for it."""
    SPREAD_BLOCKED = auto()
    """It is Pending until the draining node is gone, because of a topology spread constraint."""


class _Status(NamedTuple):
    state: _State
    changes_at: datetime | None = None
    """When time alone changes the state."""


class _Context(NamedTuple):
    """What is the same for all pods of the workload."""

    replicas: WorkloadReplicas
    drain: Drain
    """The replicas may be on several nodes. The drain of the first one in the queue stands for all."""
    first_drain_began_at: datetime
    queued_keys: set[PodKey]
    leaves_pods_pending: bool
    """Whether any pod of the workload is, or will be, Pending without a node to come."""


def count_replicas(
    cluster: ClusterState, replicas: WorkloadReplicas, queue: Sequence[EvictionCandidate]
) -> ReplicaCount:
    """Count the workload's replicas. ``queue`` must not be empty."""
    now = cluster.snapshot.now
    drain = queue[0].drain
    context = _Context(
        replicas=replicas,
        drain=drain,
        first_drain_began_at=min(candidate.drain.began_at for candidate in queue),
        queued_keys={candidate.pod.key for candidate in queue},
        leaves_pods_pending=any(drain.will_leave_pending(pod) for pod in replicas.pods),
    )
    statuses = [_status_of(cluster, context, pod) for pod in replicas.pods]
    counts = Counter(status.state for status in statuses)

    stalls_at = last_change(replicas, context.first_drain_began_at) + wait_timeout(cluster)
    change_times = [status.changes_at for status in statuses]
    possible_count = replicas.expected_count - counts[_State.LEFT_PENDING]
    if replicas.missing_count and _has_lasting_pending_pod(counts):
        # A StatefulSet creates no pod after a pending one, and an operator may do the same. A ReplicaSet does create
        # them, so its missing pods are given up only once it has stalled.
        if queue[0].pod.owner_kind == "ReplicaSet" and now < stalls_at:
            change_times.append(stalls_at)
        else:
            possible_count -= replicas.missing_count
    # Beside a pod that stays Pending, a missing replacement is no sign that the new nodes are at fault.
    awaits_replacement = replicas.lacks_replacement and not _has_lasting_pending_pod(counts)
    return ReplicaCount(
        expected=possible_count - counts[_State.SPREAD_BLOCKED] - counts[_State.TIMED_OUT],
        serving=counts[_State.SERVING],
        is_single=possible_count <= 1,
        is_halted=awaits_replacement and stalls_at <= now,
        stalls_at=stalls_at,
        changes_at=earliest_after(now, *change_times),
    )


def _has_lasting_pending_pod(counts: Counter[_State]) -> bool:
    return counts[_State.LEFT_PENDING] > 0 or counts[_State.SPREAD_BLOCKED] > 0


def _status_of(cluster: ClusterState, context: _Context, pod: Pod) -> _Status:
    now = cluster.snapshot.now
    if pod.node_name is None:
        if context.drain.will_leave_pending(pod):
            return _Status(_State.LEFT_PENDING)
        if _is_blocked_by_spread(cluster, context.drain, pod):
            return _Status(_State.SPREAD_BLOCKED)
    if is_being_evicted(cluster, pod) and pod.key not in context.queued_keys:
        # It has left the queue since its eviction began, as when another pod took its target node. It will still stop.
        return _Status(_State.AWAITED)

    if (serves_at := takes_requests_at(cluster, pod, context.drain.node)) is not None:
        return _Status(_State.SERVING) if serves_at <= now else _Status(_State.AWAITED, serves_at)
    created_at = pod.meta.created_at
    if created_at is None or _is_awaited_indefinitely(cluster, context, pod, created_at):
        return _Status(_State.AWAITED)
    times_out_at = _waiting_since(cluster, pod, created_at) + wait_timeout(cluster)
    return _Status(_State.TIMED_OUT) if times_out_at <= now else _Status(_State.AWAITED, times_out_at)


def _is_awaited_indefinitely(cluster: ClusterState, context: _Context, pod: Pod, created_at: datetime) -> bool:
    """Return whether a pod that does not serve never times out."""
    is_ending = not is_active(pod)  # its replacement is awaited
    # A quorum is moot if members are left pending anyway.
    may_be_needed_for_quorum = is_unready_statefulset_pod(pod) and not context.leaves_pods_pending
    return is_ending or may_be_needed_for_quorum or _may_be_broken_by_drain(cluster, context, pod, created_at)


def _may_be_broken_by_drain(cluster: ClusterState, context: _Context, pod: Pod, created_at: datetime) -> bool:
    has_workload_recovered = bool(context.replicas.moves) and not context.replicas.lacks_replacement
    if has_workload_recovered and not pod.ready:
        return False  # for example, 2 of 3 were Ready before the evictions and are now, so they did not break the third
    if created_at >= context.first_drain_began_at:
        return True  # it may have failed because of this drain
    # An earlier drain may have broken its replacement pod, unless that pod's node has left the load balancers since.
    return context.replicas.is_replacement(pod) and not is_cut_off_from_load_balancers(cluster, pod)


def _waiting_since(cluster: ClusterState, pod: Pod, created_at: datetime) -> datetime:
    """Return when the pod's timeout began. One that has long been Pending gets time to start on its new node."""
    claim = cluster.claim_of(pod.node_name or "")
    node_joined_at = claim.changed_at("Registered") if claim is not None else None
    return max(pod.ready_since or created_at, node_joined_at or created_at)


def _is_blocked_by_spread(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether a topology spread constraint keeps the pod Pending for as long as the draining node exists.

    kube-scheduler counts the topology domain of a cordoned node, even if no other node is or will be in it.
    """
    created_at = pod.meta.created_at
    if not pod.unschedulable or created_at is None or cluster.snapshot.now < created_at + SCHEDULED_WITHIN:
        return False
    if pod.key not in drain.placements.ready_targets:
        return False  # no node could take it without the draining node either
    if pod.owner_kind == "StatefulSet":
        return False  # its members may need a quorum, so it is waited for all the same
    for constraint in pod.spread:
        if constraint.hard and not constraint.honor_taints:
            domain = drain.node.meta.labels.get(constraint.topology_key)
            if domain not in cluster.once(_remaining_domains, constraint.topology_key):
                return True
    return False


def _remaining_domains(cluster: ClusterState, topology_key: str) -> set[str | None]:
    """Return the values that the label ``topology_key`` has on the nodes that are not being removed."""
    remaining_nodes = (state_node.node for state_node in state_nodes_of(cluster) if not state_node.is_being_removed)
    return {node.meta.labels.get(topology_key) for node in remaining_nodes if node is not None}
