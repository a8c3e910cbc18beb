"""Keeps long-running pods off the nodes that run only Jobs, so that these nodes can be removed when their Jobs end.

kube-scheduler prefers the emptiest node, which is often one whose first Jobs have ended. A single replica that lands
there may block the removal of a large node for good. So ``disruption.job_node_taints`` taints such a *Job node*.

This module decides which pods may be planned onto a Job node anyway, and gives them a toleration, in the plan only.
A plan that places a pod there also removes the taint from the real node.

A *server* is a pod with restartPolicy Always.
"""

from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.draining.workloads.workload_replicas import replicas_of, workload_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod, Taint, Toleration

JOB_NODE_TAINT: Final = Taint(names.FINISHING_TAINT, "NoSchedule", names.FINISHING_JOBS_ONLY)
"""The taint of a Job node. With other values, the same key marks nodes that wait to be disrupted."""
_TOLERATION: Final = Toleration(names.FINISHING_TAINT, "Equal", names.FINISHING_JOBS_ONLY, "NoSchedule")
_MAX_WAIT_FOR_NEW_NODE: Final = timedelta(minutes=3)
"""A server that has been pending for this long may use a Job node."""
SMALL_NODE_CPU_MILLI: Final = 2000
"""A node with at most this much CPU is small. Most instance families have no size with fewer vCPUs."""


def has_job_node_taint(node: Node) -> bool:
    """Return whether the node is a Job node, which has the taint that keeps servers off it."""
    return any(taint.key == names.FINISHING_TAINT and taint.value == names.FINISHING_JOBS_ONLY for taint in node.taints)


def with_tolerations(cluster: ClusterState, pods: tuple[Pod, ...]) -> tuple[Pod, ...]:
    """Return the pods, with a toleration added to those that may be planned onto a Job node."""
    if not any(has_job_node_taint(node) for node in cluster.snapshot.nodes):
        return pods
    return tuple(
        replace(pod, tolerations=(*pod.tolerations, _TOLERATION)) if _may_use_job_node(cluster, pod) else pod
        for pod in pods
    )


def _may_use_job_node(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether a plan may place the pod on a Job node.

    Job pods and placeholders for future pods always may. A server may only if it cannot wait for a new node to boot,
    or if a new node would save little.
    """
    if pod.restart_policy != "Always" or pod.placeholder_for is not None:
        return True

    if pod.node_name is not None:
        # It keeps serving on its old node while a new one boots, unless EC2 is interrupting the old one.
        claim = cluster.claim_of(pod.node_name)
        return claim is not None and claim.interruption is not None

    is_stateless_replica = pod.owner_kind == "ReplicaSet" and not pod.claims
    if is_stateless_replica and cluster.once(_are_all_job_nodes_small):
        return True  # a new node would hardly be smaller, as when a rollout follows its migration Job

    recent_since = cluster.snapshot.now - _MAX_WAIT_FOR_NEW_NODE
    if pod.meta.created_at is None or pod.meta.created_at <= recent_since:
        return True  # it has waited long enough

    # A workload without a ready pod is down and cannot wait, unless it has just been created.
    workload = cluster.snapshot.workloads.get(workload_of(cluster, pod.owner_uid))
    workload_created_at = workload.meta.created_at if workload is not None else None
    is_new_workload = workload_created_at is not None and workload_created_at > recent_since
    if is_new_workload:
        return False
    return replicas_of(cluster, pod.owner_uid).ready_count == 0


def _are_all_job_nodes_small(cluster: ClusterState) -> bool:
    """Return whether every Job node is small. All must be, because the toleration lets a pod onto any of them."""
    job_nodes = (node for node in cluster.snapshot.nodes if has_job_node_taint(node))
    return all(node.allocatable.cpu_milli <= SMALL_NODE_CPU_MILLI for node in job_nodes)
