"""Simulates, for `joinery cost`, raising the memory that an EC2NodeClass reserves for the system.

A node's system may use more memory than the kubelet reserves. A large worker can afford that, but a new node that is
sized for its pods cannot. So systemReserved is raised to what the old nodes use beyond their pods.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any, Final

from msgspec.structs import replace

from agent.core.forecast.fixed_workers.edited_cluster import EditedCluster
from agent.core.forecast.fixed_workers.measured_usage import MIB, MeasuredUsage
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model.names import ClassName
from agent.model.resources import Resources

_RESERVE_STEP_BYTES: Final = 16 * MIB
_MIN_RESERVE_INCREASE_BYTES: Final = 128 * MIB
"""Changing an EC2NodeClass's systemReserved replaces all its nodes. A smaller increase is not worth that."""


def find_needed_reserves(
    cluster: ClusterState, measured: MeasuredUsage, node_names: Collection[str]
) -> dict[ClassName, int]:
    """Return the bytes that each EC2NodeClass must reserve: the largest overhead of a node whose pods it may get."""
    needed_bytes: dict[ClassName, int] = defaultdict(int)
    for node in cluster.snapshot.nodes:
        if node.name not in node_names:
            continue
        pods = cluster.pods_by_node.get(node.name, ())
        # The measured overhead includes the DaemonSets' usage, and a new node is sized for their requests anyway.
        daemon_request_bytes = sum(pod.requests.memory_bytes for pod in pods if pod.is_daemonset_pod)
        overhead_bytes = measured.overhead_of(cluster, node.name) - daemon_request_bytes
        for pool in cluster.snapshot.pools:
            if any(may_run_in(pod, pool) for pod in pods if is_reschedulable(pod)):
                needed_bytes[pool.node_class] = max(needed_bytes[pool.node_class], overhead_bytes)
    return needed_bytes


def with_reserves(edit: EditedCluster, needed_bytes_by_class: Mapping[ClassName, int]) -> EditedCluster:
    """Raise each EC2NodeClass's systemReserved memory, so that all its instance types reserve the needed bytes."""
    snapshot = edit.snapshot
    types_by_class = dict(snapshot.instance_types)
    patches: dict[str, dict[str, Any]] = {}
    for node_class in snapshot.classes:
        types = types_by_class.get(node_class.name, ())
        # With CEL expressions, ``system_reserved`` may not hold what the kubelet really reserves.
        if not types or node_class.kubelet.expressions:
            continue
        # One setting serves all types of the class, so it must be enough for the type that reserves least.
        smallest_reserve = min(instance_type.overhead.memory_bytes for instance_type in types)
        missing_bytes = _round_up_to_reserve_step(needed_bytes_by_class.get(node_class.name, 0) - smallest_reserve)
        if missing_bytes < _MIN_RESERVE_INCREASE_BYTES:
            continue

        increase = Resources(memory_bytes=missing_bytes)
        types_by_class[node_class.name] = tuple(
            replace(instance_type, overhead=instance_type.overhead + increase) for instance_type in types
        )
        reserved_bytes = node_class.kubelet.system_reserved.memory_bytes + missing_bytes
        patches[node_class.name] = {"spec": {"kubelet": {"systemReserved": {"memory": f"{reserved_bytes // MIB}Mi"}}}}
    snapshot = replace(snapshot, instance_types=types_by_class)
    # No other edit patches an EC2NodeClass, so there are no earlier patches to keep.
    return replace(edit, snapshot=snapshot, class_patches=patches)


def _round_up_to_reserve_step(size_bytes: int) -> int:
    steps = (size_bytes + _RESERVE_STEP_BYTES - 1) // _RESERVE_STEP_BYTES
    return steps * _RESERVE_STEP_BYTES
