"""Tells the user which pods a node has to finish before its disruption, and until when it waits for them."""

from collections.abc import Iterable, Sequence

from agent.core.disruption.waiting_for_jobs.finishing_nodes import FinishingNode
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.delay_warnings import describe_unfinished_work
from agent.core.state.disruption_policies import policy_of
from agent.model.reasons import BlockedNode, ReasonCode


def awaited_pod_entries(finishing: Iterable[FinishingNode], blocked: Sequence[BlockedNode]) -> dict[str, BlockedNode]:
    """Return an entry for the plan's list of blocked nodes for each node that awaits pods, by node name.

    A node's deadline comes from its first entry in ``blocked`` that has one and is about unfinished work.
    """
    deadline_entries: dict[str, BlockedNode] = {}
    for entry in blocked:
        if entry.kind == BlockerKind.WORK and entry.until is not None:
            deadline_entries.setdefault(entry.node, entry)
    return {
        candidate.node.name: _waiting_entry(candidate, reason, deadline_entries.get(candidate.node.name))
        for candidate, reason in finishing
        if candidate.pods_to_wait_for
    }


def _waiting_entry(candidate: Candidate, reason: ReasonCode, deadline_entry: BlockedNode | None) -> BlockedNode:
    """Return the plan's entry for a tainted node. ``deadline_entry`` says when the wait ends, if it has a deadline."""
    message = f"it {describe_unfinished_work(candidate.pods_to_wait_for)}; until then it accepts no new pods"
    until = None
    if deadline_entry is not None:
        until = deadline_entry.until
        policy = policy_of(deadline_entry.reason)
        deadline_name = "EC2's scheduled maintenance" if policy.ec2_deadline is not None else policy.deadline_name
        message += (
            f"; because of {deadline_name}, the drain can begin anyway at {until:%Y-%m-%d %H:%M} UTC, even if pods "
            "have not finished"
        )
    return BlockedNode(
        candidate.node.name, reason, f"Pod {candidate.pods_to_wait_for[0].key}", message, until, BlockerKind.WORK
    )
