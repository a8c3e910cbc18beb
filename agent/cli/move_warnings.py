"""Warns about the effect on workloads when a command has nodes replaced.

The user should learn at once which workloads will have downtime, and which will block the removal of their nodes.
"""

from collections.abc import Callable

from agent.cli.daemon_settings import cluster_settings
from agent.cli.planning.input_and_result import say
from agent.cli.printing import show
from agent.core.forecast.effects_on_workloads import answers
from agent.kube.api import KubeApi
from agent.kube.list_objects import workload_snapshot
from agent.model.kubernetes import Node
from agent.model.user_messages import Message
from agent.report.plans import workloads_table


def warn_of_moves(api: KubeApi, settings_path: str, is_replaced: Callable[[Node], bool]) -> None:
    """Print warnings about the workloads on the nodes that ``is_replaced`` selects. Raises ``KubeError``."""
    empty_snapshot, assumed_settings_note = cluster_settings(api, settings_path)
    snapshot, _forbidden_kinds = workload_snapshot(api, empty_snapshot)
    replaced_nodes = {node.name for node in snapshot.nodes if is_replaced(node)}
    forecasts = answers(snapshot, lambda pod: pod.node_name in replaced_nodes)

    lines = [*workloads_table.warnings(forecasts), *workloads_table.blockers(forecasts)]
    show((Message.of(line, level="warn") for line in lines), err=True)
    # The assumed settings matter only if a workload is affected.
    say([assumed_settings_note] if assumed_settings_note and forecasts else [])
