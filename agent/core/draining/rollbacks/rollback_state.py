"""Finds the single replicas that are rolled back in this cycle.

A *rollback* sends a pod back to the node that it was drained from, its *old node*, because its replacement cannot start
elsewhere. Only a pod whose containers have never run is rolled back, so no other version of its program can have
changed its data.

Only one old node at a time takes pods back. If two were uncordoned, kube-scheduler might give each the other's pod. So
no rollback begins while one is in progress, and of several old nodes the first by name goes first.
"""

from collections.abc import Sequence
from typing import NamedTuple

from agent.core.draining.hand_overs.released_pods import released_predecessor
from agent.core.draining.rollbacks.old_nodes import old_node_operations
from agent.core.draining.rollbacks.phases import Phase, phase_of
from agent.core.draining.workloads.move_records import single_replicas_by_old_node
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.scheduling.taints import UNSCHEDULABLE
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.core.state.failing_pods import START_ERROR_TIMEOUT, has_start_error
from agent.model import names
from agent.model.kubernetes import Node, Pod


class ReplicaRollback(NamedTuple):
    """A single replica that is being rolled back."""

    pod: Pod
    """The replacement pod that cannot start."""
    old_node: Node


class RollbackState(NamedTuple):
    """The rollbacks of one cycle. At most one of ``to_begin`` and ``begun`` has any, all with the same old node."""

    to_begin: Sequence[ReplicaRollback] = ()
    """The rollbacks whose old node's drain has to be canceled now."""
    begun: Sequence[ReplicaRollback] = ()
    """The rollbacks whose old node is in ``Phase.RETURNING``."""
    awaits_recreated_pod: bool = False
    """Whether any rollback has evicted a pod whose replacement has not been created yet, and so is not in ``begun``."""
    is_held_by_pause: bool = False
    """Whether Joinery is paused while some node is in ``Phase.RETURNING``. That rollback goes on after the pause."""

    @property
    def rollbacks(self) -> Sequence[ReplicaRollback]:
        return self.begun or self.to_begin

    @property
    def is_in_progress(self) -> bool:
        """Whether a pod is on its way back to its old node."""
        return bool(self.begun) or self.awaits_recreated_pod


def current_rollbacks(cluster: ClusterState) -> RollbackState:
    """Return the state of all rollbacks. For ``ClusterState.once``."""
    awaits_recreated_pod = _awaits_recreated_pod(cluster)
    if cluster.snapshot.configmap.paused:
        is_held = any(phase_of(cluster, node) is Phase.RETURNING for node in cluster.snapshot.nodes)
        return RollbackState(awaits_recreated_pod=awaits_recreated_pod, is_held_by_pause=is_held)

    needed = _needed_rollbacks(cluster)
    begun = [rollback for rollback in needed if phase_of(cluster, rollback.old_node) is Phase.RETURNING]
    if begun or awaits_recreated_pod:
        return RollbackState(begun=_to_first_old_node(begun), awaits_recreated_pod=awaits_recreated_pod)
    return RollbackState(to_begin=_to_first_old_node(needed))


def _to_first_old_node(rollbacks: Sequence[ReplicaRollback]) -> list[ReplicaRollback]:
    first_node_name = min((rollback.old_node.name for rollback in rollbacks), default=None)
    return [rollback for rollback in rollbacks if rollback.old_node.name == first_node_name]


def _needed_rollbacks(cluster: ClusterState) -> list[ReplicaRollback]:
    """Return all single replicas that should go back to their old nodes."""
    rollbacks: list[ReplicaRollback] = []
    for node_name, owner_uids in cluster.once(single_replicas_by_old_node).items():
        old_node = cluster.once(nodes_by_name).get(node_name)
        if old_node is None or old_node.ready != "True":
            continue
        for owner_uid in owner_uids:
            pod = replicas_of(cluster, owner_uid).unready_replacement
            if pod is not None and pod.node_name != node_name and _should_roll_back(cluster, pod, old_node):
                rollbacks.append(ReplicaRollback(pod, old_node))
    return rollbacks


def _should_roll_back(cluster: ClusterState, pod: Pod, old_node: Node) -> bool:
    """Return whether the unready replacement pod goes to the old node: it has failed, or that rollback has begun."""
    if pod.phase != "Pending" or pod.has_run:
        return False
    if released_predecessor(cluster, pod) is not None:
        return False  # in a hand-over, the old pod still serves until this one is ready
    # The old node loses Joinery's own taints and the cordon when its drain is canceled.
    temporary_taint_keys = {UNSCHEDULABLE.key, names.FINISHING_TAINT}
    lasting_taints = [taint for taint in old_node.undisrupted_taints if taint.key not in temporary_taint_keys]
    if not pod_fits_node(cluster, pod, old_node, lasting_taints):
        return False

    match phase_of(cluster, old_node):
        case Phase.NOT_BEGUN:
            return _has_failed_to_start(cluster, pod) and old_node_operations(cluster, old_node).may_cancel_drain()
        case Phase.RETURNING:
            return True
        case Phase.OVER:
            return False


def _has_failed_to_start(cluster: ClusterState, pod: Pod) -> bool:
    if not has_start_error(pod) or pod.started_at is None:
        return False
    return cluster.snapshot.now - pod.started_at >= START_ERROR_TIMEOUT


def _awaits_recreated_pod(cluster: ClusterState) -> bool:
    """Return whether a rollback has evicted a pod, and its controller has not created the next one yet."""
    for node_name, owner_uids in cluster.once(single_replicas_by_old_node).items():
        old_node = cluster.once(nodes_by_name).get(node_name)
        is_pod_missing = any(replicas_of(cluster, owner_uid).uncreated_replacements for owner_uid in owner_uids)
        if old_node is not None and is_pod_missing and phase_of(cluster, old_node) is Phase.RETURNING:
            return True
    return False
