"""Tells `joinery cost` and `joinery replace` whether a taint keeps further pods off the workers whose memory is full.

A worker is full if its pods use much more memory than they request, and little is left. kube-scheduler sees only the
requests, so it would put evicted pods there. The daemon prevents that with a PreferNoSchedule taint, the memory taint.
But the daemon may not be running, or may lack metrics, and then draining other workers is not safe.

A command first calls ``why_untainted`` or ``why_untainted_in_preview``, and stores the answer in
``MeasuredUsage.why_untainted``. ``describe_full_workers`` reports that stored answer.
"""

from collections.abc import Collection, Sequence
from typing import Final

from agent.core.draining.untainted_full_workers import workers_exempt_from_taint
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage, with_all_excess_in_requests
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.memory_usage.full_nodes import find_full_nodes
from agent.core.memory_usage.nodes_without_metrics import format_node_names
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.names import NodeName

_USAGE_NOT_COUNTED: Final = "countUsedMemory is off"


class FullWorkers:
    """The full workers, according to one of two sources of usage. Each query returns sorted node names.

    ``remaining`` includes ``untainted``, which includes ``awaiting_taint``.
    """

    def __init__(self, snapshot_with_usage_as_requests: Snapshot) -> None:
        self._cluster = ClusterState.of(snapshot_with_usage_as_requests)
        self._full_names = find_full_nodes(self._cluster)

    @classmethod
    def known_to_daemon(cls, snapshot: Snapshot) -> FullWorkers:
        """Judge by the daemon's usage, which comes only from metrics-server and from stored peaks."""
        return cls(with_used_memory(snapshot))

    @classmethod
    def measured_by_command(cls, snapshot: Snapshot, measured: MeasuredUsage) -> FullWorkers:
        """Judge also by what the command has read from the kubelets, even if countUsedMemory is off."""
        return cls(with_all_excess_in_requests(snapshot, measured))

    def remaining(self, removed_nodes: Collection[str] = ()) -> list[NodeName]:
        """Return the full workers that accept pods, and are neither removed nor being replaced."""
        workers: list[NodeName] = []
        for node in self._cluster.snapshot.nodes:
            is_schedulable = node.ready == "True" and not node.unschedulable
            is_leaving = names.REPLACE_LABEL in node.meta.labels or node.name in removed_nodes
            if node.name in self._full_names and is_schedulable and not is_leaving:
                workers.append(node.name)
        return sorted(workers)

    def untainted(self, removed_nodes: Collection[str]) -> list[NodeName]:
        """Return the remaining full workers that lack the memory taint now."""
        tainted = {node.name for node in self._cluster.snapshot.nodes if node.has_memory_full_taint}
        return [name for name in self.remaining(removed_nodes) if name not in tainted]

    def awaiting_taint(self, removed_nodes: Collection[str]) -> list[NodeName]:
        """Return the remaining full workers that lack the memory taint, although a daemon would set it now."""
        # Without ``removed_nodes``: the daemon sets its taints before it knows which nodes will be drained.
        exempt_now = workers_exempt_from_taint(self._cluster, self._full_names)
        return [name for name in self.untainted(removed_nodes) if name not in exempt_now]

    def exempt_after_removal(self, removed_nodes: Collection[str]) -> list[NodeName]:
        """Return the full workers that get no taint after the removal, as all replicas would land on one node."""
        return sorted(workers_exempt_from_taint(self._cluster, self._full_names, removed_nodes))


def why_untainted(
    snapshot: Snapshot, measured: MeasuredUsage, no_leader_message: str = "", removed_nodes: Collection[str] = ()
) -> str:
    """Return why the installed daemon does not taint the remaining full workers, or "" if it does.

    ``no_leader_message`` says why no daemon is the leader, and is empty if one is.
    """
    if not snapshot.settings.count_used_memory:
        return _USAGE_NOT_COUNTED
    if no_leader_message:
        return no_leader_message
    if not snapshot.pools:
        return "there is no NodePool"
    seen_by_command = FullWorkers.measured_by_command(snapshot, measured)
    if message := _describe_unmeasured(snapshot, seen_by_command.untainted(removed_nodes)):
        return message
    # The nodes must show the taint, because a running daemon may be too old to set it, or lack a permission.
    overdue = seen_by_command.awaiting_taint(removed_nodes)
    return f"the daemon has not tainted {format_node_names(overdue)}" if overdue else ""


def why_untainted_in_preview(snapshot: Snapshot, measured: MeasuredUsage, removed_nodes: Collection[str]) -> str:
    """Return why a daemon that is yet to be started would not taint the remaining full workers, or "" if it would."""
    if not snapshot.settings.count_used_memory:
        return _USAGE_NOT_COUNTED
    return _describe_unmeasured(snapshot, FullWorkers.measured_by_command(snapshot, measured).untainted(removed_nodes))


def _describe_unmeasured(snapshot: Snapshot, untainted_workers: Collection[NodeName]) -> str:
    """Return a message that names those of the command's full workers that the daemon does not see as full, or ""."""
    seen_by_daemon = set(FullWorkers.known_to_daemon(snapshot).remaining())
    unmeasured = [name for name in untainted_workers if name not in seen_by_daemon]
    return f"the daemon cannot measure {format_node_names(unmeasured)}" if unmeasured else ""


def describe_full_workers(snapshot: Snapshot, measured: MeasuredUsage, removed_nodes: Collection[str]) -> str:
    """Return a message that names the remaining full workers and says whether they are tainted, or else ""."""
    seen_by_command = FullWorkers.measured_by_command(snapshot, measured)
    worker_names = seen_by_command.remaining(removed_nodes)
    if not worker_names:
        return ""
    verb = "is" if len(worker_names) == 1 else "are"
    opening = f"{format_node_names(worker_names)} {verb} full, based on the memory usage of pods"

    is_any_untainted = bool(seen_by_command.untainted(removed_nodes))
    if is_any_untainted and measured.why_untainted:
        return f"{opening}, and no taint keeps further pods away: {measured.why_untainted}"
    tainted = "will be tainted" if is_any_untainted else "tainted"
    exception = _describe_exemptions(seen_by_command.exempt_after_removal(removed_nodes))
    return f"{opening}, and {tainted} {names.MEMORY_FULL_TAINT} to keep further pods away{exception}"


def _describe_exemptions(exempt_after_removal: Sequence[NodeName]) -> str:
    """Return a clause about the state after the drain, when these workers lose their taint, or "" if none does."""
    if not exempt_after_removal:
        return ""
    return (
        f"; while no node launched by Joinery is running, {format_node_names(exempt_after_removal)} is then left "
        "untainted, because the taint would force all replicas of a workload onto the only other worker"
    )
