"""Simulates, for `joinery cost`, raising the memory requests of workloads that use more than they request.

The daemon sizes new nodes by requests, and by the usage that it knows. A pod is *underestimated* if the command has
measured more. The pods that this module reads have their usage added to their requests. For one that requests 300 MiB
and uses 500 MiB::

    requested_bytes + unrequested_memory_bytes = requests.memory_bytes
        300 MiB     +         200 MiB          =       500 MiB

The edit adds those 200 MiB to the request of the first container, because usage is known only for the whole pod.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.core.forecast.fixed_workers.edited_cluster import (
    EditedCluster,
    find_editable_workloads,
    with_workload_change,
    workload_arguments,
)
from agent.core.forecast.fixed_workers.measured_usage import MIB
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod, Workload
from agent.model.names import PodKey
from agent.model.resources import Resources


class FirstContainer(msgspec.Struct, frozen=True):
    """The first container of a workload's pods, with its memory request and limit in bytes (0 if not set)."""

    name: str
    request: int = 0
    limit: int = 0


class HigherRequest(NamedTuple):
    """A new memory request for a workload's first container."""

    workload: Workload
    container_name: str
    container_bytes: int
    pod_requests: Resources
    """What each of its pods then declares, for all containers together."""


def find_higher_requests(
    cluster: ClusterState,
    underestimated_pods: Mapping[PodKey, Pod],
    node_names: Collection[str],
    containers: Mapping[str, FirstContainer],
) -> list[HigherRequest]:
    """Return a higher request for each workload that has an underestimated pod on one of these nodes.

    A workload that is not measured gets no request. A guess would look like a fact, and silence all warnings about it.

    Args:
        cluster: The cluster, with the usage that the daemon knows.
        underestimated_pods: Those pods, with the usage that the command has measured.
        node_names: The nodes that are to be replaced.
        containers: Each workload's first container, by the workload's UID.
    """
    editable_workloads = find_editable_workloads(cluster)
    replicas_by_owner: dict[str, list[Pod]] = defaultdict(list)
    for pod in filter(is_reschedulable, cluster.bound_pods):
        replicas_by_owner[pod.owner_uid].append(underestimated_pods.get(pod.key, pod))

    requests: list[HigherRequest] = []
    for owner_uid, replicas in replicas_by_owner.items():
        workload = editable_workloads.get(owner_uid)
        if workload is None or workload.meta.uid not in containers:
            continue
        if not any(pod.key in underestimated_pods and pod.node_name in node_names for pod in replicas):
            continue
        if (request := _higher_request(workload, containers[workload.meta.uid], replicas)) is not None:
            requests.append(request)
    return requests


def _higher_request(workload: Workload, container: FirstContainer, replicas: list[Pod]) -> HigherRequest | None:
    """Return the request that covers the replicas' usage as far as the limit allows, or None if it is not higher."""
    # A replica's excess comes from the higher of its workload's peak and its own (see ``with_used_memory``). So the
    # lowest one still covers the workload's peak, and ignores a single replica that leaks memory.
    leanest_pod = min(replicas, key=lambda pod: pod.unrequested_memory_bytes)
    container_bytes = container.request + leanest_pod.unrequested_memory_bytes
    if container.limit:
        container_bytes = min(container_bytes, container.limit)  # Kubernetes rejects a request above the limit
    container_bytes -= container_bytes % MIB

    added_bytes = container_bytes - container.request
    if added_bytes <= 0:
        return None
    pod_requests = replace(leanest_pod.requests, memory_bytes=leanest_pod.requested_bytes + added_bytes)
    return HigherRequest(workload, container.name, container_bytes, pod_requests)


def with_higher_requests(edit: EditedCluster, requests: Iterable[HigherRequest]) -> EditedCluster:
    """Set these requests on their workloads."""
    for request in requests:
        option = f"--requests=memory={request.container_bytes // MIB}Mi"
        command = ("set", "resources", *workload_arguments(request.workload), "-c", request.container_name, option)
        edit = with_workload_change(edit, request.workload, command, requests=request.pod_requests)
    return edit
