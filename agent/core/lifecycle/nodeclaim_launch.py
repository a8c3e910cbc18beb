"""Decides the next step of a NodeClaim until an EC2 instance is recorded on it. Start with ``launch_step``.

The daemon may be restarted, or a response lost, between a launch request and its result. A NodeClaim must still get
only one instance. So each request (an *attempt*) is stored on the NodeClaim before it is sent:

* If an instance exists, it is recorded.
* If the outcome of the stored request is unknown, that request is sent again unchanged.
* Only if EC2 has rejected it does a new attempt follow, with the offerings that are left.

A *hand-made* NodeClaim was created by a user, and has no NodePool. An *adopted* one was rebuilt for an instance that
was already running, so nothing is launched for it.
"""

from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.lifecycle.failed_joins import list_avoided_capacity
from agent.core.lifecycle.reconcile_results import ReconcileResult, deadline_after, delete_step
from agent.core.scheduling.offerings import build_overrides
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import ContinueLaunch, RecordLaunch, object_ref
from agent.model.ec2 import Instance, InstanceType, LaunchRequest, NodeClass
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import Reason, format_duration
from agent.model.resources import ALLOCATION_RESOURCE_PREFIX, DEVICE_RESOURCE_PREFIX, ZERO, Resources
from agent.model.scheduling_constraints import single_required_value

EC2_VISIBILITY_DELAY: Final = timedelta(seconds=60)
"""EC2 may take this long to show a new instance in every response."""
_NODECLASS_GRACE_PERIOD: Final = timedelta(seconds=15)
"""An EC2NodeClass that is applied together with a NodeClaim may be seen this much later than the NodeClaim."""


def stored_launch_request_of(claim: NodeClaim) -> LaunchRequest | None:
    """Return the EC2 launch request that Joinery stored on the NodeClaim before sending it.

    Returns None if that annotation is missing or unreadable.
    """
    annotation = claim.meta.annotations.get(names.LAUNCH_INTENT)
    if not annotation:
        return None
    try:
        return msgspec.json.decode(annotation, type=LaunchRequest)
    except msgspec.DecodeError:
        return None


def launch_step(cluster: ClusterState, claim: NodeClaim) -> ReconcileResult:
    """Return the next step of a NodeClaim that has no provider ID yet.

    If its instance exists, the step records it. Otherwise the step sends a launch request, waits, or deletes the
    NodeClaim.
    """
    snapshot = cluster.snapshot
    if not claim.uid or snapshot.instances is None:
        return ReconcileResult()  # its creation is not confirmed yet, or EC2 could not be read
    # This comes before the timeout, so that an instance that was launched while the daemon was down is still used.
    instance = cluster.instance_of_claim(claim)
    if instance is not None and instance.alive:
        return _record_launch_step(cluster, claim, instance)
    if names.ADOPTED_INSTANCE in claim.meta.annotations:
        message = (
            f"instance {claim.meta.annotations[names.ADOPTED_INSTANCE]}, which was to be adopted, no longer exists"
        )
        return delete_step(claim, "InstanceGone", message)

    stored_request = stored_launch_request_of(claim)
    if stored_request is not None and stored_request.tags.get(names.TAG_CLAIM_UID, claim.uid) != claim.uid:
        # Velero restores a NodeClaim with its annotations, a new UID and no status. Nobody has planned this launch.
        message = (
            f"NodeClaim {claim.name} is a copy of an earlier NodeClaim (for example, restored from a backup), so "
            "Joinery deletes it and launches no instance for it"
        )
        return delete_step(claim, "InstanceGone", message)

    timeout_seconds = snapshot.settings.launch_timeout_seconds
    deadline = deadline_after(claim.meta.created_at, timeout_seconds)
    # Nothing would create a hand-made NodeClaim again, so it gets its first attempt however long the daemon was down.
    may_time_out = stored_request is not None or claim.pool is not None
    if may_time_out and deadline is not None and snapshot.now >= deadline:
        return delete_step(
            claim, "LaunchTimeout", f"no instance was launched within {format_duration(timeout_seconds)}"
        )

    if stored_request is None:
        return _new_attempt_step(cluster, claim, attempt=1)
    return _retry_step(cluster, claim, stored_request, deadline)


def _retry_step(
    cluster: ClusterState, claim: NodeClaim, request: LaunchRequest, deadline: datetime | None
) -> ReconcileResult:
    """Return the step after a launch request that has produced no instance: send it again, wait, or make a new one."""
    snapshot = cluster.snapshot
    # A restart loses the error, and the stored request is then sent again.
    last_error = snapshot.in_process_state.launch_errors.get(claim.uid)
    if last_error is None or last_error.attempt < request.attempt:  # no response to the latest attempt
        return _resend_step(cluster, claim, request, deadline)
    retry_at = last_error.retry_at
    if retry_at is not None and snapshot.now < retry_at:
        return ReconcileResult(next_at=retry_at if deadline is None else min(retry_at, deadline))
    return _new_attempt_step(cluster, claim, attempt=request.attempt + 1)


def _resend_step(
    cluster: ClusterState, claim: NodeClaim, request: LaunchRequest, deadline: datetime | None
) -> ReconcileResult:
    """Return the step for a launch request whose outcome is unknown.

    The request is sent again unchanged, which its client token makes idempotent. A new attempt could launch a second
    instance.
    """
    snapshot = cluster.snapshot
    for error in snapshot.in_process_state.capacity_errors:
        is_lack_of_capacity = not error.message  # only other errors have a message
        # Any other error would hit this request again. The request must not change, so the NodeClaim is deleted. That
        # terminates its instance, if any, and its pods get another NodeClaim.
        if not is_lack_of_capacity and error.until > snapshot.now and error.blocks(request):
            return delete_step(claim, "LaunchFailed", f"EC2 keeps failing to launch it ({error.message})")

    message = (
        f"EC2's response to launch attempt {request.attempt} was lost, so Joinery sends the same request again, which "
        "cannot launch a second instance"
    )
    action = ContinueLaunch(
        reason=Reason("LaunchResumed", message),
        claim=object_ref(claim.meta),
        pool=claim.pool or names.PoolName(""),
        node_class=claim.node_class,
        attempt=request.attempt,
        request=request,
    )
    return ReconcileResult((action,), next_at=deadline)


def _new_attempt_step(cluster: ClusterState, claim: NodeClaim, attempt: int) -> ReconcileResult:
    """Return the step that sends a new launch request, with the offerings that are still available.

    While the EC2NodeClass is being resolved, the step only waits. It deletes the NodeClaim if no offering is left, or
    if the class is missing or has Ready=False.
    """
    snapshot = cluster.snapshot
    node_class = cluster.node_classes_by_name.get(claim.node_class)
    is_hand_made = claim.pool is None
    if node_class is None and is_hand_made and claim.meta.created_at is not None:
        class_due_at = claim.meta.created_at + _NODECLASS_GRACE_PERIOD
        if snapshot.now < class_due_at:
            return ReconcileResult(next_at=class_due_at)
    if node_class is not None and node_class.resolving:
        return ReconcileResult()
    if node_class is None or _has_ready_false(node_class):
        return delete_step(claim, "NodeClassNotReady", f"EC2NodeClass {claim.node_class} is missing or not ready")
    if not node_class.ready or claim.node_class not in snapshot.instance_types:
        return ReconcileResult()  # its readiness or its instance types are not known yet

    instance_types = snapshot.instance_types[claim.node_class]
    if names.NODEPOOL_HASH not in claim.meta.annotations:
        # Joinery's own NodeClaims have that annotation, and list only types that are large enough. Others may not.
        instance_types = tuple(candidate for candidate in instance_types if _is_large_enough(candidate, claim.requests))
    candidates = build_overrides(
        claim.requirements,
        node_class,
        instance_types,
        snapshot.in_process_state.capacity_errors,
        snapshot.now,
        avoided=list_avoided_capacity(cluster),
    )
    if not candidates.overrides:
        return _no_offering_step(cluster, claim)

    action = ContinueLaunch(
        reason=Reason("Provisioned", f"attempt {attempt} with {len(candidates.overrides)} offerings"),
        claim=object_ref(claim.meta),
        pool=claim.pool or names.PoolName(""),
        node_class=claim.node_class,
        attempt=attempt,
        capacity_type=candidates.capacity_type,
        candidates=candidates.overrides,
        reservation=single_required_value(claim.requirements, names.RESERVATION) or "",
    )
    return ReconcileResult(
        (action,), next_at=deadline_after(claim.meta.created_at, snapshot.settings.launch_timeout_seconds)
    )


def _no_offering_step(cluster: ClusterState, claim: NodeClaim) -> ReconcileResult:
    """Return the step that deletes a NodeClaim for which no offering is left, quoting EC2's last error."""
    last_error = cluster.snapshot.in_process_state.launch_errors.get(claim.uid)
    if last_error is not None and not last_error.capacity:
        return delete_step(
            claim, "LaunchFailed", f"EC2 rejects every offering of this NodeClaim ({last_error.message})"
        )
    cause = f" ({last_error.code}: {last_error.message})" if last_error is not None else ""
    message = (
        f"EC2 has no capacity for any instance type that NodeClaim {claim.name} allows{cause}, so Joinery deletes the "
        "NodeClaim; if this repeats, allow more instance types or zones"
    )
    return delete_step(claim, "InsufficientCapacity", message)


def _has_ready_false(node_class: NodeClass) -> bool:
    return any(condition.type == "Ready" and condition.status == "False" for condition in node_class.conditions)


def _is_large_enough(instance_type: InstanceType, requests: Resources) -> bool:
    # A kubelet that is told to reserve more than the instance has never starts, even without requests.
    return not instance_type.allocatable.has_negative_amount and requests.fits_in(instance_type.allocatable)


def _record_launch_step(cluster: ClusterState, claim: NodeClaim, instance: Instance) -> ReconcileResult:
    """Return the step that records the instance on the NodeClaim, or that waits briefly for its partition."""
    visible_at = instance.launched_at + EC2_VISIBILITY_DELAY
    if cluster.snapshot.now < visible_at and _is_partition_unknown(cluster, claim, instance):
        return ReconcileResult(next_at=visible_at)
    return ReconcileResult((_record_launch_action(cluster, claim, instance),))


def _is_partition_unknown(cluster: ClusterState, claim: NodeClaim, instance: Instance) -> bool:
    """Return whether the instance is in a partition placement group, and EC2 has not reported its partition yet.

    That is worth a short wait, because pods may need the partition label for topology spread.
    """
    instance_type = cluster.find_instance_type(claim.node_class, instance.instance_type)
    if instance_type is None:
        return False
    has_partitions = any(requirement.key == names.PARTITION for requirement in instance_type.requirements)
    return has_partitions and not instance.partition and names.PARTITION not in claim.meta.labels


def _record_launch_action(cluster: ClusterState, claim: NodeClaim, instance: Instance) -> RecordLaunch:
    """Return the action that records the instance on the NodeClaim, with its labels, capacity and allocatable."""
    instance_type = cluster.find_instance_type(claim.node_class, instance.instance_type)
    if instance_type is None:  # the class does not list the type, so its size is unknown
        capacity = claim.requests
        allocatable = claim.requests
    else:
        missing_adapters = _unattached_efa_adapters(cluster, claim, instance_type)
        capacity = instance_type.capacity - missing_adapters
        allocatable = instance_type.allocatable - missing_adapters

    message = f"instance {instance.id} ({instance.instance_type} in {instance.zone}) launched"
    return RecordLaunch(
        reason=Reason("Provisioned", message),
        claim=object_ref(claim.meta),
        instance=instance.id,
        zone=instance.zone,
        instance_type=instance.instance_type,
        capacity_type=instance.capacity_type,
        image_id=instance.image_id,
        # These pseudo-resources stand for DRA ResourceClaims, and exist only during planning.
        capacity=capacity.without(ALLOCATION_RESOURCE_PREFIX),
        allocatable=allocatable.without(ALLOCATION_RESOURCE_PREFIX),
        labels=_instance_labels(cluster, instance, instance_type),
    )


def _instance_labels(cluster: ClusterState, instance: Instance, instance_type: InstanceType | None) -> dict[str, str]:
    """Return the labels that describe the instance. ``instance_type`` is None if the class does not list its type."""
    labels: dict[str, str] = {}
    zone_id = ""
    if instance_type is not None:
        for requirement in instance_type.requirements:
            if requirement.operator == "In" and len(requirement.values) == 1:
                labels[requirement.key] = requirement.values[0]
        zone_id = next((offering.zone_id for offering in instance_type.offerings if offering.zone == instance.zone), "")

    labels |= {
        names.INSTANCE_TYPE: instance.instance_type,
        names.ZONE: instance.zone,
        names.CAPACITY_TYPE: instance.capacity_type,
    }
    if zone_id:
        labels[names.ZONE_ID] = zone_id
    if instance.partition:
        labels[names.PARTITION] = str(instance.partition)
    if cluster.snapshot.cluster.region:
        labels[names.REGION] = cluster.snapshot.cluster.region
    return labels


def _unattached_efa_adapters(cluster: ClusterState, claim: NodeClaim, instance_type: InstanceType) -> Resources:
    """Return the EFA adapters that the instance type supports, but that this instance was launched without.

    An instance gets only the adapters that its pods requested, unless the EC2NodeClass lists the network interfaces.
    """
    node_class = cluster.node_classes_by_name.get(claim.node_class)
    if node_class is not None and node_class.network_interfaces:
        return ZERO
    # The adapters are listed twice: as an extended resource, and as DRA devices.
    efa_resources = (names.EFA_RESOURCE, DEVICE_RESOURCE_PREFIX + names.EFA_DRIVER)
    return Resources.of({name: max(0, instance_type.capacity.amount(name) - claim.efa_count) for name in efa_resources})
