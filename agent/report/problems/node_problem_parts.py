"""The parts from which several modules build a problem of a node: its NodePool, its name, and a failing DaemonSet.

Users fix a NodePool rather than one of its nodes, so ``build_node_problem`` attributes a problem to the node's pool.
"""

from datetime import timedelta
from typing import Final

from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import describe_pod_failure, has_start_error
from agent.core.state.pod_owners import top_owner
from agent.model.kubernetes import Node, Pod
from agent.model.messages.quoting import quote_output
from agent.model.reasons import pluralize
from agent.report.status_document import Problem

PODS_CANNOT_START_CODE: Final = "PodsCannotStart"
"""The code of every problem that ``build_node_problem`` builds, even one about evictions, memory or an unready node."""


def build_node_problem(cluster: ClusterState, node_name: str, title: str, details: str, topic: str) -> Problem:
    """Return a problem of a node. It is attributed to the node's NodePool, if the node has one."""
    message = f"{title}; {details}"
    if pool_name := pool_name_of_node(cluster, node_name):
        return Problem("NodePool", pool_name, PODS_CANNOT_START_CODE, message, title, topic=topic)
    return Problem("Node", node_name, PODS_CANNOT_START_CODE, message, title, topic=topic)


def pool_name_of_node(cluster: ClusterState, node_name: str) -> str:
    """Return the name of the node's NodePool, or "" if Joinery did not launch the node or it no longer exists."""
    claim = cluster.claim_of(node_name)
    if claim is None:
        return ""
    return claim.pool or ""


def format_node_and_others(node_name: str, other_count: int) -> str:
    """Return a phrase such as "node-a and 2 other nodes", or only the name if there are no others."""
    return f"{node_name} and {pluralize(other_count, 'other node')}" if other_count else node_name


def describe_failing_daemonset(cluster: ClusterState, node: Node) -> str:
    """Return a suffix for a message, beginning with "; ", that names a DaemonSet whose pod fails on the node, or "".

    Other pods may depend on that DaemonSet, so it can be why they do not start.
    """
    daemon_pods = (pod for pod in cluster.pods_by_node.get(node.name, ()) if pod.is_daemonset_pod)
    for pod in sorted(daemon_pods, key=lambda pod: (not has_kubelet_error(pod), pod.key)):  # those with an error first
        # With this timeout, a pod that is only slow to start never counts as failing.
        if error := describe_pod_failure(pod, cluster.snapshot.now, timedelta.max):
            daemonset = f"{pod.meta.namespace}/{daemonset_name(cluster, pod)}"
            return f"; a possible cause is that DaemonSet {daemonset} fails there with {quote_output(error)}"
    return ""


def daemonset_name(cluster: ClusterState, pod: Pod) -> str:
    """Return the name of the DaemonSet that owns the pod."""
    for daemonset in cluster.snapshot.daemonsets:
        if daemonset.meta.uid == pod.owner_uid:
            return daemonset.meta.name
    return top_owner(cluster.snapshot, pod).name


def has_kubelet_error(pod: Pod) -> bool:
    """Return whether the kubelet reports a crash or a start error, as opposed to a pod that only waits."""
    return bool(pod.crash) or has_start_error(pod)
