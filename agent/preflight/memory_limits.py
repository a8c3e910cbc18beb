"""Checks that no container's memory limit exceeds the memory of its node.

Joinery sizes nodes by requests. So a container with a small request and a large limit can land on a node that runs out
of memory before the container reaches its limit.
"""

from collections.abc import Iterator

from agent import wire
from agent.core.forecast.limits_above_node_memory import describe_limit_above_node_memory
from agent.kube import api_paths
from agent.kube.raw_objects import list_raw_items
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

_UNKNOWN_MEMORY = 0
"""``describe_limit_above_node_memory`` skips the pods whose node has this much memory."""


def check_memory_limits(context: CheckContext) -> Iterator[Finding]:
    """Warn about the container whose limit exceeds its node's memory most. Yields nothing if none does."""
    nodes = map(wire.node, list_raw_items(context.api, api_paths.nodes()))
    memory_bytes_by_node = {node.name: node.capacity.memory_bytes for node in nodes}
    # No node is chosen for a pod that only serves its own node, such as a DaemonSet's.
    pods = [pod.model for pod in context.pods if not pod.model.is_tied_to_node]
    node_bytes_by_pod: dict[str, int] = {
        pod.key: memory_bytes_by_node.get(pod.node_name, _UNKNOWN_MEMORY) for pod in pods if pod.node_name
    }

    message = describe_limit_above_node_memory(pods, node_bytes_by_pod)
    if message:
        fix = "Joinery sizes nodes by requests, not limits, so raise the container's memory request or lower its limit"
        yield Finding("limits", "warn", message, fix)
