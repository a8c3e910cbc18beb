"""Chooses the *floor* of a NodePool that is imported from existing workers: the least memory that its nodes may have.

Joinery launches the cheapest instance type that fits the pods' requests, and many pods request less memory than they
use. A small node is the first to run out of memory that way. So an imported pool gets a requirement that rules out the
smallest types.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from agent.core.forecast.missing_requests import describe_missing_requests, pods_without_memory_request
from agent.core.provisioning.node_templates import MIN_NODE_MEMORY_MIB
from agent.migration.instance_requirements import Requirement, require
from agent.model import names
from agent.model.kubernetes import Pod

DEFAULT_FLOOR_MIB: Final = 4096


class MemoryFloor(msgspec.Struct, frozen=True):
    """The least memory of a pool's instance types."""

    mib: int
    measured_mib: int
    """What the floor would be if metrics-server measured the pods. It is never more than ``mib``."""
    unmeasured: tuple[str, ...] = ()
    """``namespace/name`` of the pods that request no memory. Empty if the cluster has metrics."""

    @property
    def requirement(self) -> Requirement:
        """The NodePool requirement that enforces this floor."""
        return require(names.INSTANCE_MEMORY, "Gt", self.mib - 1)  # Gt excludes its own value

    @property
    def comment(self) -> str:
        """A comment for the manifest, which says why the pool has this floor and how to lower it."""
        is_raised_for_unmeasured_pods = self.mib > self.measured_mib
        if is_raised_for_unmeasured_pods:
            return (
                f"Nodes have at least {self.mib / 1024:g} GiB of memory, like your existing workers, because "
                f"{describe_missing_requests(self.unmeasured)} and Joinery cannot measure their usage. Once kubectl "
                "top nodes shows usage for all nodes, or all pods have requests, lower this value to "
                f"{self.measured_mib - 1}. See docs/workloads/memory.md."
            )
        return (
            f"Nodes have at least {self.mib / 1024:g} GiB, because pods that use more than they request soon exhaust "
            "the memory of a smaller node. Lower this value (in MiB) only if every pod's memory request covers its "
            "usage. See docs/workloads/memory.md."
        )


def memory_floor(workers_mib: Mapping[str, int], pods: Iterable[Pod], *, has_metrics: bool) -> MemoryFloor:
    """Return the floor of a pool: 4 GiB, or the size of its largest worker if that is less.

    Without a metrics API, a pod that requests no memory is only known to fit on its present worker. The floor is then
    raised to that worker's size. One reading of the kubelets would not help, because the daemon could not repeat it.

    Args:
        workers_mib: The memory of each worker that the pool is made from, by node name. It must not be empty.
        pods: The running pods that may move into the pool. One that is on none of these workers is assumed to need
            the largest.
        has_metrics: Whether the daemon will know how much memory pods use.
    """
    largest_worker_mib = max(workers_mib.values())
    # Joinery skips types below kubeadm's minimum, but not if the pool has a requirement on memory. So the floor, which
    # is such a requirement, has to enforce that minimum itself.
    base_mib = max(MIN_NODE_MEMORY_MIB, min(DEFAULT_FLOOR_MIB, largest_worker_mib))

    unmeasured_pods = [] if has_metrics else pods_without_memory_request(pods)
    floor_mib = base_mib
    for pod in unmeasured_pods:
        floor_mib = max(floor_mib, workers_mib.get(pod.node_name or "", largest_worker_mib))
    return MemoryFloor(mib=floor_mib, measured_mib=base_mib, unmeasured=tuple(pod.key for pod in unmeasured_pods))
