"""Removes the Node and the NodeClaim of an instance that is shutting down or gone.

If the instance is gone before its drain, as after a crash or a spot interruption, its pods and volumes are still bound
to the Node. Kubernetes' out-of-service taint clears them:
kubernetes.io/docs/concepts/cluster-administration/node-shutdown.
"""

from collections.abc import Iterable

from agent.core.draining import delay_warnings
from agent.core.draining.evictions.awaited_pods import pods_to_wait_for
from agent.core.draining.evictions.returning_pods import arrived_during_drain, tolerates_drain_taint
from agent.core.draining.termination.conditions import deletion_reason, set_condition, set_volumes_detached
from agent.core.draining.workloads.volume_attachments import (
    pending_detachments,
    unfinished_pods_on,
    why_detachment_is_stuck,
)
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import disruption_of
from agent.model import names
from agent.model.actions import (
    Action,
    BeginTermination,
    DeleteNode,
    DeletePod,
    RemoveFinalizer,
    object_ref,
)
from agent.model.ec2 import Instance
from agent.model.kubernetes import Node, NodeClaim, Pod, Taint
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.times import earliest_after

OUT_OF_SERVICE = Taint("node.kubernetes.io/out-of-service", "NoExecute", "nodeshutdown")
"""Makes Kubernetes delete the pods of a NotReady node without waiting for its kubelet, and detach volumes at once."""


def clean_up_step(
    cluster: ClusterState, claim: NodeClaim, node: Node | None, instance: Instance | None
) -> ReconcileResult:
    """Return the step once the instance is shutting down or gone: free its pods, remove the Node and the NodeClaim."""
    is_shutting_down = instance is not None and instance.state == "shutting-down"
    # During the shutdown, pods may run until the kubelet stops reporting. Freeing them sooner would start them twice.
    pods_may_still_run = is_shutting_down and node is not None and node.ready != "Unknown"
    if node is not None and not pods_may_still_run:
        step = _out_of_service_step(cluster, claim, node)
        if step is not None:
            return step
    if is_shutting_down:
        return ReconcileResult(_shutdown_conditions(cluster, claim, node))
    if node is None:
        return remove_finalizer_step(claim)
    if node.meta.deleted_at is None or names.TERMINATION_FINALIZER in node.meta.finalizers:
        return ReconcileResult((DeleteNode(reason=deletion_reason(claim), node=object_ref(node.meta)),))
    return _wait_for_other_finalizers_step(cluster, claim, node)


def remove_finalizer_step(claim: NodeClaim) -> ReconcileResult:
    return ReconcileResult((RemoveFinalizer(reason=deletion_reason(claim), claim=object_ref(claim.meta)),))


def _wait_for_other_finalizers_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult:
    """Return the step for a NodeClaim whose instance is gone, while other controllers' finalizers keep its Node."""
    now = cluster.snapshot.now
    waiting_since = node.meta.deleted_at
    notices: tuple[Notice, ...] = ()
    if delay_warnings.is_reportable_delay(waiting_since, now):
        message = (
            f"the instance of node {node.name} is gone; the Node and its NodeClaim stay until these finalizers are "
            f"removed from the Node: {', '.join(node.meta.finalizers)}"
        )
        notices = (Notice("NodeClaim", claim.name, Reason("FailedDraining", message), uid=claim.uid),)
    # With this condition, the node no longer counts against its NodePool's disruption budgets.
    actions = set_condition(claim, "InstanceTerminating", "True")
    return ReconcileResult(actions, notices, next_at=earliest_after(now, delay_warnings.report_time(waiting_since)))


def _out_of_service_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult | None:
    """Return the step that releases the pods and volumes of a node whose instance is gone, or None when done.

    The step sets the out-of-service taint, so that Kubernetes deletes the pods and detaches the volumes. It then waits
    for the volumes. Without the tainted Node, detaching would take six minutes.
    """
    now = cluster.snapshot.now
    pods = cluster.pods_by_node.get(node.name, ())
    tolerant_pods = [pod for pod in pods if tolerates_drain_taint(pod, OUT_OF_SERVICE)]
    has_pods_to_delete = any(is_active(pod) and pod not in tolerant_pods for pod in pods)
    attachments = pending_detachments(cluster, node, tolerant_pods)
    if (has_pods_to_delete or attachments) and not node.has_taint(OUT_OF_SERVICE.key):
        message = (
            f"the instance of node {node.name} is gone, but pods or volumes are still bound to the Node; Joinery adds "
            "the out-of-service taint, so that Kubernetes releases them"
        )
        reason = Reason("InstanceGone", message)
        # Given a ``node``, this action sets the taint.
        return ReconcileResult((BeginTermination(reason, claim=object_ref(claim.meta), node=object_ref(node.meta)),))
    if not attachments:
        return None

    waiting_since = claim.changed_at("VolumesDetached")
    cause = why_detachment_is_stuck(cluster, attachments)
    notices: tuple[Notice, ...] = ()
    if delay_warnings.is_reportable_delay(waiting_since, now):
        notices = delay_warnings.instance_gone_notices(node, attachments, cause)
    deletions = _delete_tolerant_pods(cluster, claim, node, tolerant_pods)
    actions = (*deletions, *set_volumes_detached(claim, attachments, now))
    return ReconcileResult(actions, notices, next_at=earliest_after(now, delay_warnings.report_time(waiting_since)))


def _delete_tolerant_pods(
    cluster: ClusterState, claim: NodeClaim, node: Node, tolerant_pods: Iterable[Pod]
) -> list[Action]:
    """Return deletions of the pods that tolerate the out-of-service taint, and could run elsewhere.

    They would remain for as long as the Node waits for its volumes. The EBS driver's controller is such a pod, and no
    volume is detached until it runs again. A pod that arrived during the drain stays: its replacement would come back.
    """
    reason = Reason("InstanceGone", f"the instance of node {node.name} is gone")
    disruption = disruption_of(cluster, claim)
    deletions: list[Action] = []
    for pod in tolerant_pods:
        if is_active(pod) and not pod.is_tied_to_node and not arrived_during_drain(disruption, pod):
            deletions.append(DeletePod(reason, object_ref(pod.meta), node.name, claim.name))
    return deletions


def _shutdown_conditions(cluster: ClusterState, claim: NodeClaim, node: Node | None) -> tuple[Action, ...]:
    """Return the actions that update the conditions of a NodeClaim whose instance is shutting down.

    The conditions are written this late so that they cannot delay the termination.
    """
    actions: list[Action] = []
    if node is None or not pods_to_wait_for(cluster, node, (), disruption_of(cluster, claim)):
        actions += set_condition(claim, "Drained", "True")
    attachments = pending_detachments(cluster, node, unfinished_pods_on(cluster, node)) if node is not None else ()
    actions += set_volumes_detached(claim, attachments, cluster.snapshot.now)
    actions += set_condition(claim, "InstanceTerminating", "True")
    return tuple(actions)
