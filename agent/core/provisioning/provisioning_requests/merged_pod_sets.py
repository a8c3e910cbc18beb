"""Finds the pods that belong to a ProvisioningRequest although they do not name it.

A pod that names a request has the request's name as its ``gang``.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime

from msgspec.structs import replace

from agent.core.provisioning.provisioning_requests.placeholders import creation_order, pod_shape
from agent.core.scheduling.pod_classification import is_active
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.provisioning_requests import ProvisioningRequest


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
        adoptable_pods = sorted(_similar_new_pods(request, provisioned_at, unassigned_pods), key=creation_order)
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
        is_for_joinery = bool(request.provisioning_class)  # empty if it is left to another autoscaler
        if is_for_joinery and not request.is_finished:
            provisioned.append((condition.last_transition, request))
    return sorted(provisioned, key=lambda entry: entry[0], reverse=True)


def _similar_new_pods(request: ProvisioningRequest, provisioned_at: datetime, pods: Iterable[Pod]) -> Iterator[Pod]:
    """Yield the active ``pods`` that are like the request's own, and were created since it was provisioned."""
    requested_shapes = {pod_shape(pod_set.pod) for pod_set in request.pod_sets if pod_set.pod is not None}
    for pod in pods:
        is_similar = is_active(pod) and pod_shape(pod) in requested_shapes
        if is_similar and pod.meta.created_at is not None and pod.meta.created_at >= provisioned_at:
            yield pod
