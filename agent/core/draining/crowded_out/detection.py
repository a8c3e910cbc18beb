"""Finds the pods that repeatedly run out of their node's memory, so that a node is found or launched for them.

A pod that uses far more than it requests is evicted by the kubelet or killed by the kernel, and often restarts on the
same full node. It is never Pending, because its requests fit, so an autoscaler would not normally react.

A "failure" is one such eviction or kill. The type ``KubeletEviction`` records both. From its workload's second failure
on, a pod is "crowded out". Its record, an ``OutOfMemoryPod``, is saved for the next cycle:

* While the failed pod's replacement is on a full node, that is the crowded-out pod, and ``seen_at`` is the present.
* While no replacement has a node, the previous record is kept, for ``_REPLACEMENT_EXPECTED_WITHIN``.
* Once the replacements have enough memory, or cannot be moved, the record is dropped.

Workloads are identified by keys such as "Deployment shop/web". ``Pod.requests`` is the memory that Joinery plans with:
the pod's request, plus what it is known to use beyond that.
"""

from collections.abc import Iterable
from datetime import timedelta
from typing import Final

from agent.core.draining.workloads.pod_storage import DataLocation, data_location_of
from agent.core.memory_usage.full_nodes import free_bytes
from agent.core.memory_usage.workload_peaks import pods_by_workload
from agent.core.scheduling.do_not_disrupt import find_protecting_annotation
from agent.core.scheduling.eviction_rules import may_be_evicted
from agent.core.scheduling.node_fit import free_capacity_of
from agent.core.scheduling.pod_classification import is_expendable, local_volumes_of
from agent.core.scheduling.unrepeatable_work import must_finish
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.core.state.failing_pods import MAX_TIME_BETWEEN_CRASHES
from agent.core.state.kubelet_evictions import memory_evictions_by_workload, usable_memory_bytes, was_oom_killed
from agent.model import names
from agent.model.inputs.memory_usage import KubeletEviction, OutOfMemoryPod
from agent.model.kubernetes import Node, Pod

CLOCK_SKEW: Final = timedelta(seconds=5)
"""How far two clocks may differ. A kubelet dates an eviction, and the API server dates the replacement pod."""
_FAILURE_IS_RECENT_FOR: Final = MAX_TIME_BETWEEN_CRASHES
"""A pod that still lacked memory would have failed again within this time, despite the kubelet's restart delay."""
_REPLACEMENT_EXPECTED_WITHIN: Final = _FAILURE_IS_RECENT_FOR
"""A pod that has gone is remembered for as long as a failure is recent."""


def find_crowded_out_pods(cluster: ClusterState) -> dict[str, OutOfMemoryPod]:
    """Return the crowded-out pods by workload key; at most one for each node. For ``ClusterState.once``.

    A full node is not enough without failures. Otherwise every brief peak in memory use would launch a node.
    """
    snapshot = cluster.snapshot
    latest_failures = _repeatedly_failing_workloads(cluster)
    if not latest_failures or not snapshot.settings.count_used_memory or not snapshot.pools:
        return {}

    workload_pods = pods_by_workload(snapshot)
    records: dict[str, OutOfMemoryPod] = {}
    for workload, failure in latest_failures.items():
        record = _find_crowded_out_pod(cluster, workload, workload_pods.get(workload, ()), failure)
        if record is not None:
            records[workload] = record
    return _largest_on_each_node(records)


def failures_by_workload(cluster: ClusterState) -> dict[str, list[KubeletEviction]]:
    """Return each workload's failures, oldest first. For ``ClusterState.once``."""
    return memory_evictions_by_workload(cluster.snapshot)


def replaces_failed_pod(pod: Pod, failure: KubeletEviction) -> bool:
    """Return whether the pod is the failed one, restarted in place, or may have been created after the failure."""
    is_failed_pod = was_oom_killed(failure) and pod.key == failure.pod
    return is_failed_pod or pod.meta.created_at is None or pod.meta.created_at >= failure.at - CLOCK_SKEW


def why_not_movable(cluster: ClusterState, pod: Pod) -> str:
    """Return why Joinery does not move the pod to a node with more memory, or "" if it may."""
    snapshot = cluster.snapshot
    if not pod.owner_kind or pod.is_tied_to_node or must_finish(snapshot, pod):
        return "nothing would recreate it on another node"
    if is_expendable(snapshot, pod):
        return "its priority is below the setting expendablePodsPriorityCutoff, so Joinery launches no node for it"
    data_location = data_location_of(cluster, pod)
    if data_location is DataLocation.NODE_DISK or local_volumes_of(cluster, pod):
        return "its data is on its node's disk"
    if _was_killed_in_place(cluster, pod):
        return _why_not_evictable(cluster, pod, data_location)  # it moves only if Joinery evicts it
    return ""  # its kubelet will evict it, whatever protects it


def _was_killed_in_place(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether this running pod has had a failure. That was a kill, since an evicted pod never runs again."""
    failures_by_pod_uid = cluster.snapshot.in_process_state.kubelet_evictions
    return pod.meta.uid in failures_by_pod_uid


def _why_not_evictable(cluster: ClusterState, pod: Pod, data_location: DataLocation) -> str:
    if data_location.is_lost_on_eviction:
        return "eviction may destroy its data"
    node = cluster.once(nodes_by_name).get(pod.node_name)
    if node is not None and find_protecting_annotation(node.meta, {names.DO_NOT_DISRUPT: "true"}):
        return f"its node is annotated {names.DO_NOT_DISRUPT}"
    if not may_be_evicted(cluster, pod):
        return "an annotation or a PodDisruptionBudget protects it"
    return ""


def _repeatedly_failing_workloads(cluster: ClusterState) -> dict[str, KubeletEviction]:
    """Return the latest failure of each workload that has failed more than once, and has not recovered since."""
    snapshot = cluster.snapshot
    latest_failures: dict[str, KubeletEviction] = {}
    for workload, failures in cluster.once(failures_by_workload).items():
        latest = failures[-1]
        is_repeated = len(failures) > 1 or latest.is_repeated
        is_recent = snapshot.now - latest.at < _FAILURE_IS_RECENT_FOR
        was_crowded_out = workload in snapshot.in_process_state.out_of_memory_pods
        if is_repeated and (is_recent or was_crowded_out):
            latest_failures[workload] = latest
    return latest_failures


def _find_crowded_out_pod(
    cluster: ClusterState, workload: str, pods: Iterable[Pod], failure: KubeletEviction
) -> OutOfMemoryPod | None:
    """Return the one of the workload's pods that should move after this failure, or None."""
    now = cluster.snapshot.now
    replacements = [pod for pod in pods if pod.node_name and replaces_failed_pod(pod, failure)]
    if not replacements:
        # A replacement is about to be created and scheduled, so keep the previous cycle's result for a while.
        previous = cluster.snapshot.in_process_state.out_of_memory_pods.get(workload)
        is_expected = previous is not None and now - previous.seen_at < _REPLACEMENT_EXPECTED_WITHIN
        return previous if is_expected else None

    on_full_nodes = [pod for pod in replacements if _is_on_full_node(cluster, pod, failure)]
    movable_pods = [pod for pod in on_full_nodes if not why_not_movable(cluster, pod)]
    if not movable_pods:
        return None
    # Prefer the failed pod itself, if it was restarted in place.
    return OutOfMemoryPod(now, max(movable_pods, key=lambda pod: (pod.key == failure.pod, pod.key)))


def _largest_on_each_node(records: dict[str, OutOfMemoryPod]) -> dict[str, OutOfMemoryPod]:
    """Keep only the largest pod of each node. Once that has moved, the others may have enough memory there."""
    smallest_first = sorted(records, key=lambda workload: (records[workload].pod.requests.memory_bytes, workload))
    largest_by_node = {records[workload].pod.node_name: workload for workload in smallest_first}  # the last one wins
    return {workload: records[workload] for workload in largest_by_node.values()}


def _is_on_full_node(cluster: ClusterState, pod: Pod, failure: KubeletEviction) -> bool:
    """Return whether the pods of this pod's node need more memory than the node has."""
    node = cluster.once(nodes_by_name).get(pod.node_name)
    if node is None:
        return False
    # The failure is itself evidence against its own node. Any other node has to pass the stricter test.
    return _is_still_full(cluster, node) if node.name == failure.node else _is_clearly_full(cluster, node)


def _is_clearly_full(cluster: ClusterState, node: Node) -> bool:
    """Return whether ``Pod.requests`` exceed the allocatable memory, and real usage leaves none free either."""
    return free_capacity_of(cluster, node).memory_bytes < 0 and free_bytes(cluster, node) < 0


def _is_still_full(cluster: ClusterState, node: Node) -> bool:
    """Return whether the node is full if each pod counts with the larger of ``Pod.requests`` and its real usage."""
    used_bytes = cluster.snapshot.used_memory
    running_pods = (other for other in cluster.pods_by_node[node.name] if not other.is_finished)
    needed_bytes = sum(max(other.requests.memory_bytes, used_bytes.get(other.key, 0)) for other in running_pods)
    return needed_bytes > usable_memory_bytes(node)  # the allocatable memory, but leaving some for the system
