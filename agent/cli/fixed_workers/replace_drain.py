"""Runs the drain of `joinery replace` on fixed nodes (those that Joinery did not launch), and reports its progress.

``migration.worker_replacement`` does the drain itself. This module refuses to start one that cannot succeed, and tells
the user what to run next, whether the drain finishes, halts or is interrupted.
"""

from collections.abc import Sequence

import click

from agent.cli.fixed_workers.drain_assessment import is_being_replaced, names_of, status_of
from agent.cli.fixed_workers.replace_access import ClusterAccess, describe_missing_leader
from agent.cli.fixed_workers.replace_output import print_termination_commands
from agent.cli.kubeconfig_options import echo
from agent.core.forecast.fixed_workers.replacement_forecast import ReplacementForecast
from agent.kube.errors import KubeError
from agent.migration.worker_replacement import DrainHalted, WorkerReplacement
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import pluralize
from agent.report.costs.fixed_worker_comparison import summarize_launches
from agent.report.costs.shared_phrases import format_monthly
from agent.report.problems import missing_leader
from agent.report.status.pending_pods import describe_scheduling_failure


def drain_nodes(
    access: ClusterAccess, replacement: WorkerReplacement, prediction: ReplacementForecast, nodes: Sequence[Node]
) -> None:
    """Drain the nodes. At the end, print the commands with which the user can terminate their instances.

    On Ctrl-C, if a drain halts or if the API server fails, prints how to continue or undo, and exits with code 1.

    Raises:
        click.ClickException: A pod would fit nowhere, or new nodes are needed but no daemon is the leader. Nothing
            has been changed then.
    """
    settings = access.daemon_settings()
    if prediction.unschedulable:
        raise _unschedulable_error(prediction, nodes)
    no_leader_message = describe_missing_leader(access.api, settings)
    has_daemon = not no_leader_message
    if prediction.awaited_targets and not has_daemon:
        raise click.ClickException(
            f"{no_leader_message}, so no nodes would be launched for the pods; {missing_leader.START_DAEMON_ADVICE}"
        )

    node_names = names_of(nodes)
    if prediction.ready_targets or prediction.awaited_targets:
        echo(_describe_moves(prediction))
    try:
        deleted_by_daemon = []
        for node in replacement.run(node_names, has_daemon=has_daemon, fetch_daemon_snapshot=access.daemon_snapshot):
            echo(f"node {node.name} is drained")
            # The daemon deletes a Node with this annotation once its instance is terminated.
            if has_daemon and names.DRAINED_INSTANCE in node.meta.annotations:
                deleted_by_daemon.append(node.name)
        echo(_advice_before_termination(replacement.snapshot, node_names))
        print_termination_commands("Next:", access.api, replacement.snapshot, nodes, settings, deleted_by_daemon)
    except (KeyboardInterrupt, DrainHalted, KubeError) as error:
        heading = "Next, after you fix that" if isinstance(error, DrainHalted) else "Next"
        if replacement.has_requested_all_drains and has_daemon:
            heading = f"The daemon continues the drain. {heading}"
        echo(f"\n{'interrupted' if isinstance(error, KeyboardInterrupt) else error}")
        echo(_undo_hint(node_names))
        echo(f"{heading}: `joinery replace {shell_quote(*node_names)}`")
        raise click.exceptions.Exit(1) from None


def _unschedulable_error(prediction: ReplacementForecast, nodes: Sequence[Node]) -> click.ClickException:
    """Return the error for a drain that is not started, because some pods would fit nowhere."""
    example = prediction.unschedulable[0]
    reason = describe_scheduling_failure(example)
    if started_names := [node.name for node in nodes if is_being_replaced(node)]:
        state = (
            f"An earlier run of joinery replace is still in effect for {' '.join(started_names)}. To roll back: "
            f"`joinery replace --undo {shell_quote(*started_names)}`"
        )
    else:
        state = "Nothing was changed"
    return click.ClickException(
        f"{pluralize(len(prediction.unschedulable), 'pod')} would be unschedulable, "
        f"such as {example.pod}: {reason}. {state}"
    )


def _describe_moves(prediction: ReplacementForecast) -> str:
    """Return a message that says how many pods move, which nodes are launched for them, and what they lose."""
    pods = pluralize(len(prediction.ready_targets) + len(prediction.awaited_targets), "pod")
    new_nodes = summarize_launches(prediction.launches)
    launches = f", for which Joinery launches {new_nodes}" if new_nodes else ""
    return f"Moving {pods}{launches}. A moved pod loses its in-memory state and emptyDir volumes."


def _advice_before_termination(snapshot: Snapshot, node_names: Sequence[str]) -> str:
    """Return a paragraph on what the drained instances still cost, what to check first, and how to undo the drain."""
    prices = [node.price_per_hour or 0 for node in status_of(snapshot).nodes if node.name in node_names]
    amount = f", by {format_monthly(sum(prices))} a month at list prices" if all(prices) else ""
    return (
        f"\nYour bill falls only when you terminate the drained instances{amount}.\n"
        "First check that your applications work, and that no DNS record or proxy points to those instances.\n"
        f"{_undo_hint(node_names)}"
    )


def _undo_hint(node_names: Sequence[str]) -> str:
    return f"To roll back: `joinery replace --undo {shell_quote(*node_names)}`"
