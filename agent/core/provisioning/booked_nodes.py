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
from typing import Final, NamedTuple

from agent.core.provisioning.provisioning_requests.active import active_requests
from agent.core.provisioning.provisioning_requests.bookings import booked_for
from agent.core.provisioning.provisioning_requests.ready_capacity import find_ready_node_names
from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.pod_classification import find_pending_pods
from agent.core.state.cluster import ClusterState
from agent.model.actions import BookedNode, OpenNodes, object_ref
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


class _RequestState(NamedTuple):
    """What the booked nodes of an active request depend on."""

    is_provisioned: bool
    is_fully_placed: bool
    """Whether the plan has a node for each of its unbound pods."""
    has_rivals: bool


def plan_uncordons(cluster: ClusterState, placements: Sequence[Placement]) -> tuple[list[OpenNodes], list[datetime]]:
    """Return the actions that uncordon booked nodes, and the times at which more nodes are due."""
    bookings = _Bookings(cluster, placements)
    due_nodes_by_request: dict[str, list[BookedNode]] = defaultdict(list)
    wake_times: list[datetime] = []
    for claim, node in _booked_nodes(cluster):
        request_key = booked_for(claim)
        due_at = bookings.due_at(node, request_key)
        if due_at is None:
            continue
        if due_at > cluster.snapshot.now:
            wake_times.append(due_at)
        else:
            pod_refs = tuple(object_ref(pod.meta) for pod in bookings.arrived_pods(node))
            booked_node = BookedNode(object_ref(claim.meta), object_ref(node.meta), pod_refs)
            due_nodes_by_request[request_key].append(booked_node)

    actions = [
        _uncordon_action(key, nodes, bookings.state_by_request.get(key))
        for key, nodes in sorted(due_nodes_by_request.items())
    ]
    return actions, wake_times


class _Bookings:
    """Knows the active requests and the pods that are planned for each node, and so when a booked node is due."""

    def __init__(self, cluster: ClusterState, placements: Sequence[Placement]) -> None:
        self._now = cluster.snapshot.now
        self._pending_pods = {pod.key: pod for pod in find_pending_pods(cluster.snapshot)}
        self._ready_names = find_ready_node_names(cluster)
        self._cordoned_count = sum(node.unschedulable for node in cluster.snapshot.nodes)
        self._planned_keys_by_node: dict[str | None, list[PodKey]] = defaultdict(list)
        for placement in placements:
            self._planned_keys_by_node[placement.node].append(placement.pod)

        placed_keys = {placement.pod for placement in placements}
        self.state_by_request = {
            active.request.key: _RequestState(
                is_provisioned=active.request.is_true("Provisioned"),
                is_fully_placed=placed_keys.issuperset(active.unbound_keys),
                has_rivals=_has_rivals(active.request.key, self._pending_pods.values()),
            )
            for active in active_requests(cluster)
        }

    def arrived_pods(self, node: Node) -> list[Pod]:
        """Return the pods that are planned for the node and exist already."""
        return [self._pending_pods[key] for key in self._planned_keys_by_node[node.name] if key in self._pending_pods]

    def due_at(self, node: Node, request_key: str) -> datetime | None:
        """Return when to uncordon the node, or None if it waits for an event and not for a time."""
        state = self.state_by_request.get(request_key)
        if state is None or not node.unschedulable:
            return self._now  # the request has ended, or the node is uncordoned but its NodeClaim is still booked
        if not state.is_provisioned or node.name not in self._ready_names:
            return None

        planned_keys = self._planned_keys_by_node[node.name]
        arrived_pods = self.arrived_pods(node)
        is_unneeded = not planned_keys and state.is_fully_placed  # all the request's pods fit elsewhere
        if not arrived_pods and not is_unneeded:
            return None
        due_at = _remaining_pods_deadline(arrived_pods, len(planned_keys), self._now)
        if state.has_rivals:
            return max(due_at, _scheduler_retry_deadline(arrived_pods, self._cordoned_count, self._now))
        return due_at


def _has_rivals(request_key: str, pending_pods: Iterable[Pod]) -> bool:
    # A pod that names a request has that name as its gang.
    return any(gang_name(pod) != request_key for pod in pending_pods)


def _uncordon_action(request_key: str, nodes: list[BookedNode], state: _RequestState | None) -> OpenNodes:
    """Return the action that uncordons a request's due nodes. ``state`` is None if the request has ended."""
    has_rivals = state is not None and state.has_rivals
    cause = "its pods have been created" if state is not None else "it no longer needs capacity"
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


def _remaining_pods_deadline(arrived_pods: Sequence[Pod], planned_count: int, now: datetime) -> datetime:
    """Return until when a node waits for the rest of its ``planned_count`` pods, or ``now`` if it need not wait.

    A pod that kube-scheduler has not tried yet counts as missing, because that try would remove its nomination.
    """
    tried_count = sum(pod.unschedulable for pod in arrived_pods)
    if tried_count == planned_count:
        return now
    creation_times = [pod.meta.created_at for pod in arrived_pods if pod.meta.created_at is not None]
    return min(creation_times) + REMAINING_PODS_TIMEOUT if creation_times else now


def _scheduler_retry_deadline(arrived_pods: Iterable[Pod], cordoned_count: int, now: datetime) -> datetime:
    """Return until when a node waits for kube-scheduler to retry its pods, or ``now`` if no retry is due.

    Each uncordoned node causes a retry, which would remove a new nomination. That retry is still to come if the pod's
    last attempt counted more cordoned nodes than there are now.
    """
    for pod in arrived_pods:
        match = _CORDONED_COUNT_PATTERN.search(pod.unschedulable_message)
        is_retry_due = match is not None and int(match[1]) > cordoned_count
        if is_retry_due and pod.meta.created_at is not None:
            return pod.meta.created_at + SCHEDULER_RETRY_TIMEOUT
    return now
