"""Finds the nodes whose memory is full, although their pods' requests say otherwise.

kube-scheduler goes by requests, so it keeps adding pods to such a node until the kubelet evicts some. Joinery gives the
nodes that are found here the taint ``joinery.sh/memory-full:PreferNoSchedule``.

A pod's *excess* (``Pod.unrequested_memory_bytes``) is the memory that it is expected to use beyond its request. The
snapshot must have passed through ``with_used_memory``, which computes the excess and adds it to ``Pod.requests``.

A node that is filled by accurate requests does not count as full. Avoiding those nodes too would gather a Service's
replicas on the remaining ones, and would cost money.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import is_stably_ready
from agent.core.state.kubelet_evictions import usable_memory_bytes
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName

_MIN_EXCESS_FRACTION: Final = 1 / 3
"""A node can only be full if its pods' excess is more than this fraction of its memory."""
_AMPLE_FREE_FRACTION: Final = 1 / 3
"""A node with this fraction of its memory free is never newly marked as full, however large other pods are."""
_HYSTERESIS: Final = 1.2
"""A full node stays so until it is clear of a threshold by this factor, so that small pods do not toggle its taint."""
_MIN_JOB_RUNTIME: Final = timedelta(minutes=10)
"""A Job's pod is ignored until it has run this long. Otherwise each run of a CronJob would add and remove the taint."""


def find_full_nodes(cluster: ClusterState) -> set[NodeName]:
    """Return the names of the workers that are full. That takes two things.

    1. Much of the node's memory goes to excess, which kube-scheduler cannot see.
    2. Its free memory would not cover the largest excess of any long-running pod in the cluster.

    For example, a 12 GiB node is full if its pods' excess is 5 GiB, 1 GiB is free, and some pod has an excess of 2 GiB.
    """
    pods_with_excess = [pod for pod in cluster.bound_pods if pod.unrequested_memory_bytes]
    if not pods_with_excess:
        return set()
    # These are the pods that kube-scheduler could send to another node. DaemonSet pods and the like never move.
    movable_pods = (pod for pod in pods_with_excess if pod.restart_policy == "Always" and not pod.is_tied_to_node)
    largest_excess_bytes = max((pod.unrequested_memory_bytes for pod in movable_pods), default=0)

    full_names = {node.name for node in cluster.snapshot.nodes if _is_full(cluster, node, largest_excess_bytes)}
    control_plane_names = {node.name for node in cluster.snapshot.nodes if node.is_control_plane}
    return full_names - control_plane_names


def _is_full(cluster: ClusterState, node: Node, largest_excess_bytes: int) -> bool:
    node_bytes = usable_memory_bytes(node)
    if node_bytes <= 0:
        return False
    hysteresis = _HYSTERESIS if node.has_memory_full_taint else 1
    pods = [pod for pod in _live_pods(cluster, node) if not _is_young_job_pod(pod, cluster.snapshot.now)]

    excess_bytes = sum(pod.unrequested_memory_bytes for pod in pods)
    if excess_bytes * hysteresis <= _MIN_EXCESS_FRACTION * node_bytes:
        return False
    needed_bytes = min(largest_excess_bytes, _AMPLE_FREE_FRACTION * node_bytes)
    return _free_bytes_beside(cluster, node, pods) < needed_bytes * hysteresis


def free_bytes(cluster: ClusterState, node: Node) -> int:
    """Return the node's free memory by what its pods really use. It is negative if they need more than the node has."""
    return _free_bytes_beside(cluster, node, _live_pods(cluster, node))


def _free_bytes_beside(cluster: ClusterState, node: Node, pods: Iterable[Pod]) -> int:
    """Return the memory that would be free if the node ran only these pods."""
    snapshot = cluster.snapshot
    remaining_bytes = usable_memory_bytes(node)
    for pod in pods:
        planned_bytes = pod.requests.memory_bytes  # its request plus its excess
        used_bytes = snapshot.used_memory.get(pod.key, planned_bytes)
        # A pod that has been ready for a while, and has no excess, counts only for what it uses.
        # Otherwise the taint would send pods from a large node with idle memory to a small one without.
        is_settled = not pod.unrequested_memory_bytes and is_stably_ready(pod, snapshot.now)
        remaining_bytes -= used_bytes if is_settled else max(used_bytes, planned_bytes)
    return remaining_bytes


def _is_young_job_pod(pod: Pod, now: datetime) -> bool:
    runs_to_completion = pod.restart_policy != "Always"
    return runs_to_completion and now - (pod.started_at or now) < _MIN_JOB_RUNTIME


def _live_pods(cluster: ClusterState, node: Node) -> list[Pod]:
    """Return the node's pods that are neither finished nor terminating."""
    pods = cluster.pods_by_node.get(node.name, ())
    return [pod for pod in pods if not pod.is_finished and pod.meta.deleted_at is None]
