"""Decides which phase of its termination a deleted NodeClaim is in: drain, terminate the instance, or clean up.

No progress is stored: ``next_step`` derives it in every cycle from the NodeClaim, the Node and the instance, so the
daemon may restart at any point. An instance must not outlive its NodeClaim, or be terminated with unchecked data.

``node_steps.reconcile_deleted_claim`` calls this module only after it has found that no data blocks the deletion.
"""

from msgspec.structs import replace

from agent.core.draining.drain_steps import DrainPlanner
from agent.core.draining.termination.cleanup import clean_up_step, remove_finalizer_step
from agent.core.draining.termination.drained_nodes import step_after_drain, terminate_action
from agent.core.draining.termination.node_drain import drain_step
from agent.core.lifecycle import orphaned_instances
from agent.core.lifecycle.nodeclaim_launch import stored_launch_request_of
from agent.core.lifecycle.nodeclaims import MISSED_LISTINGS_UNTIL_GONE, lost_tags_notice
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.state.data_records import recorded_data
from agent.core.state.disruption_policies import POOL_DELETED
from agent.core.state.removals import disruption_of
from agent.model import names
from agent.model.ec2 import Instance
from agent.model.kubernetes import Node, NodeClaim

EMPTY_LISTINGS_AFTER_UNANSWERED_LAUNCH = 2
"""How many EC2 listings must show no instance before a NodeClaim whose launch got no response is removed."""


def next_step(cluster: ClusterState, claim: NodeClaim, drains: DrainPlanner | None = None) -> ReconcileResult:
    """Return the next termination step of a NodeClaim with a deletionTimestamp. An empty step means wait.

    A step without a ``cordon_request`` leaves the node's cordon as it is.
    """
    if cluster.snapshot.instances is None or names.TERMINATION_FINALIZER not in claim.meta.finalizers:
        return ReconcileResult()  # EC2 cannot be read, or Joinery is done with the NodeClaim
    drains = drains or DrainPlanner(cluster, SchedulingResult())
    instance = cluster.instance_of_claim(claim)
    node = _worker_node(cluster, claim)

    untagged_instance = cluster.untagged_instance_of(claim)
    if untagged_instance is not None:
        # Joinery terminates only instances that have its tags. The node is still drained, and the user is warned.
        step = ReconcileResult()
        if node is not None:
            step = drain_step(cluster, drains, claim, node) or step
        return replace(step, notices=(lost_tags_notice(cluster, claim, untagged_instance),))

    if not cluster.is_instance_listed(claim) and not is_surely_absent(cluster, claim):
        return ReconcileResult()  # EC2's listing may lag behind, and the instance must not outlive its NodeClaim
    if instance is None or not instance.alive:
        return clean_up_step(cluster, claim, node, instance)
    if _may_have_unchecked_data(cluster, claim, instance):
        # Leave the instance running. Another NodeClaim owns it, or it becomes an orphan, which is adopted or reported.
        return remove_finalizer_step(claim)
    if node is None or instance.state == "stopped":
        return ReconcileResult((terminate_action(cluster, claim, instance),))  # no pod runs there

    drain = drains.by_node[node.name]
    unfinished_drain_step = drain_step(cluster, drains, claim, node)
    if unfinished_drain_step is not None:
        return unfinished_drain_step
    return step_after_drain(cluster, claim, drain, instance)


def _worker_node(cluster: ClusterState, claim: NodeClaim) -> Node | None:
    """Return the NodeClaim's node, or None if it has none or that is a control-plane node, which is never touched."""
    node = cluster.node_of(claim)
    return None if node is None or node.is_control_plane else node


def is_surely_absent(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether it is certain that the NodeClaim has no instance. Call this only if EC2 lists none for it.

    It is certain if no launch was requested, or if EC2 rejected the launch. Otherwise the instance must be missing from
    several listings, because these lag behind.
    """
    empty_listings = cluster.snapshot.in_process_state.missed_listings.get(claim.uid, 0)
    if claim.provider_id is not None:
        return empty_listings >= MISSED_LISTINGS_UNTIL_GONE
    launch_request = stored_launch_request_of(claim)
    if launch_request is None:
        return True  # a request is stored on the NodeClaim before it is sent
    last_error = cluster.snapshot.in_process_state.launch_errors.get(claim.uid)
    if last_error is not None and last_error.attempt == launch_request.attempt:
        return True  # EC2 rejected every earlier attempt too, or this one would not have been made
    return empty_listings >= EMPTY_LISTINGS_AFTER_UNANSWERED_LAUNCH


def _may_have_unchecked_data(cluster: ClusterState, claim: NodeClaim, instance: Instance) -> bool:
    """Return whether the instance may have data that no check has seen, because the NodeClaim is not linked to it."""
    # A restored NodeClaim lacks its provider ID at first, and a tool may remove or overwrite that of any NodeClaim.
    if cluster.node_of(claim) is None and orphaned_instances.worker_node_of(cluster, instance) is not None:
        return True
    # An adopted instance with data may not have rejoined yet. The user may delete it, but the garbage collector, which
    # deletes the NodeClaims of a deleted NodePool, may not.
    disruption = disruption_of(cluster, claim)
    is_garbage_collected = disruption is not None and disruption.reason.code == POOL_DELETED
    return is_garbage_collected and not claim.node_name and bool(recorded_data(claim))
