"""Follows up on disruptions that wait for replacement nodes.

A disruption takes several cycles. The first one taints the old node, launches the replacements and records their names
on the old NodeClaim, so that any process can continue. It also sets the NodeClaim's condition DisruptionReason, whose
time is the start of the disruption. In each later cycle, this module decides between three outcomes:

* The replacements are ready: delete the old NodeClaim, which starts the drain.
* A replacement has failed, or something now blocks the node: cancel the disruption. After a failure, also back off.
* Otherwise: keep waiting.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from agent.core.disruption.replacements.failed_replacements import backoffs_after_failures, describe_failure
from agent.core.disruption.replacements.late_blockers import find_late_blockers
from agent.core.disruption_blockers.candidates import Candidate, as_candidate
from agent.core.disruption_blockers.override_deadlines import DRAIN_LEAD_TIME
from agent.core.disruption_blockers.shortened_drains import drain_deadline
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.core.state.removals import disruption_of
from agent.core.state.replacement_progress import (
    is_disruption_cancelled,
    is_ready_to_take_over,
    is_repair_vetoed,
    replacement_names_of,
)
from agent.model.actions import DisruptNode, UndisruptNode, object_ref
from agent.model.kubernetes import Node, NodeClaim
from agent.model.names import PoolName
from agent.model.reasons import Reason


class ReplacementProgress(msgspec.Struct, frozen=True):
    """The next actions for the disruptions that earlier cycles began."""

    actions: tuple[DisruptNode | UndisruptNode, ...] = ()
    backoffs: Backoffs = {}
    """The back-offs that start in this cycle, because replacements have failed."""


class _ReplacedNode(NamedTuple):
    """A node that no longer has to wait for its replacements."""

    claim: NodeClaim
    node: Node
    reason: Reason
    candidate: Candidate | None
    """The node as the blocking rules take it. None if they do not apply: it is interrupted, or its pool is gone."""


def continue_disruptions(cluster: ClusterState) -> ReplacementProgress:
    """Return the actions that drain nodes whose replacements are ready, and those that cancel disruptions."""
    cancellations: list[UndisruptNode] = []
    failed: list[tuple[NodeClaim, Node]] = []
    replaced: list[_ReplacedNode] = []
    for claim, node in _nodes_to_examine(cluster):
        disruption = disruption_of(cluster, claim)
        must_cancel = is_disruption_cancelled(cluster, claim)
        if must_cancel and disruption is None:
            # A crash came between tainting the node and recording the disruption on its NodeClaim.
            explanation = "stays in service: Joinery removes the taint that an unfinished disruption left on it"
            cancellations.append(_cancel(claim, node, explanation))
        elif must_cancel and is_repair_vetoed(cluster, claim):
            cancellations.append(_cancel(claim, node, "is not removed: it is annotated karpenter.sh/do-not-repair"))
        elif must_cancel:
            cancellations.append(_cancel(claim, node, f"is not removed: {describe_failure(cluster, claim)}"))
            failed.append((claim, node))
        elif disruption is not None and _is_done_waiting(cluster, claim, disruption):
            replaced.append(_ReplacedNode(claim, node, disruption.reason, _blockable_candidate(cluster, claim, node)))

    actions = (*cancellations, *_drain_unless_blocked(cluster, replaced))
    return ReplacementProgress(actions, backoffs_after_failures(cluster, failed))


def _nodes_to_examine(cluster: ClusterState) -> Iterator[tuple[NodeClaim, Node]]:
    """Yield the nodes that are not draining yet, and whose NodeClaim has no action in progress."""
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is not None and claim.meta.deleted_at is None and claim.name not in cluster.snapshot.busy:
            yield claim, node


def _is_done_waiting(cluster: ClusterState, claim: NodeClaim, disruption: NodeDisruption) -> bool:
    """Return whether all replacements are ready, or there is no time left to wait for them."""
    is_deadline_near = disruption.deadline is not None and disruption.deadline - cluster.snapshot.now <= DRAIN_LEAD_TIME
    if claim.interruption is not None or is_deadline_near:
        return True
    # They all exist, because a missing one cancels the disruption.
    replacements = (cluster.claims_by_name[name] for name in replacement_names_of(claim))
    return all(is_ready_to_take_over(cluster, replacement, claim) for replacement in replacements)


def _blockable_candidate(cluster: ClusterState, claim: NodeClaim, node: Node) -> Candidate | None:
    pool = cluster.pool_of(claim)
    if pool is None or claim.interruption is not None:
        return None
    return as_candidate(cluster, claim, node, pool)


def _drain_unless_blocked(
    cluster: ClusterState, replaced: Sequence[_ReplacedNode]
) -> Iterator[DisruptNode | UndisruptNode]:
    """Yield each node's drain, or its cancellation if it is blocked now, or nothing if that blocker may end soon."""
    blockable = [(entry.candidate, entry.reason.code) for entry in replaced if entry.candidate is not None]
    blockers = find_late_blockers(cluster, blockable)
    for entry in replaced:
        blocker = blockers.get(entry.claim.name)
        if blocker is None:
            yield _drain(cluster, entry)
        elif not blocker.may_end_soon:
            yield _cancel(entry.claim, entry.node, f"is not removed: {blocker.message}")


def _drain(cluster: ClusterState, replaced: _ReplacedNode) -> DisruptNode:
    """Return the action that deletes the NodeClaim: a ``DisruptNode`` that has no replacement to wait for."""
    claim, node, reason, candidate = replaced
    deadline = drain_deadline(cluster, candidate, reason.code) if candidate is not None else None
    pool_name = claim.pool or PoolName("")
    return DisruptNode(reason, object_ref(claim.meta), object_ref(node.meta), pool_name, deadline=deadline)


def _cancel(claim: NodeClaim, node: Node, explanation: str) -> UndisruptNode:
    reason = Reason("DisruptionBlocked", f"node {node.name} {explanation}")
    return UndisruptNode(reason=reason, node=object_ref(node.meta), claim=object_ref(claim.meta))
