"""Prints what `joinery replace --dry-run` predicts, and the commands that terminate drained instances.

Both are about fixed nodes, those that Joinery did not launch. Joinery never terminates their instances, so the dry run
and the real drain both end with commands for the user to run.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import closing, nullcontext

from agent.aws.session import AwsSession
from agent.cli.aws_session import aws_session
from agent.cli.fixed_workers.drain_assessment import names_of, status_of
from agent.cli.fixed_workers.replace_access import describe_missing_leader
from agent.cli.kubeconfig_options import echo
from agent.cli.planning.input_and_result import show_notes
from agent.cli.printing import terminal_width
from agent.core.draining.workloads.workload_names import workload_name
from agent.core.forecast.fixed_workers.replacement_forecast import ReplacementForecast
from agent.core.memory_usage.effective_requests import describe_effective_request, with_used_memory
from agent.core.state.cluster import ClusterState
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_items
from agent.migration.region_detection import infer_region_from_names
from agent.migration.worker_termination_commands import removal_commands
from agent.model.commands import Command
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node
from agent.model.messages.instructions import wrap_message
from agent.model.reasons import pluralize
from agent.report.costs.fixed_worker_comparison import format_comparison
from agent.report.plans.plan_notes import burstable_notes
from agent.report.status.pending_pods import describe_scheduling_failure
from agent.settings import Settings


def print_prediction(
    prediction: ReplacementForecast, snapshot: Snapshot, nodes: Sequence[Node], *, are_blocked: bool
) -> None:
    """Print where each node's workloads would move, and the pods that are unschedulable or exceed their memory request.

    ``are_blocked`` means that all of ``nodes`` are blocked. Then nothing moves, and only those pods are printed.
    """
    # ``ready_targets`` has the pods that fit on a ready node, and ``awaited_targets`` those that need a new one.
    destination_by_pod = prediction.ready_targets | prediction.awaited_targets
    failure_by_pod = {
        failure.pod: f"would be unschedulable: {describe_scheduling_failure(failure)}"
        for failure in prediction.unschedulable
    }
    affected_keys = {*destination_by_pod, *failure_by_pod}
    cluster = ClusterState.of(snapshot)
    all_pods = with_used_memory(snapshot).pods

    for node in nodes:
        pods = [pod for pod in all_pods if pod.node_name == node.name and pod.key in affected_keys]
        workloads_by_destination: dict[str, set[str]] = defaultdict(set)
        pod_notes = []
        for pod in sorted(pods, key=lambda pod: pod.key):
            if pod.key not in failure_by_pod and not are_blocked:
                workloads_by_destination[destination_by_pod[pod.key]].add(workload_name(cluster, pod).key)
            # A failure's message already mentions the memory use.
            if note := failure_by_pod.get(pod.key) or describe_effective_request(pod):
                pod_notes.append(f"{pod.key}  {note}")

        headline = "no pod moves" if are_blocked else f"{pluralize(len(pods), 'pod')} to move"
        echo(f"node {node.name}: {headline}")
        moves = [
            f"{', '.join(sorted(workloads))} to {destination}"
            for destination, workloads in workloads_by_destination.items()
        ]
        for line in moves + pod_notes:
            echo("\n".join(wrap_message(line, terminal_width(), "  ", "    ")))


def print_cost_and_last_step(
    api: KubeApi, prediction: ReplacementForecast, snapshot: Snapshot, nodes: Sequence[Node], settings: Settings | None
) -> None:
    """Print the old and the new cost of these nodes' pods, and how to terminate the instances in the end."""
    lines = format_comparison(status_of(snapshot), names_of(nodes), prediction.launches)
    echo("\n".join(["cost at list prices, for instances only:", *lines, "  Workload edits may require more nodes."]))
    show_notes(burstable_notes(snapshot, prediction.launches))
    # A running daemon deletes a drained Node once its instance is terminated.
    deleted_by_daemon = [] if describe_missing_leader(api, settings) else names_of(nodes)
    heading = "after the drain, terminate the instances yourself:"
    print_termination_commands(heading, api, snapshot, nodes, settings, deleted_by_daemon)


def print_termination_commands(
    heading: str,
    api: KubeApi,
    snapshot: Snapshot,
    nodes: Sequence[Node],
    settings: Settings | None,
    deleted_by_daemon: Collection[str],
) -> None:
    """Print the commands that terminate the nodes' instances, in one block that can be pasted, after any remarks.

    ``deleted_by_daemon`` names the nodes whose Node objects the user need not delete.
    """
    region = snapshot.cluster.region or infer_region_from_names(list_items(api, api_paths.nodes()), api.server)
    session = _aws_session_for(settings, region)
    with closing(session) if session is not None else nullcontext():
        remarks_and_commands = removal_commands(nodes, snapshot, api, session, deleted_by_daemon)
    remarks = [item for item in remarks_and_commands if isinstance(item, str)]
    commands = [item for item in remarks_and_commands if isinstance(item, Command)]

    echo(heading)
    for remark in remarks:
        echo("\n".join(wrap_message(remark, terminal_width(), "  ", "  ")))
    # Only the commands that terminate instances destroy something. Their texts are alike, so one stands for all.
    losses = [command.destroys for command in commands if command.destroys]
    echo(f"\nThis destroys {losses[-1]}:" if losses else "")
    echo("\n".join(f"  {command.line}" for command in commands))


def _aws_session_for(settings: Settings | None, fallback_region: str) -> AwsSession | None:
    """Return an AWS session for the region of the settings, or else for the fallback. Returns None without either."""
    if settings is not None:
        return aws_session(settings)
    return AwsSession(fallback_region) if fallback_region else None
