"""Reports the progress of each ProvisioningRequest in its conditions, and uncordons its nodes when its pods come.

Kueue creates a job's pods only once the request has Provisioned=True. Until they come, the nodes that were launched
for the request are *booked*: they stay cordoned, so that no other pod takes them (see ``provisioning_requests``). Then
each pod is nominated to its node, and the node is uncordoned.

Kueue counts each Failed against a job's few retries, so a request fails only if its own parameters ask for that. Any
other problem becomes the message of Provisioned=False, which Kueue shows on the Workload. CapacityRevoked is never set,
because Kueue would stop the job for good.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, Literal

import msgspec

from agent.core.provisioning.provisioning_requests import (
    CAPACITY_NOT_FOUND,
    ActiveRequest,
    active_requests,
    booked_for,
    find_ready_node_names,
)
from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.pod_classification import find_pending_pods
from agent.core.state.cluster import ClusterState, object_ref
from agent.model.actions import BookedNode, OpenNodes, WriteRequestStatus
from agent.model.kubernetes import Condition, Node, NodeClaim, Pod
from agent.model.names import PodKey
from agent.model.plan import Placement
from agent.model.provisioning_requests import ACCEPTED, ATOMIC, BOOKING_DURATION, ProvisioningRequest
from agent.model.reasons import Reason, SchedulingFailure, format_duration, pluralize

REMAINING_PODS_TIMEOUT: Final = timedelta(seconds=10)
"""How long a pod waits for the other pods of its node before that is uncordoned. Some jobs create pods in stages."""
SCHEDULER_RETRY_TIMEOUT: Final = timedelta(seconds=30)
"""Up to this age of a pod, its node stays cordoned while kube-scheduler is about to retry it and others are pending."""
_CORDONED_COUNT_PATTERN: Final = re.compile(r"\b([0-9]{1,9}) node\(s\) were unschedulable")
"""Matches the number of cordoned nodes in kube-scheduler's message about a pod."""
_NODES_STARTING: Final = "NodesStarting"
_NOT_ACCEPTED: Final = "NotAccepted"
"""The reason of a new request. ``_status_write`` accepts such a request, although its progress is not decided."""

State = Literal["Waiting", "Refused", "Provisioning", "Provisioned", "BookingExpired", "Failed", "Ignored"]
"""The state of a request. Provisioned, BookingExpired and Failed are also the types of its conditions.

* Waiting: it waits for something that needs nobody's attention.
* Refused: its nodes cannot be launched at present.
* Provisioning: its nodes are starting.
* Ignored: it belongs to another autoscaler.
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
    if not snapshot.requests and not any(map(booked_for, snapshot.claims)):
        return ProvisioningRequestUpdates()

    status_writes = []
    for progress in request_progress(cluster, scheduled.placements, scheduled.failures):
        if (write := _status_write(progress)) is not None:
            status_writes.append(write)
    uncordons, wake_times = _plan_uncordons(cluster, scheduled.placements)

    for request in snapshot.requests:
        if not request.is_finished and request.deadline is not None:
            wake_times.append(request.deadline)
    next_at = min((time for time in wake_times if time > snapshot.now), default=None)
    return ProvisioningRequestUpdates((*status_writes, *uncordons), next_at)


def request_progress(
    cluster: ClusterState, placements: Iterable[Placement], refusals: Iterable[SchedulingFailure]
) -> list[RequestProgress]:
    """Return the progress of every request that is not being deleted, given the result of a plan for this cluster."""
    if not cluster.snapshot.requests:
        return []
    active_by_key = {active.request.key: active for active in active_requests(cluster)}
    placement_by_pod = {placement.pod: placement for placement in placements}
    failure_by_pod = {failure.pod: failure for failure in refusals}
    ready_names = find_ready_node_names(cluster) if active_by_key else frozenset()

    progress = []
    for request in cluster.snapshot.requests:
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

    Such a request belongs to another autoscaler, has ended, is not accepted yet, or has an invalid pod template.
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
        message = "another autoscaler has answered it; Joinery answers a request that is created anew"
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
            f"not all of its pods came within {format_duration(BOOKING_DURATION.total_seconds())}, "
            "so the room is no longer kept"
        )
        return RequestProgress(request, "BookingExpired", Reason("CapacityReservationTimeExpired", message))

    message = f"it was not provisioned within {format_duration(request.valid_seconds or 0)} (ValidUntilSeconds)"
    if (last_condition := request.condition("Provisioned")) is not None:
        message += f": {last_condition.message}"
    return RequestProgress(request, "Failed", Reason("Expired", message))


def _provisioned_progress(active: ActiveRequest, now: datetime) -> RequestProgress:
    """Return the progress of a provisioned request whose booking has not expired yet."""
    request = active.request
    if active.bound_count >= request.count:
        return RequestProgress(
            request, "BookingExpired", Reason("CapacityBookingConsumed", "all of its pods have a node")
        )
    message = (
        f"its room is kept until {request.deadline or now:%H:%M:%S} UTC; "
        f"{active.bound_count} of {pluralize(request.count, 'pod')} are there"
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
        return RequestProgress(request, "Provisioned", Reason(code, f"ready nodes have room for its {pods_text}"))

    for key in keys_without_ready_node:
        if key in failure_by_pod:
            return _unschedulable_progress(request, failure_by_pod[key])

    if all(key in placement_by_pod for key in keys_without_ready_node):
        placements = [placement_by_pod[key] for key in keys_without_ready_node]
        starting_nodes = {(placement.node, placement.claim, placement.launch) for placement in placements}
        fitting_count = request.count - len(keys_without_ready_node)
        nodes_text = pluralize(len(starting_nodes), "node")
        message = f"there is room for {fitting_count} of {pods_text}; waiting for {nodes_text} to start"
        return RequestProgress(request, "Provisioning", Reason(_NODES_STARTING, message))

    # Some pods have neither a placement nor a failure, so this cycle did not try to find a node for them.
    if cluster.snapshot.configmap.paused:
        return RequestProgress(request, "Waiting", Reason("Paused", "no nodes are launched until `joinery resume`"))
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


def _plan_uncordons(cluster: ClusterState, placements: Sequence[Placement]) -> tuple[list[OpenNodes], list[datetime]]:
    """Return the actions that uncordon booked nodes, and the times at which more nodes are due."""
    now = cluster.snapshot.now
    active_by_key = {active.request.key: active for active in active_requests(cluster)}
    pending_pods = {pod.key: pod for pod in find_pending_pods(cluster.snapshot)}
    planned_keys_by_node: dict[str | None, list[PodKey]] = defaultdict(list)
    for placement in placements:
        planned_keys_by_node[placement.node].append(placement.pod)
    placed_keys = {placement.pod for placement in placements}
    ready_names = find_ready_node_names(cluster)
    cordoned_count = sum(node.unschedulable for node in cluster.snapshot.nodes)

    fully_placed_requests = {
        key for key, active in active_by_key.items() if placed_keys.issuperset(active.unbound_keys)
    }
    # A rival is a pending pod that does not belong to the request, and could take an uncordoned node.
    requests_with_rivals = {key for key in active_by_key if _has_rivals(key, pending_pods.values())}

    due_nodes_by_request: dict[str, list[BookedNode]] = defaultdict(list)
    wake_times: list[datetime] = []
    for claim, node in _booked_nodes(cluster):
        request_key = booked_for(claim)
        planned_keys = planned_keys_by_node[node.name]
        arrived_pods = [pending_pods[key] for key in planned_keys if key in pending_pods]

        # A node is due at once if its request has ended, or if it is uncordoned but its NodeClaim is still booked.
        if request_key in active_by_key and node.unschedulable:
            if not active_by_key[request_key].request.is_true("Provisioned") or node.name not in ready_names:
                continue
            is_unneeded = not planned_keys and request_key in fully_placed_requests
            if not arrived_pods and not is_unneeded:
                continue
            due_at = _wait_for_remaining_pods(arrived_pods, len(planned_keys)) or now
            if request_key in requests_with_rivals:
                due_at = max(due_at, _wait_for_scheduler_retry(arrived_pods, cordoned_count) or now)
            if due_at > now:
                wake_times.append(due_at)
                continue

        pod_refs = tuple(object_ref(pod.meta) for pod in arrived_pods)
        due_nodes_by_request[request_key].append(BookedNode(object_ref(claim.meta), object_ref(node.meta), pod_refs))

    actions = [
        _uncordon_action(key, nodes, is_active=key in active_by_key, has_rivals=key in requests_with_rivals)
        for key, nodes in sorted(due_nodes_by_request.items())
    ]
    return actions, wake_times


def _has_rivals(request_key: str, pending_pods: Iterable[Pod]) -> bool:
    return any(gang_name(pod) != request_key for pod in pending_pods)


def _uncordon_action(request_key: str, nodes: list[BookedNode], *, is_active: bool, has_rivals: bool) -> OpenNodes:
    cause = "its pods have come" if is_active else "it wants no more room"
    reason = Reason("BookingEnded", f"nodes of ProvisioningRequest {request_key} are opened, because {cause}")
    if has_rivals:
        # One node at a time. Otherwise kube-scheduler could clear the nominations of the request's pods, and give
        # their capacity to the rivals.
        nodes = nodes[:1]
    return OpenNodes(reason, request_key, tuple(nodes), has_rivals)


def _booked_nodes(cluster: ClusterState) -> Iterator[tuple[NodeClaim, Node]]:
    """Yield the booked nodes that have registered and are not being deleted, each with its NodeClaim."""
    for claim in cluster.snapshot.claims:
        if not booked_for(claim) or not claim.is_true("Registered") or claim.meta.deleted_at is not None:
            continue
        node = cluster.node_of(claim)
        if node is not None:
            yield claim, node


def _wait_for_remaining_pods(arrived_pods: Sequence[Pod], planned_count: int) -> datetime | None:
    """Return until when a node waits for the rest of its ``planned_count`` pods, or None if it need not wait.

    A pod that kube-scheduler has not tried yet counts as missing, because that try would remove its nomination.
    """
    tried_count = sum(pod.unschedulable for pod in arrived_pods)
    if tried_count == planned_count:
        return None
    creation_times = [pod.meta.created_at for pod in arrived_pods if pod.meta.created_at is not None]
    return min(creation_times) + REMAINING_PODS_TIMEOUT if creation_times else None


def _wait_for_scheduler_retry(arrived_pods: Iterable[Pod], cordoned_count: int) -> datetime | None:
    """Return until when a node waits for kube-scheduler to retry its pods, or None if no retry is due.

    Each uncordoned node causes a retry, which would remove a new nomination. That retry is still to come if the pod's
    last attempt counted more cordoned nodes than there are now.
    """
    for pod in arrived_pods:
        match = _CORDONED_COUNT_PATTERN.search(pod.unschedulable_message)
        is_retry_due = match is not None and int(match[1]) > cordoned_count
        if is_retry_due and pod.meta.created_at is not None:
            return pod.meta.created_at + SCHEDULER_RETRY_TIMEOUT
    return None
