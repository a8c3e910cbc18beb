"""Creates the placeholder pods of CapacityBuffers, and computes each buffer's status.

A CapacityBuffer asks for free capacity for a number of pods that do not exist yet. Joinery schedules one *placeholder
pod* for each of them, like Karpenter's virtual pods. Placeholders exist only in the plan, never in the API server.
The buffer's status then reports how many of them fit on existing nodes.
"""

from collections.abc import Iterator

import msgspec

from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.model.actions import WriteBufferStatus, object_ref
from agent.model.capacity_buffers import BufferStatus, CapacityBuffer
from agent.model.kubernetes import Condition, Placeholder, Pod
from agent.model.names import PodKey
from agent.model.reasons import Reason, pluralize


def create_buffer_placeholders(buffer: CapacityBuffer, priority: int) -> Iterator[Pod]:
    """Yield one placeholder pod for each replica of the CapacityBuffer.

    Yields nothing if the buffer is being deleted or its pod template is unknown.
    """
    if buffer.pod is None or buffer.meta.deleted_at is not None:
        return
    owner = Placeholder("CapacityBuffer", f"{buffer.meta.namespace}/{buffer.meta.name}")
    for replica in range(buffer.replicas):
        meta = msgspec.structs.replace(buffer.pod.meta, name=f"capacity-buffer-{buffer.meta.name}-{replica}")
        yield msgspec.structs.replace(
            buffer.pod, meta=meta, priority=priority, unschedulable=True, gang="", placeholder_for=owner
        )


def plan_status_updates(cluster: ClusterState, scheduled: SchedulingResult) -> tuple[WriteBufferStatus, ...]:
    """Return an action to write the status of each CapacityBuffer whose status is out of date."""
    if not cluster.snapshot.provision:
        return ()  # while pending pods are still being batched, the outcome is unknown

    on_existing_nodes = {placement.pod for placement in scheduled.placements if placement.node is not None}
    reason_by_pod: dict[PodKey, Reason] = {}
    for failure in scheduled.failures:
        if failure.reasons:
            _, closest_pool_reason = failure.reasons[0]
            reason_by_pod[failure.pod] = closest_pool_reason

    actions = []
    for buffer in cluster.snapshot.buffers:
        # The placeholders are made again only for their keys, so the priority does not matter.
        pod_keys = [pod.key for pod in create_buffer_placeholders(buffer, priority=0)]
        fitting_count = sum(key in on_existing_nodes for key in pod_keys)
        failure_message = next((str(reason_by_pod[key]) for key in pod_keys if key in reason_by_pod), "")
        provisioning = _provisioning_condition(len(pod_keys), fitting_count, failure_message)
        status = _buffer_status(buffer, provisioning)
        if buffer.meta.deleted_at is None and status != _comparable_status(buffer.status):
            reason = Reason("StatusChanged", f"CapacityBuffer {buffer.meta.name}: {status.conditions[-1].message}")
            actions.append(WriteBufferStatus(reason=reason, buffer=object_ref(buffer.meta), status=status))
    return tuple(actions)


def _buffer_status(buffer: CapacityBuffer, provisioning: Condition) -> BufferStatus:
    """Return the CapacityBuffer's status, with the conditions ReadyForProvisioning and Provisioning, in that order.

    The first says whether the buffer's pod template or workload was found. The second is based on ``provisioning``,
    and says whether its pods fit. Both are False if the buffer has an error (``buffer.fault``).
    """
    ready = Condition("ReadyForProvisioning", "True", "Resolved", "its pods are known")
    if buffer.quota:  # the name of a ResourceQuota that has lowered ``buffer.replicas``
        quota_message = f"ResourceQuota {buffer.quota} allows only {pluralize(buffer.replicas, 'more pod')}"
        message = f"{provisioning.message}; {quota_message}" if buffer.replicas else quota_message
        provisioning = msgspec.structs.replace(provisioning, message=message)
    if (error := buffer.fault) is not None:
        ready = Condition("ReadyForProvisioning", "False", error.code, error.message)
        provisioning = Condition("Provisioning", "False", "NotReadyForProvisioning", error.message)

    # ``_comparable_status`` must list the same conditions in the same order, or the status is written in every cycle.
    conditions = tuple(
        msgspec.structs.replace(condition, observed_generation=buffer.meta.generation)
        for condition in (ready, provisioning)
    )
    return BufferStatus(
        conditions=conditions,
        replicas=buffer.replicas,
        pod_template=buffer.pod_template,
        pod_template_generation=buffer.pod_template_generation,
    )


def _provisioning_condition(pod_count: int, fitting_count: int, failure_message: str) -> Condition:
    """Return a CapacityBuffer's Provisioning condition, which says whether its pods fit on existing nodes.

    Args:
        pod_count: How many pods the buffer asks capacity for.
        fitting_count: How many of them fit on existing nodes.
        failure_message: Why no node can be launched for the others, or "" if nodes are being launched.
    """
    if not pod_count:
        return Condition("Provisioning", "False", "BufferEmpty", "it requests capacity for 0 pods")
    pods_text = pluralize(pod_count, "pod")
    if fitting_count == pod_count:
        message = f"existing nodes have all the spare capacity that it requests ({pods_text})"
        return Condition("Provisioning", "True", "FitsExistingCapacity", message)

    if failure_message:
        outlook = f"no node can be launched for the shortfall: {failure_message}"
    else:
        outlook = "Joinery is launching nodes for the shortfall"
    message = f"it requests spare capacity for {pods_text}, and existing nodes have room for {fitting_count}; {outlook}"
    return Condition("Provisioning", "False", "RequiresNewCapacity", message)


def _comparable_status(status: BufferStatus) -> BufferStatus:
    """Return a stored status in the form of ``_buffer_status``: no transition times, and only Joinery's conditions."""
    by_type = {
        condition.type: msgspec.structs.replace(condition, last_transition=None) for condition in status.conditions
    }
    own_conditions = tuple(by_type[name] for name in ("ReadyForProvisioning", "Provisioning") if name in by_type)
    return msgspec.structs.replace(status, conditions=own_conditions)
