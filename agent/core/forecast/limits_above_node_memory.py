"""Warns of containers whose memory limit is higher than their node's memory.

Nodes are chosen by requests alone. So a container that requests 256 MiB and has a limit of 8 GiB may get a node with
2 GiB, and that node runs out of memory long before the container reaches its limit.
"""

from collections.abc import Iterable, Mapping

from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.plan import Placement
from agent.model.quantity import format_rounded
from agent.model.resources import MEMORY


def node_memory_by_pod(
    snapshot: Snapshot, placements: Iterable[Placement], launches: Iterable[Launch]
) -> dict[str, int]:
    """Return, by pod key, the memory capacity in bytes of the pod's target node. It is 0 if that is not known."""
    # A placement refers to its target by the name of a NodeClaim or node, or by the ID of a launch.
    bytes_by_target: dict[object, int] = {claim.name: claim.capacity.memory_bytes for claim in snapshot.claims}
    bytes_by_target |= {node.name: node.capacity.memory_bytes for node in snapshot.nodes}
    bytes_by_target |= {launch.id: launch.capacity.memory_bytes for launch in launches}

    bytes_by_pod: dict[str, int] = {}
    for placement in placements:
        target = placement.node or placement.claim or placement.launch
        bytes_by_pod[placement.pod] = bytes_by_target.get(target, 0)
    return bytes_by_pod


def describe_limit_above_node_memory(pods: Iterable[Pod], node_bytes_by_pod: Mapping[str, int]) -> str:
    """Return a message that names the container whose limit exceeds its node's memory most, or "" if none does.

    ``node_bytes_by_pod`` is as ``node_memory_by_pod`` returns it. Pods whose node's memory is unknown are skipped.
    """
    findings: list[tuple[int, str]] = []
    for pod in pods:
        if pod.memory_limit is None:
            continue
        container, limit_bytes = pod.memory_limit
        node_bytes = node_bytes_by_pod.get(pod.key, 0)
        if 0 < node_bytes < limit_bytes:
            message = (
                f"container {container} of pod {pod.key} has a memory limit of {format_rounded(MEMORY, limit_bytes)}, "
                f"but its node's instance has only {format_rounded(MEMORY, node_bytes)}"
            )
            excess_bytes = limit_bytes - node_bytes
            findings.append((-excess_bytes, message))  # negated, so that the largest excess sorts first
    if not findings:
        return ""

    _, worst_message = min(findings)
    if len(findings) == 1:
        return worst_message
    return f"{worst_message} ({len(findings) - 1} more like it)"
