"""Chooses the least memory that the nodes of an imported pool may have.

kube-scheduler places pods by their requests, so a small node is the first that pods fill beyond its memory.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from agent.core.forecast.missing_requests import describe_missing_requests, pods_without_memory_request
from agent.core.provisioning.node_templates import MIN_NODE_MEMORY_MIB
from agent.migration.instance_requirements import Requirement, require
from agent.model import names
from agent.model.kubernetes import Pod

USUAL_MIB: Final = 4096


class MemoryFloor(msgspec.Struct, frozen=True):
    """The least memory of a pool's instance types."""

    mib: int
    measured_mib: int
    """What it would be with metrics-server."""
    unmeasured: tuple[str, ...] = ()
    """The pods that request no memory, if nothing measures them."""

    @property
    def requirement(self) -> Requirement:
        """The requirement that says so in a NodePool."""
        return require(names.INSTANCE_MEMORY, "Gt", self.mib - 1)

    @property
    def comment(self) -> str:
        """Sentences that say why the pool has this floor, and how to lower it."""
        if self.mib > self.measured_mib:
            return (
                f"Nodes have at least {self.mib / 1024:g} GiB, like the workers, because "
                f"{describe_missing_requests(self.unmeasured)} and Joinery cannot measure what is used. Once "
                f"kubectl top nodes has figures for all nodes, or all pods have requests, "
                f"lower this value to {self.measured_mib - 1}. "
                "See docs/workloads/memory.md."
            )
        return (
            f"Nodes have at least {self.mib / 1024:g} GiB, because pods that use more than they request soon fill a "
            "smaller one. Lower this value, in MiB, only if all pods request what they use. "
            "See docs/workloads/memory.md."
        )


def memory_floor(workers_mib: Mapping[str, int], pods: Iterable[Pod], *, has_metrics: bool) -> MemoryFloor:
    """Return the floor of a pool: 4 GiB, or the size of its largest worker if that is less.

    Without a metrics API, a pod that requests no memory is only known to fit on its present worker. The floor is then
    that worker's size. One reading of the kubelets would not help, because the daemon could not repeat it.

    Args:
        workers_mib: The memory of the instance type of each worker that the pool is made from, by node.
        pods: The running pods that may move into the pool. One from elsewhere counts as on the largest worker.
        has_metrics: Whether the daemon will know what pods use.
    """
    largest = max(workers_mib.values())
    # A requirement on memory lifts the rule against types below kubeadm's minimum, so it must not be lower than that.
    usual = max(MIN_NODE_MEMORY_MIB, min(USUAL_MIB, largest))
    unmeasured = [] if has_metrics else pods_without_memory_request(pods)
    needed = max((workers_mib.get(pod.node_name or "", largest) for pod in unmeasured), default=0)
    return MemoryFloor(max(usual, needed), usual, tuple(pod.key for pod in unmeasured))
