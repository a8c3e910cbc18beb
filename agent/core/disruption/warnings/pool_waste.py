"""Warns once for each NodePool whose blocked consolidation wastes much money. ``blocked_savings`` measures that.

Reports parse the warning: it has the code NodeKept, and its title as ``Reason.quoted``.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from agent.core.disruption.blocked_savings import find_wasteful_nodes, reported_waste_per_hour, waste_by_pool
from agent.core.disruption.blocking_workloads import (
    ACCEPT_DOWNTIME,
    CAUSES_WITH_PRINTED_EDITS,
    PRINT_EDITS_COMMAND,
    find_blocking_workloads,
)
from agent.core.disruption.methods.underutilization import UnderutilizationMethod
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.state.cluster import ClusterState
from agent.model.commands import protect_nodes
from agent.model.inputs.observations import BlockedSavings
from agent.model.messages.quoting import shell_quote
from agent.model.plan import Notice
from agent.model.reasons import Reason, format_monthly_price, pluralize

_MAX_NODES_IN_COMMAND: Final = 5
_MAX_NODES_ANALYZED: Final = 100
"""The waste warning is rebuilt in every cycle, so it analyzes the workloads of only this many nodes."""


def waste_warnings(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each pool whose waste is worth reporting."""
    for waste in cluster.once(waste_by_pool).values():
        if waste.is_reported and (blocked_nodes := find_wasteful_nodes(cluster, waste)):
            yield _waste_warning(cluster, waste, blocked_nodes)


def _waste_warning(
    cluster: ClusterState, waste: BlockedSavings, blocked_nodes: Sequence[tuple[Candidate, DisruptionBlocker]]
) -> Notice:
    """Return the warning about a pool's waste: the amount, the fix for each workload, then those for the whole pool.

    ``blocked_nodes`` are the wasteful nodes with their blockers, the worst first.
    """
    nodes = [candidate for candidate, _ in blocked_nodes]
    pool = nodes[0].pool
    wasted_per_hour = reported_waste_per_hour(nodes, waste)
    title = (
        f"NodePool {pool.name} wastes about {format_monthly_price(wasted_per_hour)} on {pluralize(len(nodes), 'node')}"
    )
    subject = f"node {nodes[0].node.name}" if len(nodes) == 1 else "these nodes"
    sentences = [f"{title}; Joinery could save that by consolidating {subject}, but is blocked"]
    sentences.append(f"Its blocked nodes cost {format_monthly_price(sum(node.price for node in nodes))} in total")

    workloads = find_blocking_workloads(cluster, nodes[:_MAX_NODES_ANALYZED])
    sentences += workloads.explain()
    if len(nodes) > _MAX_NODES_ANALYZED:
        sentences.append(
            f"These are the workloads of the {_MAX_NODES_ANALYZED} most wasteful nodes. To see all: `joinery cost`"
        )
    if not CAUSES_WITH_PRINTED_EDITS.isdisjoint(workloads.by_cause):
        sentences.append(f"To print the suggested workload changes: `{PRINT_EDITS_COMMAND}`")
    # Of the blockers that the list of workloads leaves out, show the worst node's.
    for candidate, blocker in blocked_nodes:
        if not _is_listed_as_workload(blocker):
            sentences.append(f"Node {candidate.node.name} is kept: {blocker.message}")
            break

    if waste.is_from_jobs:
        sentences.append(
            "To keep Job pods from holding up the removal of large nodes, give Jobs and CI runners a tainted NodePool "
            "of their own"
        )
    if workloads.downtime_pools:
        sentences.append(f"As a last resort, {ACCEPT_DOWNTIME}: {workloads.downtime_command}")
    if len(nodes) > 1:
        sentences.append(f"For details on each node: `joinery explain nodepool/{shell_quote(pool.name)}`")
    worst_node_names = [candidate.node.name for candidate in nodes[:_MAX_NODES_IN_COMMAND]]
    kept = "the node" if len(nodes) == 1 else pluralize(len(worst_node_names), "node")
    sentences.append(
        f"To stop consolidating and updating {kept} and silence this warning: {protect_nodes(*worst_node_names)}"
    )

    reason = Reason("NodeKept", ". ".join(sentences), quoted=Reason(UnderutilizationMethod.reason, title))
    return Notice("NodePool", pool.name, reason, uid=pool.meta.uid, wasted_nano_usd=wasted_per_hour)


def _is_listed_as_workload(blocker: DisruptionBlocker) -> bool:
    """Return whether ``find_blocking_workloads`` covers the blocker. It lists the pods that would stay forever.

    So it leaves out what no pod causes, such as a volume that no pod uses, and pods that only have to finish.
    """
    return blocker.cause is not None and blocker.kind is not BlockerKind.WORK
