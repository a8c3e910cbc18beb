"""Finds the nodes that are full although their requests say otherwise, so that kube-scheduler would add more pods.

A node that honest requests fill is not among them. Avoiding those too gathers a Service's replicas, and costs money.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import usable_bytes, works
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName

HIDDEN: Final = 1 / 3
"""The share of a node's memory that its pods must count for beyond their requests."""
ROOMY: Final = 1 / 3
"""The share of a node's memory that is room enough."""
HYSTERESIS: Final = 1.2
"""A node stays full until it is clear of a threshold by this factor, so that small pods cause no writes."""
SHORT_RUN: Final = timedelta(minutes=10)
"""A Job's pod fills no node before it has run this long. Otherwise each run of a CronJob would cause two writes."""


def full_nodes(cluster: ClusterState) -> set[NodeName]:
    """Return the workers whose requests hide much of their use, and that lack room for the largest such server.

    A worker with a third of its memory free is not full, however large that server is. The cluster's snapshot must
    have passed through ``with_used_memory``.
    """
    hiding = [pod for pod in cluster.bound if pod.excess_bytes]
    if not hiding:
        return set()
    servers = (pod for pod in hiding if pod.restart_policy == "Always" and not pod.goes_with_node)
    largest = max((pod.excess_bytes for pod in servers), default=0)
    full = set[NodeName]()
    for node in cluster.snapshot.nodes:
        factor = HYSTERESIS if node.is_full else 1
        pods = [pod for pod in _staying_pods(cluster, node) if not _may_end_soon(pod, cluster.snapshot.now)]
        hidden = sum(pod.excess_bytes for pod in pods)
        needed = min(largest, ROOMY * usable_bytes(node))
        if hidden * factor > HIDDEN * usable_bytes(node) > 0 and _left_by(cluster, node, pods) < needed * factor:
            full.add(node.name)
    return full - {node.name for node in cluster.snapshot.nodes if cluster.is_control_plane(node)}


def free_bytes(cluster: ClusterState, node: Node) -> int:
    """Return the memory that the node's pods leave, which is negative if they need more.

    Unlike in a plan, a pod that has settled below its request counts for what it uses. Otherwise the taint would send
    pods from a large node with idle memory to a small one without.
    """
    return _left_by(cluster, node, _staying_pods(cluster, node))


def _left_by(cluster: ClusterState, node: Node, pods: Iterable[Pod]) -> int:
    used, now, free = cluster.snapshot.used_memory, cluster.snapshot.now, usable_bytes(node)
    for pod in pods:
        counted = pod.requests.memory_bytes
        is_settled = not pod.excess_bytes and works(pod, now)
        free -= max(used.get(pod.key, counted), 0 if is_settled else counted)
    return free


def _may_end_soon(pod: Pod, now: datetime) -> bool:
    return pod.restart_policy != "Always" and now - (pod.started_at or now) < SHORT_RUN


def _staying_pods(cluster: ClusterState, node: Node) -> list[Pod]:
    pods = cluster.pods_on.get(node.name, ())
    return [pod for pod in pods if not pod.is_finished and pod.meta.deleted_at is None]
