"""Decides when the instance of a drained node is terminated.

The node may still be needed although its pods are gone: its data may have to be copied, its kubelet has to unmount
volumes, and a single replica may have to return to it. The drain's deadline ends each of these waits.
"""

from collections.abc import Iterable, Sequence

from agent.core.draining import delay_warnings
from agent.core.draining.deadlines import has_time_to_save_data
from agent.core.draining.disk_retention import disk_retention_action
from agent.core.draining.drain_state import Drain, DrainBlocker
from agent.core.draining.rollbacks.termination_delay import rollback_blocker
from agent.core.draining.termination.conditions import deletion_reason, set_condition, set_volumes_detached
from agent.core.draining.workloads.volume_attachments import (
    pending_detachments,
    unfinished_pods_on,
    why_detachment_is_stuck,
)
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.actions import (
    Action,
    TerminateMachine,
    object_ref,
)
from agent.model.commands import terminate_instances
from agent.model.ec2 import Instance
from agent.model.kubernetes import Node, NodeClaim, Pod, VolumeAttachment
from agent.model.names import NodeName
from agent.model.plan import Notice
from agent.model.times import earliest_after


def step_after_drain(cluster: ClusterState, claim: NodeClaim, drain: Drain, instance: Instance) -> ReconcileResult:
    """Return the step for a drained node: wait for its data, its volumes and a possible rollback, then terminate it."""
    now = cluster.snapshot.now
    node = drain.node
    deadline = drain.disruption.deadline
    unfinished_pods = unfinished_pods_on(cluster, node)
    if deadline is not None and now >= deadline:
        # There is no check for newly bound pods, because they cannot delay the deadline.
        return ReconcileResult((terminate_action(cluster, claim, instance, unfinished_pods=unfinished_pods),))

    if has_time_to_save_data(cluster, drain):
        # EC2 has announced the termination well ahead, as when a capacity reservation expires. The wait ends
        # ``SPOT_NOTICE`` before the deadline, which the message rounds up to three minutes.
        data_blocker = DrainBlocker(
            "it has local data; copy that off its disk now, because Joinery terminates the instance about three "
            "minutes before the termination that EC2 has announced"
        )
        return ReconcileResult(notices=delay_warnings.drain_notices(cluster, drain, [data_blocker]), next_at=deadline)

    attachments = pending_detachments(cluster, node, unfinished_pods)
    # Only a working kubelet unmounts volumes. Those of a dead node are detached after the termination.
    if attachments and node.ready == "True":
        return _wait_for_detachment_step(cluster, claim, drain, instance, attachments)

    # If the replacement of a single replica fails, a rollback returns the pod to this node, so the node has to stay.
    blocker = rollback_blocker(cluster, drain)
    if blocker is not None:
        next_at = earliest_after(now, blocker.next_at, blocker.overdue_at, deadline)
        return ReconcileResult(notices=delay_warnings.drain_notices(cluster, drain, [blocker]), next_at=next_at)
    terminate = terminate_action(cluster, claim, instance, unfinished_pods=unfinished_pods, check_for_new_pods_on=node)
    return ReconcileResult((terminate,))


def _wait_for_detachment_step(
    cluster: ClusterState, claim: NodeClaim, drain: Drain, instance: Instance, attachments: Sequence[VolumeAttachment]
) -> ReconcileResult:
    now = cluster.snapshot.now
    actions = (*set_condition(claim, "Drained", "True"), *set_volumes_detached(claim, attachments, now))
    waiting_since = claim.changed_at("VolumesDetached")
    advice = why_detachment_is_stuck(cluster, attachments) or (
        "if an EBS volume is still attached after several more minutes, terminate the instance to free it: "
        f"{terminate_instances(cluster.snapshot.cluster.region, instance.id)}"
    )
    notices: tuple[Notice, ...] = ()
    if delay_warnings.is_reportable_delay(waiting_since, now):
        notices = delay_warnings.attached_volume_notices(drain.disruption, drain.node, attachments, advice)
    next_at = earliest_after(now, drain.disruption.deadline, delay_warnings.report_time(waiting_since))
    return ReconcileResult(actions, notices, next_at=next_at)


def terminate_action(
    cluster: ClusterState,
    claim: NodeClaim,
    instance: Instance,
    *,
    unfinished_pods: Iterable[Pod] = (),
    check_for_new_pods_on: Node | None = None,
) -> Action:
    """Return the action that terminates the instance.

    With ``check_for_new_pods_on``, the action first asks the API server whether that node has pods other than the
    ``unfinished_pods``, because the cache may lack a pod that has just been bound.
    """
    known_pod_uids = tuple(
        pod.meta.uid for pod in unfinished_pods if is_active(pod) and not (pod.is_daemonset_pod or pod.is_mirror)
    )
    return TerminateMachine(
        deletion_reason(claim),
        instance.id,
        object_ref(claim.meta),
        claim.uid,
        check_for_new_pods_on.name if check_for_new_pods_on is not None else NodeName(""),
        known_pod_uids,
        disk_retention_action(cluster, claim),
    )
