"""Places the ProvisioningRequests that must not depend on new nodes on nodes that are ready.

With a ProvisioningRequest, Kueue asks for capacity for all pods of a job before it creates them. Each requested pod is
a *placeholder*, which exists only in the plan, until a real pod takes its place. A request of the class
best-effort-atomic-scale-up may get new nodes, which are *booked* for it. One of the class check-capacity never does.

class           provisioned  placed here     a placeholder without a placement
atomic          no           no              may get a new node
atomic          yes          those that fit  may get a new node
check-capacity  no           all or none     fails, or waits if the request was not tried
check-capacity  yes          those that fit  waits
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.core.provisioning.gang_placement import find_unhealthy_ready_nodes
from agent.core.provisioning.provisioning_requests.active import ActiveRequest
from agent.core.provisioning.provisioning_requests.bookings import booked_for
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.scheduling.taints import awaits_taint_removal
from agent.core.state.cluster import ClusterState
from agent.core.state.state_nodes import state_nodes_of
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import Reason, SchedulingFailure

_MAX_CAPACITY_CHECKS: Final = 32
"""How many requests of the class check-capacity are tried in one decision. Each try is a scheduling run."""
CAPACITY_NOT_FOUND: Final = "CapacityIsNotFound"
"""The reason in a request's condition if there is no capacity for it."""
_ALL_POOLS: Final = ""
"""Stands for the NodePool's name in a reason that applies to all pools."""


class _RequestShape(NamedTuple):
    """A key that is equal for requests that need the same capacity."""

    pod_count: int
    pod_sets_json: bytes
    """Encoded, because a Pod contains dicts and cannot be hashed."""


def place_on_ready_nodes(
    cluster: ClusterState, inputs: SchedulingInput, requests: Sequence[ActiveRequest]
) -> SchedulingResult:
    """Place the requests that must not depend on new nodes, before any other pod is scheduled.

    Provisioned requests come first, so that their capacity is not promised twice. Then each waiting request of the
    class check-capacity gets capacity for all of its pods, or for none.

    ``inputs.pods`` must include each request's ``unbound_keys``: its placeholders and its pending real pods.

    The result has no launches. Its ``waiting`` and ``failures`` list the placeholders for which no node may be
    launched. The caller schedules all other pods that got no placement here like any pending pod.
    """
    if not any(active.is_provisioned or active.is_capacity_check for active in requests):
        return SchedulingResult()
    inputs = _restricted_to_ready_nodes(cluster, inputs)
    pod_by_key = {pod.key: pod for pod in inputs.pods}

    provisioned = [active for active in requests if active.is_provisioned]
    provisioned_keys = [key for active in provisioned for key in active.unbound_keys]
    result = _schedule_more(inputs, pod_by_key, SchedulingResult(), provisioned_keys)

    open_checks = [active for active in requests if active.is_capacity_check and not active.is_provisioned]
    result, failures = _run_capacity_checks(inputs, pod_by_key, result, open_checks)

    decided = SchedulingResult(placements=result.placements, failures=tuple(failures))
    return replace(decided, waiting=_waiting_placeholders(requests, decided))


def _waiting_placeholders(requests: Iterable[ActiveRequest], decided: SchedulingResult) -> tuple[PodKey, ...]:
    """Return the placeholders of check-capacity requests that have neither a placement nor a failure."""
    decided_keys = {placement.pod for placement in decided.placements} | {failure.pod for failure in decided.failures}
    capacity_checks = [active for active in requests if active.is_capacity_check]
    keys = [placeholder.key for active in capacity_checks for placeholder in active.placeholders]
    return tuple(key for key in keys if key not in decided_keys)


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
    reason_by_shape: dict[_RequestShape, Reason] = {}  # a request that equals one which did not fit is not tried
    checks_left = _MAX_CAPACITY_CHECKS
    for active in requests:
        shape = _request_shape(active)
        if shape in reason_by_shape:
            failures += _placeholder_failures(active, reason_by_shape[shape])
        elif checks_left:
            checks_left -= 1
            attempt = _schedule_more(inputs, pod_by_key, result, active.unbound_keys)
            fitting_count = len(attempt.placements) - len(result.placements)
            if fitting_count == shape.pod_count:
                result = attempt
            else:
                reason_by_shape[shape] = _no_capacity_reason(active, fitting_count, attempt.failures)
                failures += _placeholder_failures(active, reason_by_shape[shape])
    return result, failures


def _placeholder_failures(active: ActiveRequest, reason: Reason) -> list[SchedulingFailure]:
    reasons = ((_ALL_POOLS, reason),)
    return [SchedulingFailure(placeholder.key, reasons) for placeholder in active.placeholders]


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


def _request_shape(active: ActiveRequest) -> _RequestShape:
    pod_sets = [(pod_set.count, pod_set.pod) for pod_set in active.request.pod_sets]
    return _RequestShape(len(active.unbound_keys), msgspec.json.encode(pod_sets))


def _no_capacity_reason(active: ActiveRequest, fitting_count: int, failures: Iterable[SchedulingFailure]) -> Reason:
    """Return why a request of the class check-capacity is not provisioned."""
    placeholder_keys = {pod.key for pod in active.placeholders}
    # Without launches, a pod has a failure only if something other than capacity is the cause, such as its volume.
    for failure in failures:
        if failure.pod in placeholder_keys:
            _, reason = failure.reasons[0]
            return Reason(CAPACITY_NOT_FOUND, reason.message)
    message = (
        f"the ready nodes lack capacity (pods that fit: {fitting_count} of {len(active.unbound_keys)}), and the "
        "provisioning class check-capacity only checks for capacity, without launching nodes"
    )
    return Reason(CAPACITY_NOT_FOUND, message)
