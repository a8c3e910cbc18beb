"""Warns of Jobs and CI runners that request no memory, or too little.

Joinery launches nodes only for pending pods. A pod that requests next to nothing always fits, so it is never pending,
and a burst of such pods overloads the existing nodes. Only a request prevents that.

These workloads often have no running pod, so they are looked for in three places: the pod templates of idle workloads
(such as CronJobs), the pods that exist, and the memory usage recorded for earlier runs. A workload is *recurring* if it
may start another run after its pods are gone.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from agent.core.forecast.low_memory_requests import (
    NON_RECURRING_KINDS,
    find_low_requests,
    find_template,
    recurs_without_template,
)
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload, may_run_on_node
from agent.core.memory_usage.workload_peaks import pods_by_workload
from agent.core.state.cluster import ClusterState
from agent.core.state.pod_owners import top_owner
from agent.model.inputs.snapshot import Snapshot

_MAX_NAMES_IN_MESSAGE: Final = 3


def warn_of_unsized_jobs(
    cluster: ClusterState, idle_workloads: Sequence[IdleWorkload] | None, nodes_to_remove: Collection[str] | None
) -> Iterator[str]:
    """Yield one warning about the workloads that ``find_unsized_jobs`` returns, or nothing if there are none."""
    workloads = find_unsized_jobs(cluster, idle_workloads, nodes_to_remove)
    if not workloads:
        return
    listed = ", ".join(workloads[:_MAX_NAMES_IN_MESSAGE])
    unlisted_count = len(workloads) - _MAX_NAMES_IN_MESSAGE
    more = f" and {unlisted_count} more" if unlisted_count > 0 else ""
    yield (
        f"the pods of {listed}{more} request no memory or too little, so Joinery launches no node for the memory that "
        "they use; set memory requests on the pods, or add a LimitRange to their namespace"
    )


def find_unsized_jobs(
    cluster: ClusterState, idle_workloads: Sequence[IdleWorkload] | None, nodes_to_remove: Collection[str] | None
) -> list[str]:
    """Return the recurring workloads that request too little memory, as sorted "Kind namespace/name" strings.

    With ``nodes_to_remove``, templates and pods count only if they could run, or do run, on one of those nodes. With
    None, all count. The recorded usage counts on any node, unless the workload's template has no request at all.
    ``idle_workloads`` is None if they are not known.
    """
    snapshot = cluster.snapshot
    # All three must spell a workload as ``str(TopOwner)`` does, or it is listed twice.
    workloads = _unsized_by_template(cluster, idle_workloads, nodes_to_remove)
    workloads |= _unsized_by_pods(snapshot, idle_workloads, nodes_to_remove)
    workloads |= _unsized_by_usage(snapshot, idle_workloads)
    return sorted(workloads)


def _unsized_by_template(
    cluster: ClusterState, idle_workloads: Sequence[IdleWorkload] | None, nodes_to_remove: Collection[str] | None
) -> set[str]:
    """Return the idle workloads whose template for Jobs or runners requests no memory."""
    nodes = []
    if nodes_to_remove is not None:
        nodes = [node for node in cluster.snapshot.nodes if node.name in nodes_to_remove]

    workloads = set()
    for workload in idle_workloads or ():
        if not workload.runs_to_completion:
            continue
        template = workload.template
        is_affected = nodes_to_remove is None or any(may_run_on_node(cluster, template, node) for node in nodes)
        if is_affected and not template.requested_bytes:
            workloads.add(f"{workload.kind} {template.key}")
    return workloads


def _unsized_by_pods(
    snapshot: Snapshot, idle_workloads: Sequence[IdleWorkload] | None, nodes_to_remove: Collection[str] | None
) -> set[str]:
    """Return the recurring workloads without a known template, whose run-to-completion pods request no memory."""
    workloads = set()
    for pod in snapshot.pods:
        if pod.restart_policy == "Always" or pod.requested_bytes:
            continue
        if nodes_to_remove is not None and pod.node_name not in nodes_to_remove:
            continue
        owner = top_owner(snapshot, pod)
        # A known template takes precedence, because it shows what the next run will request.
        if recurs_without_template(owner, idle_workloads):
            workloads.add(str(owner))
    return workloads


def _unsized_by_usage(snapshot: Snapshot, idle_workloads: Sequence[IdleWorkload] | None) -> set[str]:
    """Return the recurring workloads whose runs have used more memory than they request."""
    running_pods = pods_by_workload(snapshot)  # keyed by "Kind namespace/name", which is ``str(owner)``
    workloads = set()
    for low_request in find_low_requests(snapshot, idle_workloads):
        owner = low_request.workload
        is_long_running = any(pod.restart_policy == "Always" for pod in running_pods.get(str(owner), ()))
        if owner.kind in NON_RECURRING_KINDS or is_long_running:
            continue
        if not low_request.requested_bytes and find_template(owner, idle_workloads or ()) is not None:
            continue  # ``_unsized_by_template`` decides on a template that has no request at all
        workloads.add(str(owner))
    return workloads
