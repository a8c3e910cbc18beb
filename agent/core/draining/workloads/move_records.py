"""Records how many Ready pods each controller had before Joinery evicted some of them.

Evicting a controller's pods is called a *move*. The move is complete once that many pods are Ready again. The records
are stored in ``StoredState.replicas_before_drain``, and ``workload_recovery`` compares the current pods with them.

A controller has a record only while it is in ``StoredState.recent_moves``. Each cycle, the record is:

* counted again, while the controller has Ready pods that are being moved;
* otherwise reset to ``_MOVE_COMPLETE``, once the move's period has ended and no replacement is missing or not Ready;
* otherwise kept as it is, which leaves a move without a record if it has had none.
"""

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Final

from agent.core.draining.evictions.removal import deletion_requested_at
from agent.core.draining.workloads.moves import is_move_complete
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.displaced_pods import needs_replacement_capacity, standbys_beside_primary
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_times import parse_time_annotation
from agent.core.state.removals import all_disruptions, pods_to_drain
from agent.model import names
from agent.model.inputs.stored_state import MovePeriod, ReplicasBeforeDrain
from agent.model.kubernetes import Pod

_MOVE_COMPLETE: Final = ReplicasBeforeDrain(replicas=0)
"""The record of a move that has no pods left to restore."""
_KINDS_WITH_KNOWN_COUNT: Final = frozenset({"ReplicaSet", "StatefulSet"})
"""Any other controller is an *operator*: only its pods show whether it wants any, so the wait for them is shorter."""


def pods_being_moved(cluster: ClusterState) -> Iterator[tuple[Pod, datetime]]:
    """Yield the pods that Joinery is moving off their nodes, each with the time at which that began."""
    for disruption, node in all_disruptions(cluster):
        if disruption.drain_started_at is not None:
            for pod in pods_to_drain(cluster, node.name):
                yield pod, disruption.drain_started_at

    # Before a drain, Joinery may cordon a node so that a database operator moves its primary away. The standbys on that
    # node are evicted for that.
    now = cluster.snapshot.now
    for node in cluster.snapshot.nodes:
        for pod in standbys_beside_primary(cluster, node):
            cordoned_at = parse_time_annotation(node.meta, names.CORDONED_AT) or now
            yield pod, min(now, cordoned_at)


def ready_counts_before_moves(cluster: ClusterState, moves: Mapping[str, MovePeriod]) -> dict[str, ReplicasBeforeDrain]:
    """Return what each move has to restore, by controller UID: the next ``StoredState.replicas_before_drain``.

    ``moves`` is the next ``StoredState.recent_moves``.

    A record is reset only when enough pods are Ready again. So a workload whose replacement pods are never created,
    because of a full quota or a dead operator, does not seem to have been scaled down.
    """
    previous_records = cluster.snapshot.configmap.stored.replicas_before_drain
    leaving_by_owner = _leaving_ready_pods(cluster)
    records: dict[str, ReplicasBeforeDrain] = {}
    for owner_uid, period in moves.items():
        replicas = replicas_of(cluster, owner_uid)
        previous = previous_records.get(owner_uid)
        if leaving := leaving_by_owner.get(owner_uid):
            records[owner_uid] = _record_during_drain(cluster, leaving, replicas.ready_by_owner[owner_uid], previous)
        elif period.end <= cluster.snapshot.now and not replicas.lacks_replacement:
            records[owner_uid] = _MOVE_COMPLETE
        elif previous is not None:
            records[owner_uid] = previous
    return records


def _record_during_drain(
    cluster: ClusterState, leaving: list[Pod], ready_now: int, previous: ReplicasBeforeDrain | None
) -> ReplicasBeforeDrain:
    """Return the record for a controller that still has the Ready pods ``leaving`` on nodes that are being drained.

    A terminating pod can still be Ready. ``leaving`` includes such pods, and ``ready_now`` does not count them.
    """
    if previous is not None and not is_move_complete(previous):
        ready_count = max(ready_now, previous.replicas)  # it may have been scaled up during a long drain
    else:
        # The move's first record. Terminating pods count, in case the daemon crashed between an eviction and this.
        terminating_count = sum(not is_active(pod) for pod in leaving)
        ready_count = ready_now + terminating_count

    pod = leaving[0]  # all have the same controller
    return ReplicasBeforeDrain(
        replicas=ready_count,
        node=_node_for_rollback(cluster, pod) if ready_count == 1 else "",
        is_operator=pod.owner_kind not in _KINDS_WITH_KNOWN_COUNT,
    )


def _node_for_rollback(cluster: ClusterState, single_replica: Pod) -> str:
    """Return the node to which the pod can return if its replacement fails, or "" if it is never rolled back."""
    if not needs_replacement_capacity(cluster, single_replica):
        return ""  # Joinery provides no capacity for it, as for an expendable pod, so its replacement may never run
    if single_replica.gang:
        return ""  # the pods of a gang start only together
    return single_replica.node_name or ""


def _leaving_ready_pods(cluster: ClusterState) -> dict[str, list[Pod]]:
    """Return the Ready, long-running ``pods_being_moved`` by controller UID, except those deleted before their move."""
    pods_by_owner: dict[str, list[Pod]] = {}
    for pod, move_start in pods_being_moved(cluster):
        was_active_at_start = is_active(pod) or deletion_requested_at(pod, cluster.snapshot.now) >= move_start
        if pod.ready and was_active_at_start and pod.restart_policy == "Always" and not pod.is_tied_to_node:
            pods_by_owner.setdefault(pod.owner_uid, []).append(pod)
    return pods_by_owner


def single_replicas_by_old_node(cluster: ClusterState) -> dict[str, list[str]]:
    """Map each drained node's name to the single replicas that have left it, as the UIDs of their controllers."""
    owners_by_node: dict[str, list[str]] = {}
    for owner_uid, record in cluster.snapshot.configmap.stored.replicas_before_drain.items():
        if record.node:  # recorded only if the evicted pod was its controller's only Ready one
            owners_by_node.setdefault(record.node, []).append(owner_uid)
    return owners_by_node
