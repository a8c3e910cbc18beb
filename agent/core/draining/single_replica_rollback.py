"""Rolls a single replica back to its old node if its replacement pod cannot start.

That happens, for example, when the image is cached on the old node but is no longer in its registry. The old instance
still runs, because ``failing_replacement_pods`` delays its termination. A rollback takes several cycles:

1. The old node's drain is canceled, so that it is uncordoned. ``ROLLBACK_ANNOTATIONS`` record the rollback's cause and
   start.
2. The node on which the pod has failed is cordoned (``rollback_cordons``).
3. The pod is evicted. If kube-scheduler then tries a third node, steps 2 and 3 repeat there.
4. The old node stays protected, with a warning, until the user tries again or the node is empty.

Only a pod whose containers have never run is rolled back, so no other version of its program can have changed its data.
The old node may be Joinery's, or a fixed worker: one that Joinery did not launch, and that `joinery replace` drains.

Only the ``ROLLBACK_ANNOTATIONS`` record a rollback, and ``_phase_of`` reads them. Between an eviction and the next pod,
``current_rollbacks`` has no pod to return, so ``_awaits_recreated_pod`` covers that gap.
"""

from collections.abc import Collection, Iterable, Iterator
from datetime import timedelta
from enum import Enum, auto
from typing import Final, NamedTuple

from agent.core.draining.hand_overs.released_pods import released_predecessor
from agent.core.draining.workloads.move_records import single_replicas_by_old_node
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.lifecycle.cordons import UNCHANGED, CordonRequest, CordonState
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.taints import UNSCHEDULABLE
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState, nodes_by_name, object_ref
from agent.core.state.cordon_annotations import CordonReason, cordon_reason_of, is_cordoned_by_other
from agent.core.state.disruption_times import parse_time_annotation
from agent.core.state.failing_pods import START_ERROR_TIMEOUT, has_start_error
from agent.model import names
from agent.model.actions import Action, EvictPod, RelabelNode, StampClaim
from agent.model.commands import annotate
from agent.model.kubernetes import Meta, Node, NodeClaim, Pod
from agent.model.names import ClaimName
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.times import rfc3339
from agent.model.user_messages import quote_output, shell_quote

MOVE_UNDONE: Final = "MoveUndone"
"""The reason code of a rollback's actions and warnings."""
ROLLBACK_TIMEOUT: Final = timedelta(minutes=15)
"""How long a rollback is tried. kube-scheduler may avoid the old node for a reason that Joinery does not see."""
MIN_EMPTY_TIME: Final = timedelta(minutes=15)
"""How long the old node must be empty before it loses its protection. Its pod may only be restarting."""
ROLLBACK_ANNOTATIONS: Final = (names.REPLICA_RETURN_REASON, names.REPLICA_RETURNED_AT)
"""The annotations that record why and when a rollback to a node began."""


class _Phase(Enum):
    """How far the rollback to an old node has come."""

    NOT_BEGUN = auto()
    """The node has no ``ROLLBACK_ANNOTATIONS``: step 1 has not happened, or ``_clean_up`` has ended step 4."""
    RETURNING = auto()
    """Step 1 happened less than ``ROLLBACK_TIMEOUT`` ago. Steps 2 and 3 run for as long as the pod is Pending."""
    OVER = auto()
    """That time has passed, whether or not the pod is back. Only step 4 remains, and no new rollback begins."""


class ReplicaRollback(NamedTuple):
    """A single replica that is being rolled back."""

    pod: Pod
    """The replacement pod that cannot start."""
    old_node: Node


def can_undo_deletion(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether a deleted NodeClaim's node can be kept after all.

    Its instance must be running without an interruption notice, and neither its Node nor its NodePool be deleted.
    """
    pool = cluster.pool_of(claim)
    node = cluster.node_of(claim)
    instance = cluster.instance_of_claim(claim)
    if pool is None or node is None or instance is None or claim.meta.deleted_at is None:
        return False
    is_running = instance.id in cluster.instances_by_id and instance.state == "running"
    return is_running and claim.interruption is None and not (pool.meta.deleted_at or node.meta.deleted_at)


def current_rollbacks(cluster: ClusterState) -> list[ReplicaRollback]:
    """Return the rollbacks that are in progress, or else those to begin now. For ``ClusterState.once``.

    Only one old node at a time takes pods back. If two were uncordoned, each might get the other's pod.
    """
    rollbacks = _needed_rollbacks(cluster)
    in_progress = [rollback for rollback in rollbacks if _phase_of(cluster, rollback.old_node) is _Phase.RETURNING]
    if cluster.once(_awaits_recreated_pod) or in_progress:
        rollbacks = in_progress
    first_node_name = min((rollback.old_node.name for rollback in rollbacks), default=None)
    return [rollback for rollback in rollbacks if rollback.old_node.name == first_node_name]


def is_any_rollback_in_progress(cluster: ClusterState) -> bool:
    """Return whether a pod is on its way back to its old node, also while it is evicted and not yet recreated."""
    return _has_rollback_begun(cluster, (rollback.old_node for rollback in cluster.once(current_rollbacks)))


def _needed_rollbacks(cluster: ClusterState) -> list[ReplicaRollback]:
    """Return all single replicas that should go back to their old nodes."""
    rollbacks: list[ReplicaRollback] = []
    for node_name, owner_uids in cluster.once(single_replicas_by_old_node).items():
        old_node = cluster.once(nodes_by_name).get(node_name)
        if old_node is None or old_node.ready != "True" or cluster.snapshot.configmap.paused:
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
        return False  # in a hand-over, the old pod still serves
    # The old node loses Joinery's own taints and the cordon when its drain is canceled.
    temporary_taint_keys = {UNSCHEDULABLE.key, names.FINISHING_TAINT}
    lasting_taints = [taint for taint in old_node.undisrupted_taints if taint.key not in temporary_taint_keys]
    if not pod_fits_node(cluster, pod, old_node, lasting_taints):
        return False

    match _phase_of(cluster, old_node):
        case _Phase.NOT_BEGUN:
            return _has_failed_to_start(cluster, pod) and _may_keep(cluster, old_node)
        case _Phase.RETURNING:
            return True
        case _Phase.OVER:
            return False


def _has_failed_to_start(cluster: ClusterState, pod: Pod) -> bool:
    if not has_start_error(pod) or pod.started_at is None:
        return False
    return cluster.snapshot.now - pod.started_at >= START_ERROR_TIMEOUT


def _phase_of(cluster: ClusterState, old_node: Node) -> _Phase:
    meta = _annotated_meta(cluster, old_node)
    if not meta.annotations.get(names.REPLICA_RETURNED_AT):
        return _Phase.NOT_BEGUN
    began_at = parse_time_annotation(meta, names.REPLICA_RETURNED_AT)
    # With ``abs``, a time far in the future does not count as recent either.
    is_recent = began_at is not None and abs(cluster.snapshot.now - began_at) < ROLLBACK_TIMEOUT
    return _Phase.RETURNING if is_recent else _Phase.OVER


def _awaits_recreated_pod(cluster: ClusterState) -> bool:
    """Return whether a rollback has evicted a pod, and its controller has not created the next one yet."""
    for node_name, owner_uids in cluster.once(single_replicas_by_old_node).items():
        old_node = cluster.once(nodes_by_name).get(node_name)
        is_pod_missing = any(replicas_of(cluster, owner_uid).uncreated_replacements for owner_uid in owner_uids)
        if old_node is not None and is_pod_missing and _phase_of(cluster, old_node) is _Phase.RETURNING:
            return True
    return False


def _may_keep(cluster: ClusterState, node: Node) -> bool:
    """Return whether Joinery may keep the node without asking. It never overrules the user, or keeps a faulty node."""
    claim = cluster.claim_of(node.name)
    if is_cordoned_by_other(node, claim):
        return False
    if claim is None:
        replace_state = node.meta.labels.get(names.REPLACE_LABEL)
        if replace_state is None:
            return not node.unschedulable
        return replace_state != names.REPLACE_DRAINED  # that label tells the user that the instance may be terminated

    disruption = cluster.disruption_of(claim)
    if disruption is None:
        return not node.unschedulable
    is_faulty = disruption.skips_graceful_drain or node_health.is_under_repair(claim)
    return can_undo_deletion(cluster, claim) and not (disruption.may_leave_pods_pending or is_faulty)


def _annotated_meta(cluster: ClusterState, node: Node) -> Meta:
    """Return the metadata that gets the ``ROLLBACK_ANNOTATIONS``: the NodeClaim's, or the Node's for a fixed worker.

    A write to the same object cancels the drain, so one write does both.
    """
    return (cluster.claim_of(node.name) or node).meta


def actions(cluster: ClusterState, changed_claims: Collection[str]) -> Iterator[Action]:
    """Yield the next action of each rollback, and remove the annotations that earlier ones have left.

    ``changed_claims`` names the NodeClaims whose nodes have just gained or lost a pod. Their ``last_pod_event_at`` does
    not show that yet, so they do not count as long empty.
    """
    rollbacks = cluster.once(current_rollbacks)
    if rollbacks and not is_any_rollback_in_progress(cluster):
        yield _cancel_drain(cluster, rollbacks[0])  # they all have the same old node
    for rollback in rollbacks:
        yield from _evict_from_failed_node(cluster, rollback)
    for node in cluster.snapshot.nodes:
        if _phase_of(cluster, node) is not _Phase.NOT_BEGUN:
            yield from _clean_up(cluster, node, changed_claims)


def rollback_cordons(cluster: ClusterState) -> dict[str, CordonRequest]:
    """Return the cordons that keep a pod off the nodes where it has failed, by node name.

    A node that is not in the result is uncordoned. So the cordons are listed until no rollback is in progress.
    """
    rollbacks = cluster.once(current_rollbacks)
    old_nodes: Iterable[Node] = (rollback.old_node for rollback in rollbacks)
    if cluster.snapshot.configmap.paused:
        old_nodes = cluster.snapshot.nodes  # a pause hides the rollbacks that have begun, and they go on after it
    if not _has_rollback_begun(cluster, old_nodes):
        return {}

    cordon_requests: dict[str, CordonRequest] = {}
    for node in cluster.snapshot.nodes:
        if node.unschedulable and cordon_reason_of(node, cluster.claim_of(node.name)) is CordonReason.ROLLBACK:
            cordon_requests[node.name] = UNCHANGED  # keep the cordon
    for rollback in rollbacks:
        if not cluster.once(_awaits_recreated_pod):
            # An earlier rollback may have cordoned this old node, because its own pod failed there. Lift that cordon.
            cordon_requests.pop(rollback.old_node.name, None)
        failed_node = _failed_node(cluster, rollback)
        if failed_node is not None and not failed_node.unschedulable:
            cordon_requests[failed_node.name] = CordonRequest(CordonState.CORDONED, _rollback_reason(rollback))
    return cordon_requests


def _has_rollback_begun(cluster: ClusterState, old_nodes: Iterable[Node]) -> bool:
    """Return whether a rollback to one of these nodes is in progress, or any rollback is between two pods."""
    return any(_phase_of(cluster, node) is _Phase.RETURNING for node in old_nodes) or cluster.once(
        _awaits_recreated_pod
    )


def _cancel_drain(cluster: ClusterState, rollback: ReplicaRollback) -> Action:
    """Return the action that ends the old node's drain, and records why and when."""
    pod, old_node = rollback
    cause = f"pod {pod.key} could not start on node {pod.node_name}; the kubelet said {quote_output(pod.waiting)}"
    reason = Reason(MOVE_UNDONE, f"node {old_node.name} is not removed, because {cause}")
    annotations = {names.REPLICA_RETURN_REASON: cause, names.REPLICA_RETURNED_AT: rfc3339(cluster.snapshot.now)}
    claim = cluster.claim_of(old_node.name)
    if claim is None:
        return RelabelNode(
            reason, None, object_ref(old_node.meta), {names.REPLACE_LABEL: None}, added_annotations=annotations
        )
    annotations[_protecting_annotation(claim)] = "true"
    return StampClaim(reason, object_ref(claim.meta), annotations)


def _protecting_annotation(claim: NodeClaim) -> str:
    """Return the annotation that keeps the node: do-not-disrupt, or one that undoes the NodeClaim's deletion."""
    return names.DO_NOT_DISRUPT if claim.meta.deleted_at is None else names.UNDO_DELETION


def _failed_node(cluster: ClusterState, rollback: ReplicaRollback) -> Node | None:
    """Return the node on which the pod has failed, but None until the old node is ready to take the pod back."""
    pod, old_node = rollback
    if not has_start_error(pod) or not _is_back_in_service(cluster, old_node):
        return None
    return cluster.once(nodes_by_name).get(pod.node_name)


def _is_back_in_service(cluster: ClusterState, old_node: Node) -> bool:
    """Return whether step 1 has taken effect: the drain is canceled, and the node accepts pods again."""
    if _phase_of(cluster, old_node) is _Phase.NOT_BEGUN or _annotated_meta(cluster, old_node).deleted_at is not None:
        return False
    return not (old_node.unschedulable or old_node.is_disrupted)


def _rollback_reason(rollback: ReplicaRollback) -> Reason:
    pod, old_node = rollback
    message = (
        f"pod {pod.key} cannot start on node {pod.node_name}, so Joinery moves it back to its previous node "
        f"{old_node.name}"
    )
    return Reason(MOVE_UNDONE, message)


def _evict_from_failed_node(cluster: ClusterState, rollback: ReplicaRollback) -> Iterator[Action]:
    """Yield the pod's eviction, once the node on which it has failed is cordoned."""
    failed_node = _failed_node(cluster, rollback)
    if failed_node is None or not failed_node.unschedulable:
        return
    claim = cluster.claim_of(failed_node.name)
    claim_name = claim.name if claim is not None else ClaimName("")
    # No PodDisruptionBudget is checked, because none guards a pod in the phase Pending.
    yield EvictPod(_rollback_reason(rollback), object_ref(rollback.pod.meta), failed_node.name, claim_name)


def _clean_up(cluster: ClusterState, node: Node, changed_claims: Collection[str]) -> Iterator[Action]:
    """Yield the action that removes a rollback's annotations, once the user tries again or the node is empty."""
    claim = cluster.claim_of(node.name)
    reason = Reason(MOVE_UNDONE, f"the pods of node {node.name} may be moved again")
    if claim is None:
        if names.REPLACE_LABEL in node.meta.labels:  # the user has run `joinery replace` again
            yield RelabelNode(reason, None, object_ref(node.meta), removed_annotations=ROLLBACK_ANNOTATIONS)
        return

    has_user_removed_protection = claim.meta.annotations.get(_protecting_annotation(claim)) != "true"
    # In a ``StampClaim``, an empty value clears an annotation.
    if has_user_removed_protection:
        yield StampClaim(reason, object_ref(claim.meta), dict.fromkeys(ROLLBACK_ANNOTATIONS, ""))
    elif claim.name not in changed_claims and _is_long_empty(cluster, claim, node):
        yield StampClaim(
            reason, object_ref(claim.meta), dict.fromkeys((*ROLLBACK_ANNOTATIONS, names.DO_NOT_DISRUPT), "")
        )


def _is_long_empty(cluster: ClusterState, claim: NodeClaim, node: Node) -> bool:
    """Return whether the rollback to the node is over, and no pod has run there for ``MIN_EMPTY_TIME``."""
    is_returning = _phase_of(cluster, node) is _Phase.RETURNING
    if claim.meta.deleted_at is not None or claim.name in cluster.snapshot.busy or is_returning:
        return False
    last_pod_event_at = claim.last_pod_event_at
    if last_pod_event_at is not None and cluster.snapshot.now - last_pod_event_at < MIN_EMPTY_TIME:
        return False
    return not any(is_reschedulable(pod) for pod in cluster.pods_by_node.get(node.name, ()))


def describe_rollback(cluster: ClusterState, node: Node) -> str:
    """Return a message if the node is not removed because a pod was rolled back to it, else ""."""
    cause = _annotated_meta(cluster, node).annotations.get(names.REPLICA_RETURN_REASON)
    return f"node {node.name} is retained for its pod's rollback, because {cause}" if cause else ""


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning, with the command to try again, for each node to which a pod was rolled back."""
    for node in cluster.snapshot.nodes:
        message = describe_rollback(cluster, node)
        if not message:
            continue
        claim = cluster.claim_of(node.name)
        if claim is None:
            retry = (
                f"`joinery replace {shell_quote(node.name)}`; "
                f"or keep the node permanently: `joinery replace --undo {shell_quote(node.name)}`"
            )
        elif claim.meta.deleted_at is None:
            retry = str(annotate("nodeclaim", claim.name, f"{names.DO_NOT_DISRUPT}-"))
        else:
            continue  # the node is about to get a new NodeClaim, whose name the command needs
        reason = Reason(MOVE_UNDONE, f"{message}; fix the cause, and retry: {retry}")
        yield Notice("Node", node.name, reason, uid=node.meta.uid)
