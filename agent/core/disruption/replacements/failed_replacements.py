"""Explains why the replacement of a node has failed, and delays the next attempt.

Without a delay, the next cycle would disrupt the node again, and launch another replacement that fails. There are two
back-offs:

* The node gets one if the failure is likely to repeat.
* A gang (pods that can only start together, a PodGroup) gets one if its node has got only some of its replacements.
"""

from collections.abc import Sequence

from agent.core.lifecycle.failed_launches import has_drifted_before_initialization
from agent.core.scheduling.gangs import GANG_INCOMPLETE, gang_name, running_gangs
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.replacement_progress import failed_replacements, replacement_names_of
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import Reason


def describe_failure(cluster: ClusterState, claim: NodeClaim) -> str:
    """Return what went wrong with the first failed replacement of the NodeClaim."""
    failed_names = failed_replacements(cluster, claim)
    if not failed_names:
        return "Joinery was interrupted, such as by a restart, while launching its replacement, and will check it again"
    name = failed_names[0]
    replacement = cluster.claims_by_name.get(name)
    if replacement is None or not replacement.is_true("Initialized"):
        return f"its replacement, NodeClaim {name}, did not become a ready node"
    if replacement.meta.deleted_at is not None:
        return f"its replacement, NodeClaim {name}, is being deleted"
    return (
        f"its replacement, NodeClaim {name}, did not join its load balancer target groups in time; check the health "
        "of their targets"
    )


def backoffs_after_failures(cluster: ClusterState, failed: Sequence[tuple[NodeClaim, Node]]) -> Backoffs:
    """Return the back-offs for these old nodes, whose replacements have failed, and for their gangs."""
    backoff_by_claim: dict[str, Backoff] = {
        claim.name: _node_backoff(cluster, claim, node)
        for claim, node in failed
        if _is_failure_likely_to_repeat(cluster, claim) and not _is_sold_out(cluster, claim)
    }
    half_replaced = [node for claim, node in failed if _is_half_replaced(cluster, claim)]
    return backoffs.by_stored_key(BackoffKind.REPLACEMENT, backoff_by_claim) | _gang_backoffs(cluster, half_replaced)


def _is_failure_likely_to_repeat(cluster: ClusterState, old_claim: NodeClaim) -> bool:
    """Return whether a replacement has failed by itself, and not because of a crash or an edit to its pool."""
    for name in failed_replacements(cluster, old_claim):
        replacement = cluster.claims_by_name.get(name)
        if replacement is None:
            continue  # it was never created, because the process that planned it died
        if _is_earlier_node_being_removed(replacement, old_claim):
            continue
        if not has_drifted_before_initialization(replacement):
            return True
    return False


def _is_earlier_node_being_removed(replacement: NodeClaim, old_claim: NodeClaim) -> bool:
    """Return whether the replacement is older than the disruption, has become a node, and is now being removed.

    That happens to a node that was still starting when its pool was edited. No launch has failed.
    """
    created_at = replacement.meta.created_at
    disrupted_at = old_claim.changed_at("DisruptionReason")
    is_older = created_at is not None and disrupted_at is not None and created_at < disrupted_at
    return is_older and replacement.is_true("Initialized") and replacement.meta.deleted_at is not None


def _is_sold_out(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether every replacement of the NodeClaim failed because EC2 had no capacity.

    The node needs no back-off then: nothing was launched, and the next plan avoids those offerings. After a back-off,
    the capacity errors would have expired, and the plan would choose the same offerings again.
    """
    for name in replacement_names_of(claim):
        replacement = cluster.claims_by_name.get(name)
        if replacement is None or replacement.provider_id:
            return False
        launch_error = cluster.snapshot.in_process_state.launch_errors.get(replacement.uid)
        if launch_error is None or not launch_error.capacity:
            return False
    return True


def _node_backoff(cluster: ClusterState, claim: NodeClaim, node: Node) -> Backoff:
    """Return the node's back-off after a failed replacement. It grows with each failure."""
    kind = BackoffKind.REPLACEMENT
    previous = backoffs.find_last(cluster.snapshot, kind, claim.name)
    disrupted_at = claim.changed_at("DisruptionReason")
    # The disruption's start is stored as ``failed_at``, so that each disruption is counted only once.
    if previous is not None and previous.failed_at == disrupted_at:
        return previous  # the cancellation is only being retried, which is no further failure

    until = backoffs.end_after_failure(cluster.snapshot.now, kind, previous)
    retry = f"the next attempt is after {until:%H:%M:%S} UTC, or after you run `joinery resume`"
    reason = Reason(kind.code, f"the last replacement for node {node.name} failed; {retry}")
    return backoffs.after_failure(cluster, kind, previous, reason, pool=cluster.pool_of(claim), failed_at=disrupted_at)


def _is_half_replaced(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether some of the NodeClaim's replacements exist, and others are gone or being deleted."""
    expected = replacement_names_of(claim)
    existing = [
        name
        for name in expected
        if name in cluster.claims_by_name and cluster.claims_by_name[name].meta.deleted_at is None
    ]
    return 0 < len(existing) < len(expected)


def _gang_backoffs(cluster: ClusterState, half_replaced: list[Node]) -> Backoffs:
    """Return a new back-off for each gang on these nodes that has no active one.

    During the back-off, ``methods.partial_gangs`` removes the gang's unused replacement nodes.
    """
    snapshot = cluster.snapshot
    kind = BackoffKind.GANG_REPLACEMENT
    gangs = cluster.once(running_gangs)
    backoff_by_gang: dict[str, Backoff] = {}
    for node in half_replaced:
        for pod in cluster.pods_by_node.get(node.name, ()):
            gang = gang_name(pod)
            if gang not in gangs or backoffs.find_active(snapshot, kind, gang) is not None:
                continue
            previous = backoffs.find_last(snapshot, kind, gang)
            until = backoffs.end_after_failure(snapshot.now, kind, previous)
            message = (
                f"only some of the replacements for the nodes of gang {gang} (pods that must run together) could be "
                f"launched. Those replacements are terminated, and the gang is not moved until {until:%H:%M} UTC, or "
                "until you run `joinery resume`"
            )
            reason = Reason(GANG_INCOMPLETE, message)
            backoff_by_gang[gang] = backoffs.after_failure(cluster, kind, previous, reason, pod=pod.key)
    return backoffs.by_stored_key(kind, backoff_by_gang)
