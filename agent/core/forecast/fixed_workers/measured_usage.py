"""Holds the memory and CPU usage that a command has measured, and compares it with what the daemon knows.

`joinery cost` and `joinery replace` can read usage from the kubelets, whereas the daemon needs metrics-server. So a
command may see that a pod needs more memory than the daemon would plan for it. Terms:

* A pod's *excess* (``Pod.unrequested_memory_bytes``) is the memory that it uses beyond its request. The daemon adds the
  excess that it knows of to ``Pod.requests``; kube-scheduler sees none of it.
* A worker is *full* if its memory is taken up by excess. The daemon gives it a PreferNoSchedule taint, the *memory
  taint*.
* A pod is *underestimated* if it has an excess that nothing allows for: the daemon does not know all of it, or does not
  taint full workers.

For a pod that requests 1 GiB, and that the command's measurement puts at 3 GiB::

    the daemon plans for    memory taint    underestimated
    1 GiB (no metrics)      either          yes: 2 GiB of excess are unknown
    3 GiB                   set             no
    3 GiB                   not set         yes: kube-scheduler still sees 1 GiB

A snapshot's requests may already include excess: ``with_used_memory`` replaces it, and never adds it twice.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from agent.core.consolidation.pods_without_requests import ASSUMED_MEMORY_BYTES
from agent.core.forecast.missing_requests import UsageByPod
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import SYSTEM_MEMORY_MIB
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.resources import Resources

MIB: Final = 1 << 20
_EVICTION_THRESHOLD_BYTES: Final = 100 * MIB
"""By default, the kubelet evicts pods when less memory than this is available."""
MIN_OVERHEAD_BYTES: Final = SYSTEM_MEMORY_MIB * MIB + _EVICTION_THRESHOLD_BYTES
"""The memory that pods cannot use on any node, even if its kubelet reserves none."""


class MeasuredUsage(msgspec.Struct, frozen=True):
    """The current memory and CPU usage, as a command has read it from the metrics API or from the kubelets."""

    pod_memory: UsageByPod = {}
    """By pod key. Each value holds only ``memory_bytes``; ``of`` builds them from plain numbers."""
    node_memory_bytes: Mapping[str, int] = {}
    """By node name. It includes the node's pods."""
    pod_millicores: Mapping[PodKey, int] = {}
    why_untainted: str = ""
    """Why full workers do not get the memory taint, from ``full_node_taint_check``. Empty if they do."""

    @property
    def daemon_taints_full_workers(self) -> bool:
        return not self.why_untainted

    @classmethod
    def of(
        cls,
        pod_memory_bytes: Mapping[PodKey, int],
        node_memory_bytes: Mapping[str, int],
        pod_millicores: Mapping[PodKey, int] | None = None,
    ) -> MeasuredUsage:
        pod_memory = {key: Resources(memory_bytes=used_bytes) for key, used_bytes in pod_memory_bytes.items()}
        return cls(pod_memory, node_memory_bytes, pod_millicores or {})

    def memory_of(self, pod: Pod) -> int:
        """Return the bytes that a pod uses. If it is not measured, return its request, with any excess that is in it.

        Without a request either, a DaemonSet's pod or the like counts as 0, and any other as ``ASSUMED_MEMORY_BYTES``.
        """
        usage = self.pod_memory.get(pod.key)
        if usage is not None:
            return usage.memory_bytes
        if pod.requests.memory_bytes or pod.is_tied_to_node:
            return pod.requests.memory_bytes
        return ASSUMED_MEMORY_BYTES

    def overhead_of(self, cluster: ClusterState, node: str) -> int:
        """Return the bytes that a node needs for its system, its DaemonSets and the eviction threshold.

        The cluster's requests may include excess. As in ``memory_of``, they only stand in for missing measurements.
        """
        pods = [pod for pod in cluster.pods_by_node.get(names.NodeName(node), ()) if not pod.is_finished]
        daemon_bytes = sum(self.memory_of(pod) for pod in pods if pod.is_tied_to_node)
        workload_bytes = sum(self.memory_of(pod) for pod in pods if not pod.is_tied_to_node)
        # For a node without metrics, ``measured_bytes`` is far too low, and the usual size of a system applies.
        assumed_bytes = MIN_OVERHEAD_BYTES + daemon_bytes
        measured_bytes = self.node_memory_bytes.get(node, 0) - workload_bytes + _EVICTION_THRESHOLD_BYTES
        return max(assumed_bytes, measured_bytes)


# Comparing the command's measurements with the daemon's


def find_underestimated_pods(snapshot: Snapshot, measured: MeasuredUsage) -> dict[PodKey, Pod]:
    """Return a copy of each reschedulable, underestimated pod, with its whole excess added to its requests."""
    if measured.daemon_taints_full_workers:
        return find_pods_with_unknown_excess(snapshot, measured)
    # Without the memory taint, even what the daemon knows has no effect on kube-scheduler.
    pods = with_all_excess_in_requests(snapshot, measured).pods
    return {pod.key: pod for pod in pods if pod.unrequested_memory_bytes and is_reschedulable(pod)}


def find_pods_with_unknown_excess(snapshot: Snapshot, measured: MeasuredUsage) -> dict[PodKey, Pod]:
    """Return a copy of each reschedulable pod that has more excess than the daemon knows, with all of it in requests.

    There are none if countUsedMemory is off, because ``with_used_memory`` then adds no excess.
    """
    if measured.pod_memory.keys() <= snapshot.used_memory.keys():
        return {}  # the daemon measures all of these pods itself
    daemon_view = with_used_memory(snapshot)
    command_view = with_used_memory(as_if_daemon_had_measured(snapshot, measured))
    known_excess = {pod.key: pod.unrequested_memory_bytes for pod in daemon_view.pods}
    return {
        pod.key: pod
        for pod in command_view.pods
        if pod.unrequested_memory_bytes > known_excess[pod.key] and is_reschedulable(pod)
    }


def with_all_excess_in_requests(snapshot: Snapshot, measured: MeasuredUsage) -> Snapshot:
    """Return the snapshot with all known or measured excess added to pods' requests, even if countUsedMemory is off."""
    with_all_measurements = as_if_daemon_had_measured(snapshot, measured)
    counting_usage = msgspec.structs.replace(snapshot.settings, count_used_memory=True)
    return with_used_memory(msgspec.structs.replace(with_all_measurements, settings=counting_usage))


def as_if_daemon_had_measured(snapshot: Snapshot, measured: MeasuredUsage) -> Snapshot:
    """Return the snapshot with the measurements that the daemon lacks added to its own. No request changes."""
    command_bytes = {key: usage.memory_bytes for key, usage in measured.pod_memory.items()}
    all_bytes = command_bytes | snapshot.used_memory  # where both have a value, the daemon's wins
    return msgspec.structs.replace(snapshot, used_memory=all_bytes)
