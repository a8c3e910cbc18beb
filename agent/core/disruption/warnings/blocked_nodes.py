"""Chooses the warnings about nodes whose disruption is blocked.

Most blockers end by themselves, so a warning for each would be noise. A node gets at most one warning, the first of:

1. *Dead:* it is not ready, and its data prevents its replacement. Reported after ``_DEAD_AFTER``.
2. *Urgent:* for example, EC2's maintenance is coming, and only the user can unblock the node (``urgent_blockers``).
3. *Long blocked* or *stalled:* its removal can wait, but has waited too long (``overdue_nodes``).

Reports parse these warnings: all have the code NodeKept, and only those of the third kind have a ``Reason.quoted``.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.disruption import data_at_closing
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.warnings.overdue_nodes import long_blocked_warning, stalled_warning
from agent.core.disruption.warnings.pool_waste import waste_warnings
from agent.core.disruption.warnings.urgent_blockers import urgent_message
from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.disruption_blockers.rules.node_rules import blocked_by_annotation
from agent.core.state.cluster import ClusterState
from agent.model.plan import Notice
from agent.model.reasons import BlockedNode, Reason

_DEAD_AFTER: Final = timedelta(minutes=3)
"""A node that is not ready for this long is not just rebooting."""


class _DeadNode(NamedTuple):
    """A node that has stopped working, and whose data prevents its replacement."""

    data_blocker: DisruptionBlocker
    warn_at: datetime


def blocked_node_warnings(plan: DisruptionPlanBuilder, blocked: Sequence[BlockedNode]) -> Iterator[Notice]:
    """Yield the warnings about blocked nodes, about data in closed pools, and about each pool's waste.

    Also requests a cycle for when the warning about a dead node is due.
    """
    cluster = plan.cluster
    blocked_by_node: dict[str, list[BlockedNode]] = {}
    for entry in blocked:
        blocked_by_node.setdefault(entry.node, []).append(entry)
    for candidate in plan.candidates:
        dead_node = _dead_node(cluster, candidate)
        if dead_node is not None:
            plan.findings.recheck_times.append(dead_node.warn_at)
        if warning := _node_warning(plan, candidate, dead_node, blocked_by_node.get(candidate.node.name, [])):
            yield warning

    yield from data_at_closing.data_warnings(cluster)
    yield from waste_warnings(cluster)


def _node_warning(
    plan: DisruptionPlanBuilder, candidate: Candidate, dead_node: _DeadNode | None, blocked: Sequence[BlockedNode]
) -> Notice | None:
    """Return the node's most serious warning, or None. ``blocked`` are the plan's entries for this node."""
    cluster = plan.cluster
    node = candidate.node
    if dead_node is not None and dead_node.warn_at <= cluster.snapshot.now:
        cause = dead_node.data_blocker.message
        message = (
            f"node {node.name} is not ready. Repair its EC2 instance yourself: the node is not replaced, because "
            f"{cause}"
        )
    else:
        message = urgent_message(cluster, candidate, blocked)
    if message:
        return Notice("Node", node.name, Reason("NodeKept", message), uid=node.meta.uid)

    if node.name in plan.disrupted:
        return None
    if any(volume.is_unused for volume in cluster.local_volumes.get(node.name, ())):
        return None  # `local_data_tracking` warns about it
    if blocked_by_annotation(cluster, candidate) is not None:
        return None  # the user keeps it on purpose
    return long_blocked_warning(cluster, candidate, blocked) or stalled_warning(cluster, candidate, blocked)


def _dead_node(cluster: ClusterState, candidate: Candidate) -> _DeadNode | None:
    node = candidate.node
    if node.ready == "True" or node.ready_since is None:
        return None
    blocker = find_data_blocker(cluster, node, is_dead=True)
    instance = cluster.instance_of_claim(candidate.claim)
    is_stopped = instance is not None and instance.state == "stopped"
    if blocker is None or is_stopped:  # a stopped instance has its own warning
        return None
    unready_since = node.ready_since  # the last change of `ready`, in either direction
    return _DeadNode(blocker, warn_at=unready_since + _DEAD_AFTER)
