"""Rolls a single replica back to the node that it was drained from, because its replacement pod cannot start.

``rollback_state`` chooses the pods. A rollback then takes several cycles:

1. The *old node's* drain is canceled, and the drain's cordon ends with it (see ``old_nodes``).
2. The node on which the pod has failed is cordoned (``rollback_cordons``).
3. The pod is evicted. If kube-scheduler then tries a third node, steps 2 and 3 repeat there.
4. The old node stays protected from drains until the user tries again, or until it is empty.

Only one old node at a time takes pods back: all rollbacks in ``RollbackState.to_begin`` (step 1) or ``begun`` (steps 2
and 3) share it. Rollbacks to other old nodes wait for their turn.
"""

from collections.abc import Collection, Iterator

from agent.core.draining.rollbacks.old_nodes import old_node_operations
from agent.core.draining.rollbacks.phases import MOVE_UNDONE, Phase, claim_or_node_meta, phase_of
from agent.core.draining.rollbacks.rollback_state import ReplicaRollback, RollbackState, current_rollbacks
from agent.core.lifecycle.cordoning.cordon_requests import UNCHANGED, CordonRequest, CordonState
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.core.state.cordon_annotations import CordonReason, cordon_reason_of
from agent.core.state.failing_pods import has_start_error
from agent.model import names
from agent.model.actions import Action, EvictPod, object_ref
from agent.model.kubernetes import Node
from agent.model.messages.quoting import quote_output
from agent.model.names import ClaimName
from agent.model.reasons import Reason
from agent.model.times import rfc3339


def rollback_actions(cluster: ClusterState, changed_claims: Collection[str]) -> Iterator[Action]:
    """Yield the next action of each rollback, and remove the annotations that earlier ones have left.

    ``changed_claims`` names the NodeClaims whose nodes have gained or lost a pod in this cycle.
    """
    state = cluster.once(current_rollbacks)
    if state.to_begin:
        yield _cancel_drain(cluster, state.to_begin[0])  # step 1, once for their common old node
    for rollback, failed_node in _nodes_to_leave(cluster, state):
        if failed_node.unschedulable:  # the cordon of step 2 shows in a later cycle
            yield _eviction(cluster, rollback, failed_node)  # step 3
    yield from _clean_ups(cluster, changed_claims)  # the end of step 4


def rollback_cordons(cluster: ClusterState) -> dict[str, CordonRequest]:
    """Return the cordons of step 2, which keep a pod off the nodes where it has failed, by node name.

    A rollback's cordon is lifted as soon as its node is not in the result. While Joinery is paused, a rollback that
    has begun keeps its cordons (``is_held_by_pause``).
    """
    state = cluster.once(current_rollbacks)
    if not (state.is_in_progress or state.is_held_by_pause):
        return {}
    requests = dict.fromkeys(_cordons_to_keep(cluster, state), UNCHANGED)
    for rollback, failed_node in _nodes_to_leave(cluster, state):
        if not failed_node.unschedulable:
            requests[failed_node.name] = CordonRequest(CordonState.CORDONED, _rollback_reason(rollback))
    return requests


def _cordons_to_keep(cluster: ClusterState, state: RollbackState) -> list[str]:
    """Return the names of the nodes that rollbacks have cordoned, except the old node whose turn it is.

    Pod B's old node is cordoned if pod A has failed there during its own rollback. At B's turn, that cordon is lifted.
    """
    cordoned: list[str] = [
        node.name
        for node in cluster.snapshot.nodes
        if node.unschedulable and cordon_reason_of(node, cluster.claim_of(node.name)) is CordonReason.ROLLBACK
    ]
    if state.awaits_recreated_pod:
        return cordoned  # pod A is evicted and not recreated yet, and must not land on B's old node again
    old_nodes = {rollback.old_node.name for rollback in state.begun}
    return [name for name in cordoned if name not in old_nodes]


def _cancel_drain(cluster: ClusterState, rollback: ReplicaRollback) -> Action:
    """Return the action that ends the old node's drain, and records why and when."""
    pod, old_node = rollback
    cause = f"pod {pod.key} could not start on node {pod.node_name}; the kubelet said {quote_output(pod.waiting)}"
    reason = Reason(MOVE_UNDONE, f"node {old_node.name} is not removed, because {cause}")
    annotations = {names.REPLICA_RETURN_REASON: cause, names.REPLICA_RETURNED_AT: rfc3339(cluster.snapshot.now)}
    return old_node_operations(cluster, old_node).cancel_drain(reason, annotations)


def _nodes_to_leave(cluster: ClusterState, state: RollbackState) -> Iterator[tuple[ReplicaRollback, Node]]:
    """Yield each begun rollback with the node on which its pod has failed, once the old node can take the pod back."""
    for rollback in state.begun:
        if has_start_error(rollback.pod) and _is_back_in_service(cluster, rollback.old_node):
            failed_node = cluster.once(nodes_by_name).get(rollback.pod.node_name)
            if failed_node is not None:
                yield rollback, failed_node


def _is_back_in_service(cluster: ClusterState, old_node: Node) -> bool:
    """Return whether the cancellation of the node's drain has taken effect, so that it accepts pods again."""
    is_being_deleted = claim_or_node_meta(cluster, old_node).deleted_at is not None
    return not (is_being_deleted or old_node.unschedulable or old_node.is_disrupted)


def _rollback_reason(rollback: ReplicaRollback) -> Reason:
    pod, old_node = rollback
    message = (
        f"pod {pod.key} cannot start on node {pod.node_name}, so Joinery moves it back to its previous node "
        f"{old_node.name}"
    )
    return Reason(MOVE_UNDONE, message)


def _eviction(cluster: ClusterState, rollback: ReplicaRollback, failed_node: Node) -> EvictPod:
    claim = cluster.claim_of(failed_node.name)
    claim_name = claim.name if claim is not None else ClaimName("")  # a node that Joinery did not launch has none
    # No PodDisruptionBudget is checked, because none guards a pod in the phase Pending.
    return EvictPod(_rollback_reason(rollback), object_ref(rollback.pod.meta), failed_node.name, claim_name)


def _clean_ups(cluster: ClusterState, changed_claims: Collection[str]) -> Iterator[Action]:
    """Yield the actions that end step 4."""
    for node in cluster.snapshot.nodes:
        if phase_of(cluster, node) is Phase.NOT_BEGUN:
            continue
        message = (
            f"node {node.name} can be drained again; Joinery had canceled its drain, because an evicted pod could not "
            "start on another node"
        )
        reason = Reason(MOVE_UNDONE, message)
        if (action := old_node_operations(cluster, node).clean_up(reason, changed_claims)) is not None:
            yield action
