"""Decides when to uncordon the nodes that were launched for a ProvisioningRequest.

Such a node is *booked*: it stays cordoned, so that no other pod takes it before Kueue has created the job's pods. When
they come, each is nominated to its node, and the node is uncordoned.

kube-scheduler removes a pod's nomination when it tries the pod and fails. So a node first waits briefly for the
attempts that are still to come. A *rival* is a pending pod that does not belong to the request, and could take an
uncordoned node.

Until a request's pods exist, the plan places *placeholders* for them. So a node's ``planned_keys`` may be of either
kind, and its ``arrived_pods`` are the real ones. Requests are keyed by ``namespace/name``.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.core.provisioning.provisioning_requests import active_requests, booked_for, find_ready_node_names
from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.pod_classification import find_pending_pods
from agent.core.state.cluster import ClusterState, object_ref
from agent.model.actions import BookedNode, OpenNodes
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import PodKey
from agent.model.plan import Placement
from agent.model.reasons import Reason

REMAINING_PODS_TIMEOUT: Final = timedelta(seconds=10)
"""How long a pod waits for the other pods of its node before that is uncordoned. Some jobs create pods in stages."""
SCHEDULER_RETRY_TIMEOUT: Final = timedelta(seconds=30)
"""If there are rivals, a node waits for kube-scheduler to retry its pod, at most until that pod is this old."""
_CORDONED_COUNT_PATTERN: Final = re.compile(r"\b([0-9]{1,9}) node\(s\) were unschedulable")
"""Matches the number of cordoned nodes in kube-scheduler's message about a pod."""


def plan_uncordons(cluster: ClusterState, placements: Sequence[Placement]) -> tuple[list[OpenNodes], list[datetime]]:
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
    requests_with_rivals = {key for key in active_by_key if _has_rivals(key, pending_pods.values())}

    due_nodes_by_request: dict[str, list[BookedNode]] = defaultdict(list)
    wake_times: list[datetime] = []
    for claim, node in _booked_nodes(cluster):
        request_key = booked_for(claim)
        planned_keys = planned_keys_by_node[node.name]
        arrived_pods = [pending_pods[key] for key in planned_keys if key in pending_pods]

        # A node is due at once if its request has ended, or if it is uncordoned but its NodeClaim is still booked.
        if request_key in active_by_key and node.unschedulable:
            is_ready_for_pods = active_by_key[request_key].request.is_true("Provisioned") and node.name in ready_names
            is_unneeded = not planned_keys and request_key in fully_placed_requests  # all its pods fit elsewhere
            awaits_first_pod = not arrived_pods and not is_unneeded
            if not is_ready_for_pods or awaits_first_pod:
                continue
            due_at = _remaining_pods_deadline(arrived_pods, len(planned_keys)) or now
            if request_key in requests_with_rivals:
                due_at = max(due_at, _scheduler_retry_deadline(arrived_pods, cordoned_count) or now)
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
    # A pod that names a request has that name as its gang.
    return any(gang_name(pod) != request_key for pod in pending_pods)


def _uncordon_action(request_key: str, nodes: list[BookedNode], *, is_active: bool, has_rivals: bool) -> OpenNodes:
    cause = "its pods have been created" if is_active else "it no longer needs capacity"
    reason = Reason("BookingEnded", f"nodes of ProvisioningRequest {request_key} are uncordoned, because {cause}")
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


def _remaining_pods_deadline(arrived_pods: Sequence[Pod], planned_count: int) -> datetime | None:
    """Return until when a node waits for the rest of its ``planned_count`` pods, or None if it need not wait.

    A pod that kube-scheduler has not tried yet counts as missing, because that try would remove its nomination.
    """
    tried_count = sum(pod.unschedulable for pod in arrived_pods)
    if tried_count == planned_count:
        return None
    creation_times = [pod.meta.created_at for pod in arrived_pods if pod.meta.created_at is not None]
    return min(creation_times) + REMAINING_PODS_TIMEOUT if creation_times else None


def _scheduler_retry_deadline(arrived_pods: Iterable[Pod], cordoned_count: int) -> datetime | None:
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
