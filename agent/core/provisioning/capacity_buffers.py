"""Creates the placeholder pods of CapacityBuffers and computes each buffer's status.

Placeholder pods exist only in the plan, like Karpenter's virtual pods.
"""

from collections.abc import Iterator

import msgspec

from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState, target
from agent.model.actions import WriteBufferStatus
from agent.model.capacity_buffers import BufferStatus, CapacityBuffer
from agent.model.kubernetes import Condition, Placeholder, Pod
from agent.model.reasons import Reason, count


def buffer_pods(buffer: CapacityBuffer, priority: int) -> Iterator[Pod]:
    """Yield one placeholder pod for each replica of the CapacityBuffer.

    Yields nothing if the buffer is being deleted or its pod template is unknown.
    """
    if buffer.pod is None or buffer.meta.deleted_at is not None:
        return
    owner = Placeholder("CapacityBuffer", f"{buffer.meta.namespace}/{buffer.meta.name}")
    for number in range(buffer.replicas):
        meta = msgspec.structs.replace(buffer.pod.meta, name=f"capacity-buffer-{buffer.meta.name}-{number}")
        yield msgspec.structs.replace(
            buffer.pod, meta=meta, priority=priority, unschedulable=True, gang="", placeholder_for=owner
        )


def statuses(cluster: ClusterState, scheduled: SchedulingResult) -> tuple[WriteBufferStatus, ...]:
    """Return an action to write the status of each CapacityBuffer whose status is out of date."""
    if not cluster.snapshot.provision:
        return ()  # while pending pods are still being batched, the outcome is unknown
    on_nodes = {placement.pod for placement in scheduled.placements if placement.node is not None}
    refused = {refusal.pod: refusal.reasons[0][1] for refusal in scheduled.refusals if refusal.reasons}
    actions = []
    for buffer in cluster.snapshot.buffers:
        pods = [pod.key for pod in buffer_pods(buffer, 0)]
        why = next((str(refused[pod]) for pod in pods if pod in refused), "")
        status = _buffer_status(buffer, _provisioning_condition(len(pods), sum(pod in on_nodes for pod in pods), why))
        if buffer.meta.deleted_at is None and status != _comparable_status(buffer.status):
            reason = Reason("StatusChanged", f"CapacityBuffer {buffer.meta.name}: {status.conditions[-1].message}")
            actions.append(WriteBufferStatus(reason=reason, buffer=target(buffer.meta), status=status))
    return tuple(actions)


def _buffer_status(buffer: CapacityBuffer, room: Condition) -> BufferStatus:
    """Return the CapacityBuffer's status, with the conditions ReadyForProvisioning and Provisioning.

    The first says whether the buffer's pod template or workload was found. The second is ``room``, which says whether
    its pods fit. Both are False if the buffer has a fault.
    """
    resolved = Condition("ReadyForProvisioning", "True", "Resolved", "its pods are known")
    if buffer.quota:
        sentence = f"ResourceQuota {buffer.quota} allows only {count(buffer.replicas, 'more pod')}"
        room = msgspec.structs.replace(room, message=f"{room.message}; {sentence}" if buffer.replicas else sentence)
    if (fault := buffer.fault) is not None:
        resolved = Condition("ReadyForProvisioning", "False", fault.code, fault.message)
        room = Condition("Provisioning", "False", "NotReadyForProvisioning", fault.message)
    generation = buffer.meta.generation
    return BufferStatus(
        conditions=tuple(msgspec.structs.replace(c, observed_generation=generation) for c in (resolved, room)),
        replicas=buffer.replicas,
        pod_template=buffer.pod_template,
        pod_template_generation=buffer.pod_template_generation,
    )


def _provisioning_condition(wanted: int, fitting: int, why: str) -> Condition:
    """Return a CapacityBuffer's Provisioning condition, which says whether there is room for its pods.

    Args:
        wanted: How many pods the buffer asks room for.
        fitting: How many of them fit on existing nodes.
        why: Why no node can be launched for the rest, or "" if nodes are being launched.
    """
    if not wanted:
        return Condition("Provisioning", "False", "BufferEmpty", "it asks for room for no pod")
    if fitting == wanted:
        return Condition("Provisioning", "True", "FitsExistingCapacity", f"there is room for {count(wanted, 'pod')}")
    rest = f"no node can be bought for the rest: {why}" if why else "the rest gets new nodes"
    return Condition(
        "Provisioning", "False", "RequiresNewCapacity", f"there is room for {fitting} of {count(wanted, 'pod')}; {rest}"
    )


def _comparable_status(status: BufferStatus) -> BufferStatus:
    """Return the status without transition times and without conditions that others wrote."""
    own = {c.type: msgspec.structs.replace(c, last_transition=None) for c in status.conditions}
    kept = tuple(own[kind] for kind in ("ReadyForProvisioning", "Provisioning") if kind in own)
    return msgspec.structs.replace(status, conditions=kept)
