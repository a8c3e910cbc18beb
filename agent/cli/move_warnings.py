"""Warns about the effect on workloads when a command has nodes replaced.

The user should learn at once which workloads will have downtime, and which will block the removal of their nodes.
"""

from collections.abc import Callable

from agent.cli.daemon_settings import build_empty_snapshot
from agent.cli.planning.input_and_result import show_notes
from agent.cli.printing import print_messages
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.kube.api import KubeApi
from agent.kube.list_objects import read_workload_snapshot
from agent.model.kubernetes import Node
from agent.model.user_messages import UserMessage
from agent.report.plans import workloads_table


def warn_about_evictions(api: KubeApi, settings_path: str, is_replaced: Callable[[Node], bool]) -> None:
    """Print warnings about the workloads on the nodes that ``is_replaced`` selects. Raises ``KubeError``."""
    empty_snapshot, assumed_settings_note = build_empty_snapshot(api, settings_path)
    snapshot, _forbidden_kinds = read_workload_snapshot(api, empty_snapshot)
    replaced_nodes = {node.name for node in snapshot.nodes if is_replaced(node)}
    forecasts = assess_workloads(snapshot, lambda pod: pod.node_name in replaced_nodes)

    lines = [*workloads_table.downtime_warnings(forecasts), *workloads_table.blocker_warnings(forecasts)]
    print_messages((UserMessage.of(line, level="warn") for line in lines), err=True)
    # The assumed settings matter only if a workload is affected.
    show_notes([assumed_settings_note] if assumed_settings_note and forecasts else [])
