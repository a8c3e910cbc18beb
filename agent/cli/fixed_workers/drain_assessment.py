"""Decides which of the fixed workers that the user has named to `joinery replace` can be drained.

A fixed worker is a node that Joinery did not launch. It is *blocked* if its drain would do harm: it has local data or a
pod that cannot be evicted, it is used as a server, or its pods could run out of memory elsewhere. A blocked node is
reported and left alone, and the other nodes are still drained.

``assess_drain`` is the entry point. It prints its findings, and changes nothing in the cluster.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from agent.aws.price_table import bundled_price_table
from agent.cli.fixed_workers.full_node_taint_status import wait_for_full_node_taints, with_taint_status
from agent.cli.fixed_workers.instances_and_usage import measure_cluster_usage
from agent.cli.printing import print_messages
from agent.core.draining.workloads.disposable_pods import mark_disposable_command
from agent.core.draining.workloads.pod_storage import has_pod_or_host_data
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.fixed_workers.memory_check import find_pods_that_could_overfill
from agent.core.forecast.fixed_workers.replacement_forecast import ReplacementForecast, forecast_replacement
from agent.core.memory_usage.effective_requests import describe_effective_request
from agent.core.state.cluster import ClusterState
from agent.kube.api import KubeApi
from agent.migration.workers_used_as_servers import read_address_uses
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node
from agent.model.messages.instructions import Instruction, split_into_instructions
from agent.model.plan import Plan
from agent.model.reasons import pluralize
from agent.model.user_messages import UserMessage
from agent.report.costs.shared_phrases import format_monthly
from agent.report.status.document_builder import build_status_document
from agent.report.status_document import StatusDocument

_MAX_PODS_IN_MESSAGE = 5


class DrainAssessment(NamedTuple):
    """The result of checking which of the requested fixed nodes can be drained."""

    snapshot: Snapshot
    """It includes any taints that the daemon has put on full workers during the check."""
    drainable_nodes: list[Node]
    prediction: ReplacementForecast
    """Where the pods of ``drainable_nodes`` would go. If all nodes are blocked, it is for some or all of those."""
    usage: MeasuredUsage
    """The memory and CPU usage that this command has measured, which may be more than the daemon knows."""
    traffic_warnings: Mapping[str, str]
    """By node name, a warning about traffic that is sent to the node's address."""


def assess_drain(
    api: KubeApi, snapshot: Snapshot, requested_nodes: Sequence[Node], settings_path: str, *, dry_run: bool
) -> DrainAssessment:
    """Find out which of the nodes can be drained, and print why each other node is blocked.

    There are two passes. The first drops single nodes for their own blockers. The second checks memory for the rest
    together, so it drops all of them or none, except those whose replacement has already begun.
    """
    requested_names = names_of(requested_nodes)
    prediction = forecast_replacement(snapshot, requested_names)
    address_uses = read_address_uses(api, snapshot, requested_names)
    nodes = _without_blocked_nodes(snapshot, prediction, requested_nodes, address_uses.servers)
    # A blocked node keeps its pods and can take others, so the prediction changes whenever a node drops out.
    if nodes and len(nodes) < len(requested_nodes):
        prediction = forecast_replacement(snapshot, names_of(nodes))

    # kube-scheduler goes by requests, so it could put the evicted pods on a worker whose memory is really full. The
    # daemon prevents that by tainting such workers, but needs a moment if the first NodePool was only just created.
    if nodes and not dry_run:
        snapshot = wait_for_full_node_taints(api, snapshot, settings_path, names_of(nodes))
    usage, has_metrics_api = measure_cluster_usage(api, snapshot)
    usage = with_taint_status(api, snapshot, usage, settings_path, names_of(nodes))
    if blocked_nodes := _nodes_blocked_by_memory(snapshot, prediction, nodes, usage, has_metrics_api=has_metrics_api):
        nodes = [node for node in nodes if node not in blocked_nodes]
        if nodes:
            prediction = forecast_replacement(snapshot, names_of(nodes))
    return DrainAssessment(snapshot, nodes, prediction, usage, address_uses.traffic)


def _without_blocked_nodes(
    snapshot: Snapshot, prediction: ReplacementForecast, nodes: Sequence[Node], server_blockers: Mapping[str, str]
) -> list[Node]:
    """Return the nodes that nothing blocks. For each other node, print one message with its blockers and its price.

    A node is blocked by data on its disks, by a load balancer that could lose its pods, by a pod that cannot be
    evicted, or because it is used as a server. ``server_blockers`` has the reasons of the last kind, by node name.
    """
    blockers = list((prediction.load_balancer_blockers | prediction.data_blockers).items())
    blockers += server_blockers.items()
    for unmovable in prediction.unmovable:
        blockers.append((str(unmovable.pod.node_name), f"pod {unmovable.pod.key} {unmovable.message}"))

    cost_phrase_by_node: dict[str, str] = {}
    if blockers:
        for priced_node in status_of(snapshot).nodes:
            if priced_node.price_per_hour:
                cost_phrase_by_node[priced_node.name] = (
                    f", and costs {format_monthly(priced_node.price_per_hour)} a month"
                )

    cluster = ClusterState.of(snapshot)
    message_by_node: dict[str, UserMessage] = {}
    for name, reason in blockers:
        title = f"node {name} cannot be replaced{cost_phrase_by_node.get(name, '')}"
        message = UserMessage.of(reason, title=title, level="fail")
        message = _with_all_disposable_commands(cluster, names.NodeName(name), message)
        if name in message_by_node:
            message = _merge_messages(message_by_node[name], message)
        message_by_node[name] = message
    print_messages(message_by_node.values(), err=True)
    return [node for node in nodes if node.name not in message_by_node]


def _merge_messages(first: UserMessage, second: UserMessage) -> UserMessage:
    """Return the first message, with the explanation and the steps of the second as further steps."""
    explanation = (Instruction(second.why),) if second.why else ()
    return msgspec.structs.replace(first, steps=(*first.steps, *explanation, *second.steps))


def _with_all_disposable_commands(
    cluster: ClusterState, node_name: names.NodeName, message: UserMessage
) -> UserMessage:
    """Extend a message about pods' data so that it lists every command that is needed to unblock the node.

    These commands mark a workload as *disposable*, which allows the loss of the data in its memory, emptyDirs and
    hostPath directories. The message is returned unchanged if they would not be enough: if it suggests none of them,
    if it also suggests some other command, or if a local volume blocks the node too.
    """
    step_by_command: dict[str, Instruction] = {}
    for pod in cluster.pods_by_node.get(node_name, ()):
        if has_pod_or_host_data(cluster, pod):
            steps = split_into_instructions(str(mark_disposable_command(cluster, pod)))
            step_by_command.update({step.command: step for step in steps if step.command})

    offered_commands = {step.command for step in message.steps if step.command}
    offers_only_these_commands = bool(offered_commands) and offered_commands <= step_by_command.keys()
    volumes = cluster.local_volumes.get(node_name, ())
    has_blocking_volume = any(volume.delete_command and not volume.is_disposable for volume in volumes)
    if has_blocking_volume or not offers_only_these_commands:
        return message

    # Each step says whose data is lost, so the message's own explanation is replaced by a short one.
    explanation = (
        "Copy the data of this node's pods to network volumes or, if losing the data is acceptable, mark it as "
        "disposable."
    )
    all_steps = tuple(step_by_command[command] for command in sorted(step_by_command))
    return msgspec.structs.replace(message, why=explanation, steps=all_steps)


def _nodes_blocked_by_memory(
    snapshot: Snapshot,
    prediction: ReplacementForecast,
    nodes: Sequence[Node],
    usage: MeasuredUsage,
    *,
    has_metrics_api: bool,
) -> list[Node]:
    """Return the nodes to leave alone because pods could run out of memory after the drain, and print why.

    That happens if pods use more memory than they request, and the daemon cannot allow for it. A node whose replacement
    has already begun is never returned, because the daemon continues with it anyway.
    """
    untouched_nodes = [node for node in nodes if not is_being_replaced(node)]
    if not untouched_nodes:
        return []
    pods_at_risk = find_pods_that_could_overfill(snapshot, {node.name for node in nodes}, prediction, usage)
    if not pods_at_risk:
        return []

    steps = [
        Instruction(f"pod {pod.key}: {describe_effective_request(pod)}") for pod in pods_at_risk[:_MAX_PODS_IN_MESSAGE]
    ]
    steps.append(Instruction("Set the requests that this command recommends:", "joinery workloads"))
    cause, alternative_fix = _memory_risk_cause_and_fix(snapshot, usage, has_metrics_api=has_metrics_api)
    steps.append(alternative_fix)

    node_list = ", ".join(names_of(untouched_nodes))
    title = (
        f"node {node_list} cannot be replaced" if len(untouched_nodes) == 1 else f"nodes {node_list} cannot be replaced"
    )
    reason = f"{pluralize(len(pods_at_risk), 'pod')} could run out of memory, because {cause}"
    message = UserMessage.of(reason, title=title, level="fail")
    print_messages([msgspec.structs.replace(message, steps=tuple(steps))], err=True)
    return untouched_nodes


def _memory_risk_cause_and_fix(
    snapshot: Snapshot, usage: MeasuredUsage, *, has_metrics_api: bool
) -> tuple[str, Instruction]:
    """Return why the daemon cannot allow for the pods' real memory use, and a step that would change that."""
    knows_use_but_cannot_taint = bool(snapshot.used_memory and usage.why_untainted)
    if not snapshot.settings.count_used_memory or knows_use_but_cannot_taint:
        fix = Instruction(
            "Or let the daemon taint workers whose memory is full; see docs/workloads/memory.md. To see what the "
            "daemon needs for that:",
            "joinery check",
        )
        return f"no taint keeps evicted pods off workers whose memory is already full: {usage.why_untainted}", fix

    if has_metrics_api:
        fix = Instruction(
            "Or wait a minute for the daemon to read the pods' memory usage, and try again. If that does not help:",
            "joinery check",
        )
    else:
        fix = Instruction(
            "Or install metrics-server, so that the daemon knows the pods' memory usage; see docs/workloads/memory.md."
        )
    return "the daemon does not know the actual memory usage, which can exceed the memory requests", fix


def status_of(snapshot: Snapshot) -> StatusDocument:
    """Return what `joinery status` would show for the snapshot. It is used here for the price of each node."""
    return build_status_document(snapshot, Plan(snapshot.now), bundled_price_table(snapshot.cluster.region))


def is_being_replaced(node: Node) -> bool:
    """Return whether an earlier run of this command has labeled the fixed node."""
    return names.REPLACE_LABEL in node.meta.labels


def names_of(nodes: Sequence[Node]) -> list[str]:
    """Return the names of the nodes, in the same order."""
    return [node.name for node in nodes]
