"""Reports the progress of each ProvisioningRequest in its conditions, and uncordons its nodes when its pods come.

Kueue creates a job's pods only once the request has Provisioned=True. Until they come, the nodes that were launched
for the request are *booked*: they stay cordoned, so that no other pod takes them (see ``booked_nodes``).

Kueue counts each Failed against a job's few retries, so a request fails only if its own parameters ask for that. Any
other problem becomes the message of Provisioned=False, which Kueue shows on the Workload. CapacityRevoked is never set,
because Kueue would stop the job for good.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Final, Literal

import msgspec

from agent.core.provisioning.booked_nodes import plan_uncordons
from agent.core.provisioning.provisioning_requests.active import ActiveRequest, active_requests
from agent.core.provisioning.provisioning_requests.bookings import booked_for
from agent.core.provisioning.provisioning_requests.ready_capacity import CAPACITY_NOT_FOUND, find_ready_node_names
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.model.actions import OpenNodes, WriteRequestStatus, object_ref
from agent.model.kubernetes import Condition
from agent.model.names import PodKey
from agent.model.plan import Placement
from agent.model.provisioning_requests import ACCEPTED, ATOMIC, BOOKING_DURATION, ProvisioningRequest
from agent.model.reasons import Reason, SchedulingFailure, format_duration, pluralize

_NODES_STARTING: Final = "NodesStarting"
"""This reason and ``CAPACITY_NOT_FOUND`` are stored in the condition, and ``_unchanged_progress`` reads them back."""
_NOT_ACCEPTED: Final = "NotAccepted"
"""The reason of a new request. For it, ``_status_write`` writes Accepted=True, although ``is_decided`` is false."""

State = Literal["Waiting", "Refused", "Provisioning", "Provisioned", "BookingExpired", "Failed", "Ignored"]
"""The state of a request. Provisioned, BookingExpired and Failed are also the types of its conditions.

* Waiting: it waits for something that needs nobody's attention.
* Refused: its nodes cannot be launched at present.
* Provisioning: its nodes are starting.
* Ignored: it belongs to another autoscaler.

The first three are stored as Provisioned=False, and can turn into each other, or into Provisioned or Failed.
Provisioned can only become BookingExpired. That and Failed are final.
"""


class RequestProgress(msgspec.Struct, frozen=True):
    """The state of one request, and the reason for it."""

    request: ProvisioningRequest
    state: State
    reason: Reason
    is_decided: bool = True
    """False if this decision found out nothing new about the request, so that its conditions stay as they are."""

    @property
    def has_ended(self) -> bool:
        """Whether the request will never need capacity again."""
        return self.state in {"BookingExpired", "Failed"}


class ProvisioningRequestUpdates(msgspec.Struct, frozen=True):
    """What one cycle does for all requests."""

    actions: tuple[WriteRequestStatus | OpenNodes, ...] = ()
    next_at: datetime | None = None
    """When a request expires or a node is due to be uncordoned, so that another decision is needed."""


def plan_request_updates(cluster: ClusterState, scheduled: SchedulingResult) -> ProvisioningRequestUpdates:
    """Return this cycle's actions for ProvisioningRequests: updating their conditions and uncordoning their nodes."""
    snapshot = cluster.snapshot
    if not snapshot.provisioning_requests and not any(map(booked_for, snapshot.claims)):
        return ProvisioningRequestUpdates()

    status_writes = []
    for progress in request_progress(cluster, scheduled.placements, scheduled.failures):
        if (write := _status_write(progress)) is not None:
            status_writes.append(write)
    uncordons, wake_times = plan_uncordons(cluster, scheduled.placements)

    for request in snapshot.provisioning_requests:
        if not request.is_finished and request.deadline is not None:
            wake_times.append(request.deadline)
    next_at = min((time for time in wake_times if time > snapshot.now), default=None)
    return ProvisioningRequestUpdates((*status_writes, *uncordons), next_at)


def request_progress(
    cluster: ClusterState, placements: Iterable[Placement], failures: Iterable[SchedulingFailure]
) -> list[RequestProgress]:
    """Return the progress of every request that is not being deleted, given the result of a plan for this cluster."""
    if not cluster.snapshot.provisioning_requests:
        return []
    active_by_key = {active.request.key: active for active in active_requests(cluster)}
    placement_by_pod = {placement.pod: placement for placement in placements}
    failure_by_pod = {failure.pod: failure for failure in failures}
    ready_names = find_ready_node_names(cluster) if active_by_key else frozenset()

    progress = []
    for request in cluster.snapshot.provisioning_requests:
        if request.meta.deleted_at is not None:
            continue
        active = active_by_key.get(request.key)
        if active is None:
            progress.append(_inactive_progress(request, cluster.snapshot.now))
        elif active.request.is_true("Provisioned"):
            progress.append(_provisioned_progress(active, cluster.snapshot.now))
        else:
            progress.append(_unprovisioned_progress(cluster, active, placement_by_pod, failure_by_pod, ready_names))
    return progress


def _inactive_progress(request: ProvisioningRequest, now: datetime) -> RequestProgress:
    """Return the progress of a request that needs no nodes now.

    Such a request belongs to another autoscaler, has ended, is not accepted yet, has an invalid pod template
    (``fault``), or is past its deadline. These cases must cover all that ``active_requests`` leaves out, because
    whatever remains at the end is reported as expired.
    """
    if not request.provisioning_class:
        return RequestProgress(
            request, "Ignored", Reason("OtherClass", "it is meant for another autoscaler"), is_decided=False
        )

    final_states: tuple[State, ...] = ("Failed", "BookingExpired")
    for state in final_states:
        condition = request.condition(state)
        if condition is not None and condition.status == "True":
            return RequestProgress(request, state, Reason(condition.reason, condition.message), is_decided=False)

    if request.is_handled_elsewhere:
        message = "another autoscaler has handled this ProvisioningRequest; recreate it if Joinery should handle it"
        return RequestProgress(request, "Ignored", Reason("OtherAutoscaler", message), is_decided=False)
    if not request.is_accepted:
        return RequestProgress(
            request, "Waiting", Reason(_NOT_ACCEPTED, "Joinery has not accepted it yet"), is_decided=False
        )

    is_before_deadline = request.deadline is None or now < request.deadline
    if request.fault is not None and is_before_deadline:
        if request.is_true("Provisioned"):
            # Provisioned is never taken back, because the job may have started.
            return RequestProgress(request, "Provisioned", request.fault, is_decided=False)
        return RequestProgress(request, "Refused", request.fault)
    return _expired_progress(request)


def _expired_progress(request: ProvisioningRequest) -> RequestProgress:
    """Return the progress of a request whose deadline has just passed."""
    if request.is_true("Provisioned"):
        message = (
            "not all pods of the ProvisioningRequest were scheduled within "
            f"{format_duration(BOOKING_DURATION.total_seconds())}, so Joinery no longer holds space on nodes for them"
        )
        return RequestProgress(request, "BookingExpired", Reason("CapacityReservationTimeExpired", message))

    message = (
        f"the ProvisioningRequest expired after {format_duration(request.valid_seconds or 0)} (ValidUntilSeconds) "
        "without being provisioned"
    )
    if (last_condition := request.condition("Provisioned")) is not None:
        message += f"; the last message of its condition Provisioned was: {last_condition.message}"
    return RequestProgress(request, "Failed", Reason("Expired", message))


def _provisioned_progress(active: ActiveRequest, now: datetime) -> RequestProgress:
    """Return the progress of a provisioned request whose booking has not expired yet."""
    request = active.request
    if active.bound_count >= request.count:
        return RequestProgress(
            request, "BookingExpired", Reason("CapacityBookingConsumed", "all of its pods have a node")
        )
    message = (
        f"Joinery holds space for its pods until {request.deadline or now:%H:%M:%S} UTC; "
        f"pods scheduled: {active.bound_count} of {request.count}"
    )
    return RequestProgress(request, "Provisioned", Reason("Booked", message), is_decided=False)


def _unprovisioned_progress(
    cluster: ClusterState,
    active: ActiveRequest,
    placement_by_pod: Mapping[PodKey, Placement],
    failure_by_pod: Mapping[PodKey, SchedulingFailure],
    ready_names: frozenset[str],
) -> RequestProgress:
    """Return the progress of a request that is not provisioned yet. It becomes so once all its nodes are ready."""
    request = active.request
    pods_text = pluralize(request.count, "pod")
    keys_without_ready_node = [
        key
        for key in active.unbound_keys
        if key not in placement_by_pod or placement_by_pod[key].node not in ready_names
    ]
    if not keys_without_ready_node:
        code = "CapacityIsProvisioned" if request.provisioning_class == ATOMIC else "CapacityIsFound"
        return RequestProgress(request, "Provisioned", Reason(code, f"ready nodes have capacity for its {pods_text}"))

    for key in keys_without_ready_node:
        if key in failure_by_pod:
            return _unschedulable_progress(request, failure_by_pod[key])

    if all(key in placement_by_pod for key in keys_without_ready_node):
        placements = [placement_by_pod[key] for key in keys_without_ready_node]
        starting_nodes = {(placement.node, placement.claim, placement.launch) for placement in placements}
        fitting_count = request.count - len(keys_without_ready_node)
        nodes_text = pluralize(len(starting_nodes), "node")
        message = f"waiting for {nodes_text} to start; pods that fit on ready nodes: {fitting_count} of {request.count}"
        return RequestProgress(request, "Provisioning", Reason(_NODES_STARTING, message))

    # Some pods have neither a placement nor a failure, so this cycle did not try to find a node for them.
    if cluster.snapshot.configmap.paused:
        message = "Joinery is paused and launches no nodes; to continue: `joinery resume`"
        return RequestProgress(request, "Waiting", Reason("Paused", message))
    return _unchanged_progress(request)


def _unschedulable_progress(request: ProvisioningRequest, failure: SchedulingFailure) -> RequestProgress:
    """Return the progress of a request of which one pod has this scheduling failure."""
    reasons = [reason for _, reason in failure.reasons]
    # Report the pools that are meant for the pod. If there are none, report the closest pool, which comes first.
    relevant_reasons = [reason for reason in reasons if not reason.mismatch]
    if not relevant_reasons:
        relevant_reasons = reasons[:1]
    # ``quoted`` is the cause without the words about the pod's gang.
    unique_messages = dict.fromkeys((reason.quoted or reason).message for reason in relevant_reasons)
    message = "; ".join(unique_messages)

    if any(reason.code == "LaunchRate" for reason in reasons):
        # The launch rate only spreads the request's launches over several minutes.
        return RequestProgress(request, "Provisioning", Reason(_NODES_STARTING, message))
    state: State = "Failed" if request.no_retry else _state_without_capacity(request)
    return RequestProgress(request, state, Reason(CAPACITY_NOT_FOUND, message))


def _state_without_capacity(request: ProvisioningRequest) -> State:
    """Return the state of a request that does not fit. For the class check-capacity, that is normal."""
    return "Refused" if request.provisioning_class == ATOMIC else "Waiting"


def _unchanged_progress(request: ProvisioningRequest) -> RequestProgress:
    """Return the progress that the request's stored condition Provisioned=False describes."""
    condition = request.condition("Provisioned")
    if condition is None:
        return RequestProgress(request, "Waiting", Reason("Undecided", "it waits for its turn"), is_decided=False)
    state: State = "Waiting"
    if condition.reason == _NODES_STARTING:
        state = "Provisioning"
    elif condition.reason == CAPACITY_NOT_FOUND:
        state = _state_without_capacity(request)
    return RequestProgress(request, state, Reason(condition.reason, condition.message), is_decided=False)


def _status_write(progress: RequestProgress) -> WriteRequestStatus | None:
    """Return the write that brings the request's conditions up to date, or None if they are."""
    request = progress.request
    reason = progress.reason
    if reason.code == _NOT_ACCEPTED:
        desired = ACCEPTED
    elif not progress.is_decided:
        return None
    elif progress.state in {"Waiting", "Refused", "Provisioning"}:
        desired = Condition("Provisioned", "False", reason.code, reason.message)
    else:
        desired = Condition(progress.state, "True", reason.code, reason.message)

    stored = request.condition(desired.type)
    is_up_to_date = (
        stored is not None
        and stored.status == desired.status
        and stored.reason == desired.reason
        and stored.message == desired.message
    )
    if is_up_to_date:
        return None
    write_reason = Reason("StatusChanged", f"ProvisioningRequest {request.key}: {desired.message}")
    desired = msgspec.structs.replace(desired, observed_generation=request.meta.generation)
    return WriteRequestStatus(write_reason, object_ref(request.meta), (desired,))
