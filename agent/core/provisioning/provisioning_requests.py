"""Turns ProvisioningRequests into pods to schedule, and reserves capacity for their real pods.

With a ProvisioningRequest, Kueue asks for capacity for all pods of a job before it creates them. A request of the class
best-effort-atomic-scale-up (``ATOMIC``) gets new nodes if necessary. One of the class check-capacity only gets free
capacity on nodes that are ready.

Each requested pod is a *placeholder*, which exists only in the plan, until a real pod takes its place. Together they
form a *gang* with the request's name, so they get all of their nodes or none (``all_or_nothing_gangs``).

A node that is launched for them is *booked*: it stays cordoned until the real pods come
(``booked_nodes``). A cordon is used because every DaemonSet tolerates it. With a taint, a node might
lack its device plugin, and never be ready.

``snapshot.builder`` calls ``with_merged_pod_sets`` first. Then provisioning calls ``active_requests``,
``with_bookings`` and ``place_on_ready_nodes``, in that order.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.provisioning.gang_placement import find_unhealthy_ready_nodes
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.scheduling.pod_classification import find_pending_pods, is_active, pods_launched_for
from agent.core.scheduling.taints import UNSCHEDULABLE, awaits_taint_removal, booking_taint
from agent.core.state.cluster import ClusterState
from agent.core.state.state_nodes import StateNode, state_nodes_of
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodeClaim, Placeholder, Pod, Toleration
from agent.model.names import PodKey
from agent.model.provisioning_requests import ATOMIC, ProvisioningRequest
from agent.model.reasons import Reason, SchedulingFailure, pluralize

_MAX_CAPACITY_CHECKS: Final = 32
"""How many requests of the class check-capacity are tried in one decision. Each try is a scheduling run."""
CAPACITY_NOT_FOUND: Final = "CapacityIsNotFound"
"""The reason in a request's condition if there is no capacity for it."""


class ActiveRequest(msgspec.Struct, frozen=True):
    """A request that still needs capacity, with its pods."""

    request: ProvisioningRequest
    placeholders: tuple[Pod, ...]
    """One for each pod that has not come yet."""
    pending: dict[PodKey, Pod]
    """The real pods that need a node, by the key of the placeholder that each replaces."""
    bound_count: int
    """How many of its real pods have a node."""

    @property
    def unbound_keys(self) -> tuple[PodKey, ...]:
        """The keys of the placeholders and real pods that need a node."""
        return tuple(pod.key for pod in (*self.placeholders, *self.pending.values()))


def active_requests(cluster: ClusterState) -> list[ActiveRequest]:
    """Return the requests that need capacity now, with their pods, oldest first."""
    snapshot = cluster.snapshot
    requests = [request for request in snapshot.provisioning_requests if _is_request_active(request, snapshot.now)]
    if not requests:
        return []
    requests.sort(key=lambda request: (request.meta.created_at or snapshot.now, request.key))

    # A pod that names a request has the request's name as its gang, so its ``gang_name`` equals ``request.key``.
    # Deleted pods count only if they have a node.
    pods_by_request: dict[str, list[Pod]] = defaultdict(list)
    for pod in snapshot.pods:
        if pod.gang and (pod.node_name is not None or pod.meta.deleted_at is None):
            pods_by_request[gang_name(pod)].append(pod)
    pending_keys = {pod.key for pod in find_pending_pods(snapshot)} if pods_by_request else set()
    claim_by_pod: dict[PodKey, str] = {}
    for claim in snapshot.claims:
        claim_by_pod |= dict.fromkeys(pods_launched_for(claim), claim.name)

    return [
        _replace_placeholders(request, pods_by_request[request.key], pending_keys, claim_by_pod) for request in requests
    ]


def _is_request_active(request: ProvisioningRequest, now: datetime) -> bool:
    # The class is empty if the request is meant for another autoscaler.
    if not request.provisioning_class or not request.is_accepted:
        return False
    if request.is_finished or request.fault is not None:
        return False
    return request.deadline is None or now < request.deadline


def with_merged_pod_sets(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot, changed so that all pods of a provisioned request are in the request's gang.

    Kueue can merge equal pod sets, and then only the pods of the first set name the request. So a request that still
    lacks pods adopts similar ones of its namespace. The request that was provisioned last chooses first, because the
    pods of an earlier one may never come.
    """
    gang_by_adopted_pod: dict[PodKey, str] = {}
    for provisioned_at, request in _provisioned_requests_newest_first(snapshot):
        namespace_pods = [pod for pod in snapshot.pods if pod.meta.namespace == request.meta.namespace]
        unassigned_pods = (
            pod for pod in namespace_pods if not (pod.gang or pod.is_daemonset_pod or pod.key in gang_by_adopted_pod)
        )
        adoptable_pods = sorted(_similar_new_pods(request, provisioned_at, unassigned_pods), key=_creation_order)
        member_count = sum(pod.gang == request.meta.name for pod in namespace_pods)
        missing_count = max(0, request.count - member_count)
        for pod in adoptable_pods[:missing_count]:
            gang_by_adopted_pod[pod.key] = request.meta.name

    if not gang_by_adopted_pod:
        return snapshot
    pods = tuple(
        replace(pod, gang=gang_by_adopted_pod[pod.key]) if pod.key in gang_by_adopted_pod else pod
        for pod in snapshot.pods
    )
    return replace(snapshot, pods=pods)


def _provisioned_requests_newest_first(snapshot: Snapshot) -> list[tuple[datetime, ProvisioningRequest]]:
    """Return Joinery's provisioned requests that have not finished, each with the time when it was provisioned."""
    provisioned = []
    for request in snapshot.provisioning_requests:
        condition = request.condition("Provisioned") if request.is_true("Provisioned") else None
        if condition is None or condition.last_transition is None:
            continue
        if request.provisioning_class and not request.is_finished:
            provisioned.append((condition.last_transition, request))
    return sorted(provisioned, key=lambda entry: entry[0], reverse=True)


def _similar_new_pods(request: ProvisioningRequest, provisioned_at: datetime, pods: Iterable[Pod]) -> Iterator[Pod]:
    """Yield the active ``pods`` that are like the request's own, and were created since it was provisioned."""
    requested_shapes = {_pod_shape(pod_set.pod) for pod_set in request.pod_sets if pod_set.pod is not None}
    for pod in pods:
        is_similar = is_active(pod) and _pod_shape(pod) in requested_shapes
        if is_similar and pod.meta.created_at is not None and pod.meta.created_at >= provisioned_at:
            yield pod


def _pod_shape(pod: Pod) -> object:
    """Return a key that is equal for pods with the same requests, node selector and node affinity."""
    return pod.requests, tuple(sorted(pod.node_selector.items())), pod.affinity_terms


def _creation_order(pod: Pod) -> tuple[float, str]:
    """Return a sort key that puts the oldest pod first."""
    timestamp = pod.meta.created_at.timestamp() if pod.meta.created_at is not None else 0.0
    return timestamp, pod.key


def _replace_placeholders(
    request: ProvisioningRequest,
    real_pods: Iterable[Pod],
    pending_keys: set[PodKey],
    claim_by_pod: Mapping[PodKey, str],
) -> ActiveRequest:
    """Return the request's pods, in which each real pod has replaced one placeholder.

    Args:
        request: The request.
        real_pods: The pods that name the request.
        pending_keys: The keys of all pods that need a node.
        claim_by_pod: The name of the NodeClaim that was launched or uncordoned for each pod or placeholder.
    """
    # Placeholders without a booked node sort first. Those of one node stay together, so that the node gets all of its
    # real pods as early as possible, and can be uncordoned.
    placeholders = sorted(_create_placeholders(request), key=lambda pod: (claim_by_pod.get(pod.key, ""), pod.key))
    # A pod that kube-scheduler has not tried yet replaces no placeholder.
    tried_pods = [pod for pod in real_pods if pod.key in pending_keys or pod.node_name or pod.nominated_node]
    tried_pods.sort(key=_creation_order)

    pods_needing_node = []
    pods_with_own_node = []
    for pod in tried_pods:
        if pod.key in pending_keys and pod.key not in claim_by_pod:
            pods_needing_node.append(pod)
        else:
            pods_with_own_node.append(pod)

    # Pods with a node of their own take placeholders from the front, and leave the booked nodes to the others. With
    # the placeholders [unbooked, on node A, on node B], a bound pod replaces the first, and a pending pod gets node B.
    pod_by_placeholder = _match_to_placeholders(pods_with_own_node, placeholders)
    booked_first = [placeholder for placeholder in reversed(placeholders) if placeholder.key not in pod_by_placeholder]
    pod_by_placeholder |= _match_to_placeholders(pods_needing_node, booked_first)
    return ActiveRequest(
        request=request,
        placeholders=tuple(placeholder for placeholder in placeholders if placeholder.key not in pod_by_placeholder),
        pending={key: pod for key, pod in pod_by_placeholder.items() if pod.key in pending_keys},
        bound_count=sum(pod.node_name is not None for pod in tried_pods),
    )


def _create_placeholders(request: ProvisioningRequest) -> list[Pod]:
    """Return one placeholder for each pod of the request."""
    templates: list[Pod] = []
    for pod_set in request.pod_sets:
        if pod_set.pod is not None:
            templates += [pod_set.pod] * pod_set.count
    return [
        replace(
            template,
            meta=replace(template.meta, name=request.placeholder_name(index), created_at=request.meta.created_at),
            unschedulable=True,
            gang=request.meta.name,
            placeholder_for=Placeholder("ProvisioningRequest", request.key),
        )
        for index, template in enumerate(templates)
    ]


def _match_to_placeholders(real_pods: Sequence[Pod], placeholders: Sequence[Pod]) -> dict[PodKey, Pod]:
    """Pair each real pod with the first free placeholder that is most like it. Return the pods by placeholder key."""
    # Webhooks may have changed a real pod. So match by shape, then by requests alone, and then with any placeholder.
    match_keys: tuple[Callable[[Pod], object], ...] = (_pod_shape, lambda pod: pod.requests, lambda _: None)
    pod_by_placeholder: dict[PodKey, Pod] = {}
    unmatched_pods = real_pods
    for match_key in match_keys:
        if not unmatched_pods:
            break
        # The lists are reversed, so that ``pop`` returns the first placeholder.
        free_placeholders: dict[object, list[PodKey]] = defaultdict(list)
        for placeholder in reversed(placeholders):
            if placeholder.key not in pod_by_placeholder:
                free_placeholders[match_key(placeholder)].append(placeholder.key)

        still_unmatched = []
        for pod in unmatched_pods:
            if matching_keys := free_placeholders[match_key(pod)]:
                pod_by_placeholder[matching_keys.pop()] = pod
            else:
                still_unmatched.append(pod)
        unmatched_pods = still_unmatched
    return pod_by_placeholder


def booked_for(claim: NodeClaim | None) -> str:
    """Return ``namespace/name`` of the request that the NodeClaim is booked for, or "" if it is not booked."""
    return claim.meta.annotations.get(names.BOOKED_FOR, "") if claim is not None else ""


def find_ready_node_names(cluster: ClusterState) -> frozenset[str]:
    """Return the names of the nodes that have finished starting, are Ready and report no health problem."""
    unhealthy_names = {node.name for node in find_unhealthy_ready_nodes(cluster.snapshot)}
    ready_names = []
    for state_node in state_nodes_of(cluster):
        node = state_node.node
        if node is None or node.ready != "True" or awaits_taint_removal(node, cluster.snapshot.now):
            continue
        is_initialized = state_node.claim is None or state_node.claim.is_true("Initialized")
        if is_initialized and node.name not in unhealthy_names:
            ready_names.append(node.name)
    return frozenset(ready_names)


def with_bookings(cluster: ClusterState, inputs: SchedulingInput) -> SchedulingInput:
    """Return the scheduler's input, changed so that a node booked for a request takes only that request's pods.

    For planning, the node's cordon is replaced by a taint that only these pods tolerate. If the request has ended, the
    node takes any pod.
    """
    if not cluster.snapshot.provisioning_requests and not any(map(booked_for, cluster.snapshot.claims)):
        return inputs
    atomic_requests = {
        active.request.key: active for active in active_requests(cluster) if active.request.provisioning_class == ATOMIC
    }

    nodes = list(inputs.nodes)
    for index, state_node in enumerate(inputs.nodes):
        if request_key := booked_for(state_node.claim):
            nodes[index] = _booked_node_for_planning(state_node, atomic_requests.get(request_key))
    pods = tuple(
        _with_booking_toleration(pod) if pod.node_name is None and gang_name(pod) in atomic_requests else pod
        for pod in inputs.pods
    )
    return replace(inputs, nodes=tuple(nodes), pods=pods)


def _with_booking_toleration(pod: Pod) -> Pod:
    taint = booking_taint(gang_name(pod))
    toleration = Toleration(taint.key, "Equal", taint.value, taint.effect)
    return replace(pod, tolerations=(*pod.tolerations, toleration))


def _booked_node_for_planning(state_node: StateNode, active: ActiveRequest | None) -> StateNode:
    """Return a copy of a booked node that is uncordoned, and tainted for its request unless ``active`` is None."""
    node = state_node.node
    claim = state_node.claim
    booking_taints = (booking_taint(active.request.key),) if active is not None else ()
    if node is not None:
        other_taints = [taint for taint in node.taints if taint.key != UNSCHEDULABLE.key]
        node = replace(node, unschedulable=False, taints=(*other_taints, *booking_taints))

    if claim is not None and active is not None:
        # The NodeClaim lists the placeholders that it was launched for. Real pods inherit their places.
        pod_keys = [active.pending[key].key if key in active.pending else key for key in pods_launched_for(claim)]
        annotations = claim.meta.annotations | {names.LAUNCHED_FOR_PODS: msgspec.json.encode(pod_keys).decode()}
        meta = replace(claim.meta, annotations=annotations)
        claim = replace(claim, meta=meta, taints=(*claim.taints, *booking_taints))
    return StateNode(node, claim)


def place_on_ready_nodes(
    cluster: ClusterState, inputs: SchedulingInput, requests: Sequence[ActiveRequest]
) -> SchedulingResult:
    """Place the requests that must not depend on new nodes, before any other pod is scheduled.

    Provisioned requests come first, so that their capacity is not promised twice. Then each waiting request of the
    class check-capacity gets capacity for all of its pods, or for none.

    The result has no launches. Its ``waiting`` and ``failures`` list the placeholders for which no node may be
    launched. The caller schedules all other pods that got no placement here like any pending pod.
    """
    provisioned = [active for active in requests if active.request.is_true("Provisioned")]
    # A provisioned check-capacity request is in both lists. Its placeholders never get a new node.
    capacity_checks = [active for active in requests if active.request.provisioning_class != ATOMIC]
    if not provisioned and not capacity_checks:
        return SchedulingResult()
    inputs = _restricted_to_ready_nodes(cluster, inputs)
    pod_by_key = {pod.key: pod for pod in inputs.pods}

    provisioned_keys: list[PodKey] = []
    for active in provisioned:
        provisioned_keys += active.unbound_keys
    result = _schedule_more(inputs, pod_by_key, SchedulingResult(), provisioned_keys)
    unprovisioned_checks = [active for active in capacity_checks if not active.request.is_true("Provisioned")]
    result, failures = _run_capacity_checks(inputs, pod_by_key, result, unprovisioned_checks)

    decided_keys = {placement.pod for placement in result.placements} | {failure.pod for failure in failures}
    waiting_keys = []
    for active in capacity_checks:
        waiting_keys += [pod.key for pod in active.placeholders if pod.key not in decided_keys]
    return SchedulingResult(placements=result.placements, failures=tuple(failures), waiting=tuple(waiting_keys))


def _run_capacity_checks(
    inputs: SchedulingInput,
    pod_by_key: Mapping[PodKey, Pod],
    result: SchedulingResult,
    requests: Iterable[ActiveRequest],
) -> tuple[SchedulingResult, list[SchedulingFailure]]:
    """Return ``result`` with each request added whose pods all fit, and failures for the placeholders of the others.

    A request that is not tried because of ``_MAX_CAPACITY_CHECKS`` gets neither placements nor failures.
    """
    failures: list[SchedulingFailure] = []
    reason_by_shape: dict[object, Reason] = {}  # a request that equals one which did not fit is not tried
    checks_left = _MAX_CAPACITY_CHECKS
    for active in requests:
        shape = _request_shape(active)
        if shape not in reason_by_shape and checks_left:
            checks_left -= 1
            attempt = _schedule_more(inputs, pod_by_key, result, active.unbound_keys)
            fitting_count = len(attempt.placements) - len(result.placements)
            if fitting_count == len(active.unbound_keys):
                result = attempt
            else:
                reason_by_shape[shape] = _no_capacity_reason(active, fitting_count, attempt.failures)
        if shape in reason_by_shape:
            reasons = (("", reason_by_shape[shape]),)  # "" in place of a pool's name
            failures += [SchedulingFailure(pod.key, reasons) for pod in active.placeholders]
    return result, failures


def _schedule_more(
    inputs: SchedulingInput, pod_by_key: Mapping[PodKey, Pod], previous: SchedulingResult, new_keys: Iterable[PodKey]
) -> SchedulingResult:
    """Schedule the pods with these keys, and keep the placements of ``previous``."""
    keys = [placement.pod for placement in previous.placements]
    keys += new_keys
    pods = tuple(pod_by_key[key] for key in keys)
    return schedule(replace(inputs, pods=pods, decided=SchedulingResult(placements=previous.placements)))


def _restricted_to_ready_nodes(cluster: ClusterState, inputs: SchedulingInput) -> SchedulingInput:
    """Return the input, changed so that nothing is launched and pods go only to nodes that are ready or booked."""
    ready_names = find_ready_node_names(cluster)
    excluded_names = set(inputs.excluded_nodes)
    for state_node in inputs.nodes:
        if ready_names.isdisjoint(state_node.names) and not booked_for(state_node.claim):
            excluded_names.update(state_node.names)
    return replace(inputs, may_launch=False, excluded_nodes=frozenset(excluded_names))


def _request_shape(active: ActiveRequest) -> object:
    """Return a key that is equal for requests that need the same capacity."""
    pod_sets = [(pod_set.count, pod_set.pod) for pod_set in active.request.pod_sets]
    # They are encoded because a Pod contains dicts, and cannot be hashed.
    return len(active.unbound_keys), msgspec.json.encode(pod_sets)


def _no_capacity_reason(active: ActiveRequest, fitting_count: int, failures: Iterable[SchedulingFailure]) -> Reason:
    """Return why a request of the class check-capacity is not provisioned."""
    placeholder_keys = {pod.key for pod in active.placeholders}
    # Without launches, a pod has a failure only if something other than capacity is the cause, such as its volume.
    for failure in failures:
        if failure.pod in placeholder_keys:
            _, reason = failure.reasons[0]
            return Reason(CAPACITY_NOT_FOUND, reason.message)
    pods_text = pluralize(len(active.unbound_keys), "pod")
    message = (
        f"the ready nodes have capacity for {fitting_count} of {pods_text}, and the provisioning class check-capacity "
        "launches no nodes"
    )
    return Reason(CAPACITY_NOT_FOUND, message)
