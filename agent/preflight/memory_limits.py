"""Checks that no container may use more memory than its machine has."""

from collections.abc import Iterator

from agent import wire
from agent.core.forecast.limits_above_node_memory import limit_above_machine
from agent.kube import api_paths
from agent.kube.installation.object_kinds import raw_items
from agent.preflight.check_context import Site
from agent.preflight.finding import Finding


def check_memory_limits(site: Site) -> Iterator[Finding]:
    """Name a container whose memory limit exceeds the machine that it runs on."""
    nodes = map(wire.node, raw_items(site.api, api_paths.nodes()))
    memory_by_node = {node.name: node.capacity.memory_bytes for node in nodes}
    pods = [pod.model for pod in site.pods if not pod.model.goes_with_node]
    memory_by_pod: dict[str, int] = {pod.key: memory_by_node.get(pod.node_name, 0) for pod in pods if pod.node_name}
    problem = limit_above_machine(pods, memory_by_pod)
    if problem:
        fix = "nodes are chosen by requests, so raise its request or lower its limit"
        yield Finding("limits", "warn", problem, fix)
