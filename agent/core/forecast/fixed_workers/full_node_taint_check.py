"""Tells `joinery cost` and `joinery replace` whether a taint keeps further pods off the workers whose memory is full.

A worker is full if its pods use much more memory than they request, and little is left. kube-scheduler sees only the
requests, so it would put evicted pods there. The daemon prevents that with a PreferNoSchedule taint, the memory taint.
But the daemon may not be running, or may lack metrics, and then draining other workers is not safe.

In a "counted" snapshot, the pods' requests have been raised to their usage: by ``with_used_memory`` to what the daemon
knows, or by ``with_all_excess_in_requests`` to what the command has measured too. In any other, no worker looks full.
"""

from collections.abc import Collection

from agent.core.draining.untainted_full_workers import workers_exempt_from_taint
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage, with_all_excess_in_requests
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.memory_usage.full_nodes import find_full_nodes
from agent.core.memory_usage.nodes_without_metrics import format_node_names
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node


def find_full_workers(counted_snapshot: Snapshot) -> list[Node]:
    """Return the full workers that accept pods and are not being replaced, sorted by name."""
    full_names = find_full_nodes(ClusterState.of(counted_snapshot))
    workers: list[Node] = []
    for node in counted_snapshot.nodes:
        is_schedulable = node.ready == "True" and not node.unschedulable
        if node.name in full_names and is_schedulable and names.REPLACE_LABEL not in node.meta.labels:
            workers.append(node)
    return sorted(workers, key=lambda node: node.name)


def workers_awaiting_taint(counted_snapshot: Snapshot, removed_nodes: Collection[str] = ()) -> list[Node]:
    """Return the remaining full workers that lack the memory taint, although a daemon would set it now."""
    # The daemon taints an exempt worker only when pods are about to move that could overfill it, so do not wait for it.
    # ``removed_nodes`` is not passed, because the daemon does not know yet that those will be drained.
    exempt_names = _exempt_workers(counted_snapshot)
    untainted = [node for node in find_full_workers(counted_snapshot) if not node.has_memory_full_taint]
    return [node for node in untainted if node.name not in exempt_names and node.name not in removed_nodes]


def _exempt_workers(counted_snapshot: Snapshot, removed_nodes: Collection[str] = ()) -> set[names.NodeName]:
    """Return the full workers that the daemon leaves untainted, because all replicas would land on one other node."""
    cluster = ClusterState.of(counted_snapshot)
    return workers_exempt_from_taint(cluster, find_full_nodes(cluster), removed_nodes)


def why_untainted(
    snapshot: Snapshot,
    measured: MeasuredUsage,
    no_leader_message: str = "",
    removed_nodes: Collection[str] = (),
    *,
    is_preview: bool = False,
) -> str:
    """Return a message that says why the remaining full workers do not get the memory taint, or "" if they do.

    Callers store the result in ``MeasuredUsage.why_untainted``, where ``describe_full_workers`` and others read it.

    Args:
        snapshot: The cluster, with the memory usage that the daemon knows.
        measured: The usage that the command has measured.
        no_leader_message: Why no daemon is the leader, or "" if one is.
        removed_nodes: The workers that are about to be removed, and so need no taint.
        is_preview: Whether the daemon is yet to be started. It is then trusted to set the taints.
    """
    if not snapshot.settings.count_used_memory:
        return "countUsedMemory is off"
    if not is_preview:
        if no_leader_message:
            return no_leader_message
        if not snapshot.pools:
            return "there is no NodePool"

    full_for_daemon = {node.name for node in find_full_workers(with_used_memory(snapshot))}
    counted_snapshot = with_all_excess_in_requests(snapshot, measured)
    untainted = [
        node
        for node in find_full_workers(counted_snapshot)
        if not node.has_memory_full_taint and node.name not in removed_nodes
    ]
    if unmeasured := [node.name for node in untainted if node.name not in full_for_daemon]:
        return f"the daemon cannot measure {format_node_names(unmeasured)}"
    if is_preview:
        return ""

    # The nodes must show the taint, because a running daemon may be too old to set it, or lack a permission.
    overdue = [node.name for node in workers_awaiting_taint(counted_snapshot, removed_nodes)]
    return f"the daemon has not tainted {format_node_names(overdue)}" if overdue else ""


def describe_full_workers(snapshot: Snapshot, measured: MeasuredUsage, removed_nodes: Collection[str]) -> str:
    """Return a message that names the remaining full workers and says whether they are tainted, or else ""."""
    counted_snapshot = with_all_excess_in_requests(snapshot, measured)
    workers = [node for node in find_full_workers(counted_snapshot) if node.name not in removed_nodes]
    if not workers:
        return ""
    worker_names = format_node_names([node.name for node in workers])
    verb = "is" if len(workers) == 1 else "are"
    opening = f"{worker_names} {verb} full, based on the memory usage of pods"

    are_all_tainted = all(node.has_memory_full_taint for node in workers)
    if measured.why_untainted and not are_all_tainted:
        return f"{opening}, and no taint keeps further pods away: {measured.why_untainted}"
    tense = "" if are_all_tainted else "will be "
    message = f"{opening}, and {tense}tainted {names.MEMORY_FULL_TAINT} to keep further pods away"
    if exempt := sorted(_exempt_workers(counted_snapshot, removed_nodes)):
        message += (
            f"; while no node launched by Joinery is running, {format_node_names(exempt)} is then left untainted, "
            "because the taint would force all replicas of a workload onto the only other worker"
        )
    return message
