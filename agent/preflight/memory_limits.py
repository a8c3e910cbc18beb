"""Checks that no container may use more memory than its machine has."""

from collections.abc import Iterator

from agent import wire
from agent.core.forecast.limits_above_node_memory import describe_limit_above_node_memory
from agent.kube import api_paths
from agent.kube.installation.object_kinds import list_raw_items
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding


def check_memory_limits(site: CheckContext) -> Iterator[Finding]:
    """Name a container whose memory limit exceeds the machine that it runs on."""
    nodes = map(wire.node, list_raw_items(site.api, api_paths.nodes()))
    memory_by_node = {node.name: node.capacity.memory_bytes for node in nodes}
    pods = [pod.model for pod in site.pods if not pod.model.is_tied_to_node]
    memory_by_pod: dict[str, int] = {pod.key: memory_by_node.get(pod.node_name, 0) for pod in pods if pod.node_name}
    problem = describe_limit_above_node_memory(pods, memory_by_pod)
    if problem:
        fix = "nodes are chosen by requests, so raise its request or lower its limit"
        yield Finding("limits", "warn", problem, fix)
