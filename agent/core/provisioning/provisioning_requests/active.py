"""Finds the ProvisioningRequests that need capacity now, and the pods to schedule for each.

With a ProvisioningRequest, Kueue asks for capacity for all pods of a job before it creates them. Each requested pod is
a *placeholder*, which exists only in the plan, until a real pod takes its place. Together they form a *gang* with the
request's name, so they get all of their nodes or none. A node that is launched for them is *booked*.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from datetime import datetime

import msgspec

from agent.core.provisioning.provisioning_requests.placeholders import (
    create_placeholders,
    creation_order,
    match_to_placeholders,
)
from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.pod_classification import find_pending_pods, pods_launched_for
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.provisioning_requests import ATOMIC, ProvisioningRequest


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
    def is_provisioned(self) -> bool:
        """Whether the request has been told that its capacity is there."""
        return self.request.is_true("Provisioned")

    @property
    def is_capacity_check(self) -> bool:
        """Whether its class is check-capacity, the only other one than best-effort-atomic-scale-up that is served."""
        return self.request.provisioning_class != ATOMIC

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


def _replace_placeholders(
    request: ProvisioningRequest,
    real_pods: Iterable[Pod],
    pending_keys: set[PodKey],
    claim_by_pod: Mapping[PodKey, str],
) -> ActiveRequest:
    """Return the request's pods, in which each real pod has replaced one placeholder.

    A real pod for which no placeholder is left is not in ``pending``. It counts in ``bound_count`` once it is bound.

    Args:
        request: The request.
        real_pods: The pods that name the request.
        pending_keys: The keys of all pods that need a node.
        claim_by_pod: The name of the NodeClaim that was launched or uncordoned for each pod or placeholder.
    """
    # A pod that kube-scheduler has not tried yet replaces no placeholder.
    tried_pods = [pod for pod in real_pods if pod.key in pending_keys or pod.node_name or pod.nominated_node]
    tried_pods.sort(key=creation_order)

    pods_needing_node = []
    pods_provided_for = []  # bound, nominated, or pending with a node launched or uncordoned for them
    for pod in tried_pods:
        if pod.key in pending_keys and pod.key not in claim_by_pod:
            pods_needing_node.append(pod)
        else:
            pods_provided_for.append(pod)

    # The two kinds of pods take placeholders from opposite ends, so the booked nodes are left to those that need one.
    # Of [unbooked, a1, a2, b1, b2] with the nodes a and b, a bound pod takes "unbooked", and two pods that need a node
    # take b2 and b1. So b gets all of its real pods early, and can be uncordoned.
    placeholders = _unbooked_first(create_placeholders(request), claim_by_pod)
    pod_by_placeholder = match_to_placeholders(pods_provided_for, placeholders)
    free_placeholders = _not_replaced(placeholders, pod_by_placeholder)
    pod_by_placeholder |= match_to_placeholders(pods_needing_node, free_placeholders[::-1])
    return ActiveRequest(
        request=request,
        placeholders=_not_replaced(placeholders, pod_by_placeholder),
        pending={key: pod for key, pod in pod_by_placeholder.items() if pod.key in pending_keys},
        bound_count=sum(pod.node_name is not None for pod in tried_pods),
    )


def _unbooked_first(placeholders: Iterable[Pod], claim_by_pod: Mapping[PodKey, str]) -> list[Pod]:
    """Sort the placeholders: those without a booked node, and then the others node by node."""

    def sort_key(placeholder: Pod) -> tuple[bool, str, PodKey]:
        return placeholder.key in claim_by_pod, claim_by_pod.get(placeholder.key, ""), placeholder.key

    return sorted(placeholders, key=sort_key)


def _not_replaced(placeholders: Iterable[Pod], pod_by_placeholder: Mapping[PodKey, Pod]) -> tuple[Pod, ...]:
    return tuple(placeholder for placeholder in placeholders if placeholder.key not in pod_by_placeholder)
