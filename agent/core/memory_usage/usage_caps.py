"""Caps the memory that is planned for the large pods on a full node.

Measured usage includes the page cache, with which a database fills any node. If Joinery planned more for a node's
pods than the node has, every upgrade would launch a larger one. A pod that really needs more gets evicted, and the
cap does not apply to what it used then.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from agent.core.memory_usage.safety_margin import MARGIN, MIB, STEP_MIB, mib_with_margin
from agent.core.state.kubelet_evictions import usable_memory_bytes
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey

SMALL_POD_FRACTION: Final = 0.25
"""A pod that uses less than this fraction of a node is not what fills it, and so keeps its margin."""
_FULL_NODE_FRACTION: Final = 0.95
"""The fraction of a full node's memory that is shared out among its pods. The rest lets the DaemonSets grow."""
_MIN_SCALE: Final = 0.8
"""The lowest cap, as a fraction of usage. Otherwise neighbors with oversized requests could leave a pod no share."""


def compute_caps_mib(snapshot: Snapshot) -> dict[PodKey, int]:
    """Return, by pod key, the most MiB to plan for each large pod on a full node. Other pods have no cap."""
    usage_by_node: dict[str | None, list[tuple[Pod, int]]] = defaultdict(list)
    for pod in snapshot.pods:
        if not pod.is_finished:
            usage_by_node[pod.node_name].append((pod, snapshot.used_memory.get(pod.key, 0)))

    cap_mib_by_pod: dict[PodKey, int] = {}
    for node in snapshot.nodes:
        node_bytes = usable_memory_bytes(node) * _FULL_NODE_FRACTION
        usage = usage_by_node.get(node.name, ())
        if MARGIN * sum(used_bytes for _, used_bytes in usage) > node_bytes:
            cap_mib_by_pod |= _caps_on_full_node(node_bytes, usage)
    return cap_mib_by_pod


def _caps_on_full_node(node_bytes: float, usage: Iterable[tuple[Pod, int]]) -> dict[PodKey, int]:
    """Return the caps for one full node: its large pods share what the others leave, in proportion to their usage."""
    remaining_bytes = node_bytes
    small_pod_bytes = node_bytes * SMALL_POD_FRACTION
    usage_of_large_pods: dict[PodKey, int] = {}
    for pod, used_bytes in usage:
        if used_bytes <= pod.requested_bytes:
            remaining_bytes -= pod.requested_bytes
        elif pod.is_daemonset_pod or used_bytes < small_pod_bytes:
            remaining_bytes -= mib_with_margin(used_bytes) * MIB
        else:
            usage_of_large_pods[pod.key] = used_bytes
    if not usage_of_large_pods:
        return {}

    # For example, if 9 GiB remain for pods that use 6 and 4 GiB, the scale is 0.9, and the caps are about 5.4 and 3.6.
    scale = max(remaining_bytes / sum(usage_of_large_pods.values()), _MIN_SCALE)
    cap_mib_by_pod = {}
    for pod_key, used_bytes in usage_of_large_pods.items():
        steps = int(used_bytes * scale / MIB / STEP_MIB)
        cap_mib_by_pod[pod_key] = max(1, steps) * STEP_MIB
    return cap_mib_by_pod
