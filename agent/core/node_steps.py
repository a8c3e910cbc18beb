"""Chooses the next step for one NodeClaim or node, without removing a node that has data.

``lifecycle`` and ``draining`` say what would normally happen next. If that would lose data, the user gets a warning
instead. A *fixed worker* is a node that Joinery did not launch. It has no NodeClaim.

``existing_nodes`` calls one of the three public functions for each NodeClaim, and for each fixed worker to be drained.

Each check for data applies the same rules (``find_data_blockers``). The checks differ in what there is left to lose:

* ``find_data_blocker``: the pods may still run, so data that ends with a pod, as in its memory, counts too.
* The same with ``is_dead``: the instance is stopped, so only data on its disks counts.
* ``find_deletion_blocker``: chooses between those two by the instance's state. It also lets a deletion go ahead if the
  instance is gone, EC2 takes it anyway, or the user has agreed to lose the data.
"""

from msgspec.structs import replace

from agent.core.disruption import deleted_nodes_with_data
from agent.core.disruption.deleted_nodeclaims import annotate_wait_for_data, find_deletion_blocker
from agent.core.disruption.returning_nodes import release_if_superseded, return_to_pool
from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.disruption_blockers.rules.node_rules import do_not_repair_blocker
from agent.core.draining import dead_nodes, fixed_workers
from agent.core.draining.drain_steps import DrainPlanner
from agent.core.draining.termination import phases as termination_phases
from agent.core.lifecycle import nodeclaims
from agent.core.lifecycle.cordoning.cordon_requests import request_uncordon
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.state.cluster import ClusterState
from agent.core.state.drained_workers import is_drained_fixed_worker
from agent.core.state.node_health import UNHEALTHY
from agent.model.actions import DeleteClaim
from agent.model.commands import delete_node_command
from agent.model.kubernetes import Node, NodeClaim
from agent.model.plan import Notice
from agent.model.reasons import Reason


def reconcile_claim(cluster: ClusterState, claim: NodeClaim) -> ReconcileResult:
    """Return the next step of a NodeClaim that is not deleted.

    A stopped or unhealthy instance is normally replaced. If its node has data, the user gets a warning instead.
    """
    node = cluster.node_of(claim)
    # A deleted Node needs no data check here: its NodeClaim is deleted next, and ``reconcile_deleted_claim`` checks.
    live_node = node if node is not None and node.meta.deleted_at is None else None

    # This must come first, because ``nodeclaims`` deletes the NodeClaim of a stopped instance.
    if live_node is not None and (warning := _retain_stopped_node(cluster, claim, live_node)) is not None:
        return warning

    # A test node, such as that of `joinery try`, has a lifecycle of its own.
    result = (
        nodeclaims.next_test_node_step(cluster, claim) if claim.is_test_node else nodeclaims.next_step(cluster, claim)
    )
    if live_node is not None and (warning := _retain_unhealthy_node(cluster, live_node, result)) is not None:
        return warning

    # The instance failed an EC2 status check but is not being replaced, so its pods without data must run elsewhere.
    if claim.uid in cluster.snapshot.in_process_state.failed_checks and not claim.is_being_removed:
        return replace(result, actions=(*result.actions, *dead_nodes.evict_stateless_pods(cluster, claim)))
    return result


def _retain_stopped_node(cluster: ClusterState, claim: NodeClaim, node: Node) -> ReconcileResult | None:
    """Return a warning, and evictions of the pods without data, if the instance is stopped and must stay; else None."""
    if not _is_stopped(cluster, claim) or (blocker := _blocker_of_stopped_instance(cluster, claim, node)) is None:
        return None
    message = (
        f"the instance of node {node.name} is stopped. Start the instance again. Joinery does not replace the node"
    )
    warning = _warn_node_not_removed(node, message, blocker)
    return replace(warning, actions=dead_nodes.evict_stateless_pods(cluster, claim))


def _retain_unhealthy_node(cluster: ClusterState, node: Node, step: ReconcileResult) -> ReconcileResult | None:
    """Return a warning if the step deletes a node with data for bad health, else None. Other deletions go ahead."""
    deletion_reasons = [action.reason for action in step.actions if isinstance(action, DeleteClaim)]
    health_problems = [reason for reason in deletion_reasons if reason.code == UNHEALTHY]
    if not health_problems or (blocker := find_data_blocker(cluster, node)) is None:
        return None
    message = f"{health_problems[0].message}. Fix its instance: Joinery does not replace it"
    return _warn_node_not_removed(node, message, blocker)


def _is_stopped(cluster: ClusterState, claim: NodeClaim) -> bool:
    instance = cluster.instance_of_claim(claim)
    return instance is not None and instance.state == "stopped"


def _blocker_of_stopped_instance(cluster: ClusterState, claim: NodeClaim, node: Node) -> DisruptionBlocker | None:
    """Return what blocks replacing a stopped instance: its data, or do-not-repair (as for a post-mortem), or None."""
    data_blocker = find_data_blocker(cluster, node, is_dead=True)
    if data_blocker is not None:
        return data_blocker
    repair_blocker = do_not_repair_blocker(claim, node)
    if repair_blocker is None:
        return None
    message = f"{repair_blocker.message}; to remove the node anyway: {delete_node_command('nodeclaim', claim.name)}"
    return replace(repair_blocker, message=message)


def reconcile_deleted_claim(cluster: ClusterState, drains: DrainPlanner, claim: NodeClaim) -> ReconcileResult:
    """Return the next step of a deleted NodeClaim: its node returns to the pool, is kept for its data, or drains."""
    return (
        # A deletion cannot be undone, so a node that returns gets a new NodeClaim, which then supersedes this one.
        return_to_pool(cluster, claim)
        or release_if_superseded(cluster, claim)
        or _wait_for_data(cluster, drains, claim)
        or _end_wait_for_data(cluster, claim)
        or termination_phases.next_step(cluster, claim, drains)
    )


def _wait_for_data(cluster: ClusterState, drains: DrainPlanner, claim: NodeClaim) -> ReconcileResult | None:
    """Return the step of a deleted NodeClaim whose node is kept for its data, or None if nothing blocks its drain."""
    node = cluster.node_of(claim)
    if node is None or (blocker := find_deletion_blocker(cluster, claim)) is None:
        return None
    message = _blocked_deletion_message(cluster, claim, node)
    # If the Node object is deleted too, its pods without data are drained meanwhile.
    partial_drain = deleted_nodes_with_data.next_step(cluster, drains, claim, node)
    actions = (
        *annotate_wait_for_data(cluster, claim, is_blocked=True),
        *dead_nodes.evict_stateless_pods(cluster, claim),
        *partial_drain.actions,
    )
    warning = _warn_node_not_removed(node, message, blocker)
    return replace(warning, actions=actions, next_at=partial_drain.next_at, cordon_request=partial_drain.cordon_request)


def _end_wait_for_data(cluster: ClusterState, claim: NodeClaim) -> ReconcileResult | None:
    """Return the step that records the end of a wait for data, from which terminationGracePeriod counts; else None."""
    annotation_updates = annotate_wait_for_data(cluster, claim, is_blocked=False)
    return ReconcileResult(annotation_updates) if annotation_updates else None


def _blocked_deletion_message(cluster: ClusterState, claim: NodeClaim, node: Node) -> str:
    """Return the start of the warning that a node is not removed, although it or its NodeClaim is deleted."""
    stopped_suffix = " and its instance is stopped" if _is_stopped(cluster, claim) else ""

    is_pool_deleted = claim.pool is not None and cluster.pool_of(claim) is None
    if is_pool_deleted and node.meta.deleted_at is None:
        # A GitOps tool may have pruned the pool by mistake. Discarding the data would then be the wrong fix.
        advice = "if that was a mistake, apply the NodePool and its EC2NodeClass again"
        return f"NodePool {claim.pool} was deleted; {advice}. Its node {node.name} is not removed{stopped_suffix}"

    deleted_object = "its NodeClaim" if node.meta.deleted_at is None else "it"
    return f"node {node.name} is not removed although {deleted_object} is deleted{stopped_suffix}"


def drain_fixed_worker(cluster: ClusterState, drains: DrainPlanner, node: Node) -> ReconcileResult:
    """Return the next step in the drain of a fixed worker. If data blocks the drain, warn and uncordon the node."""
    blocker = find_data_blocker(cluster, node)
    if blocker is None:
        return fixed_workers.next_step(cluster, drains, node)

    warning = _warn_node_not_removed(node, f"node {node.name} is not drained", blocker)
    if is_drained_fixed_worker(node):
        return warning  # It was already reported as safe to terminate, so it stays cordoned.
    return replace(warning, cordon_request=request_uncordon(warning.notices[0].reason))


def _warn_node_not_removed(node: Node, message: str, blocker: DisruptionBlocker) -> ReconcileResult:
    """Return a result without actions, whose only notice is the message followed by the blocker's explanation."""
    reason = Reason("NodeKept", f"{message}, because {blocker.message}")
    return ReconcileResult(notices=(Notice("Node", node.name, reason, uid=node.meta.uid),))
