"""Combines the results of a decision's steps into a ``Plan``: the last step of ``decide``.

Each part runs behind the ``barrier``. If a ``guard`` block raises, its variables keep the values that were assigned
before it. If the function of a ``run`` raises, the result is the fallback value: the second argument.

*Stored state* is kept in a ConfigMap. *In-process state* is lost when the daemon restarts.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from agent.core import state_in_configmap
from agent.core.disruption import colocation_notes
from agent.core.disruption.blocked_savings import waste_by_pool
from agent.core.disruption.disrupt import DisruptionPlan
from agent.core.disruption.separation.steps import separation_actions
from agent.core.disruption_blockers.failed_moves import (
    backoffs_for_pending_pods,
    backoffs_for_unused_nodes,
    evicted_requests,
)
from agent.core.draining import full_node_taints
from agent.core.draining.crowded_out.detection import find_crowded_out_pods
from agent.core.draining.crowded_out.eviction import evict_killed_pods
from agent.core.draining.crowded_out.planning import consolidation_backoffs
from agent.core.draining.load_balancers import exclusion
from agent.core.draining.memory_leaks import failures_with_leak_advice, leak_records
from agent.core.draining.rollbacks import rollback_steps
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.existing_nodes import ExistingResult
from agent.core.lifecycle.cordoning import cordons
from agent.core.lifecycle.launch_backoff.delayed_pods import next_backoff_end
from agent.core.lifecycle.scheduler_disagreements.unbound_pods import UnboundPods, track_unbound_pods
from agent.core.lifecycle.uncordoning import with_nominations
from agent.core.provisioning import capacity_buffers, node_overlays
from agent.core.provisioning.fair_shares import with_launch_order
from agent.core.provisioning.image_baking import BakingPlan, plan_baking, with_baked_images
from agent.core.provisioning.launch_drafts.fleet_overrides import with_fleet_overrides
from agent.core.provisioning.provisioner import ProvisioningResult
from agent.core.provisioning.provisioning_request_status import ProvisioningRequestUpdates, plan_request_updates
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonReason
from agent.core.verification import PlanInvalid
from agent.model import names
from agent.model.actions import Action, DeleteClaim, DisruptNode
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.names import ClaimName, PodKey
from agent.model.plan import FleetPrice, InternalError, Notice, Plan
from agent.model.reasons import Reason, SchedulingFailure


def assemble_plan(
    observed: Snapshot,
    cluster: ClusterState,
    existing: ExistingResult,
    provisioned: ProvisioningResult,
    disrupted: DisruptionPlan,
    barrier: ExceptionBarrier,
) -> Plan:
    """Derive what follows from the placements, such as nominations and statuses, and put all results into the plan.

    Args:
        observed: The snapshot as ``decide`` received it, so its stored state is what the ConfigMap really has.
        cluster: That snapshot as prepared for the decision, and with this plan's NodeClaim deletions applied.
        existing: The steps of the existing NodeClaims and nodes, including their drains.
        provisioned: The result of scheduling, before any disruption was added.
        disrupted: The new disruptions. Its ``scheduled`` is the final scheduling result.
        barrier: Has the errors of the earlier steps, and gets those of this one.
    """
    # Pods of disrupted nodes may share a new node with pending pods, so this result has the launches for both.
    scheduled = disrupted.scheduled

    unbound = barrier.run("pods that are not bound", UnboundPods(), track_unbound_pods, cluster, scheduled.placements)
    request_updates = barrier.run(
        "ProvisioningRequests", ProvisioningRequestUpdates(), plan_request_updates, cluster, scheduled
    )
    # A baked image is an AMI that Joinery prepares in advance, so that nodes start faster.
    baking = barrier.run("baking", BakingPlan(), plan_baking, cluster, scheduled)

    actions = (*_actions_in_order(cluster, existing, provisioned, disrupted, barrier), *request_updates.actions)
    with barrier.guard("nominations"):
        actions = with_nominations(cluster, actions, scheduled.placements)
    with barrier.guard("baked images"):
        actions = with_baked_images(cluster, baking, actions)  # also appends baking's own actions

    observations = _with_observations(existing.in_process_state, observed, cluster, barrier)
    pod_backoffs = _backoffs_for_harmed_pods(cluster, observations, barrier)
    scheduling_failures = scheduled.failures
    with barrier.guard("unschedulable pods that leak memory"):
        scheduling_failures = failures_with_leak_advice(cluster.snapshot, provisioned.pods, scheduled.failures)
    replacement_backoffs: Backoffs = barrier.run(
        "replacements that stayed empty", {}, backoffs_for_unused_nodes, cluster
    )
    notes = barrier.run("notes about replicas on one node", (), colocation_notes.status_notes, cluster)

    # For an equal key, the later back-off wins.
    backoffs = (
        existing.stored_state.backoffs
        | provisioned.backoffs
        | disrupted.backoffs
        | unbound.new_backoffs
        | pod_backoffs
        | replacement_backoffs
    )
    stored_state = replace(existing.stored_state, backoffs=backoffs)
    in_process_state = replace(
        observations,
        unconsolidatable=disrupted.unconsolidatable,
        unused_images=baking.unused_images,
        unbound_placements=unbound.waiting,
        state_being_stored=state_in_configmap.state_to_write(observed.configmap.stored, stored_state),
    )
    recheck_times = [
        *existing.recheck_times,
        scheduled.next_at,
        disrupted.next_at,
        unbound.next_at,
        request_updates.next_at,
        baking.next_at,
        next_backoff_end(cluster, stored_state),
    ]
    bugs = (*observed.internal_errors, *barrier.bugs)  # after the last guard, or its error would be lost
    return Plan(
        now=observed.now,
        actions=actions,
        placements=scheduled.placements,
        scheduling_failures=_with_failures_from_bugs(scheduling_failures, bugs),
        placeholders={pod.key: pod.placeholder_for for pod in provisioned.pods if pod.placeholder_for is not None},
        blocked=disrupted.blocked,
        consolidatable=disrupted.consolidatable,
        excluded_target_nodes=disrupted.excluded_targets,
        notices=(*_pause_notices(observed), *existing.notices, *provisioned.notices, *disrupted.notices),
        internal_errors=bugs,
        stored=stored_state,
        price=_plan_price(existing.prices, actions, scheduled),
        in_process_state=in_process_state,
        next_at=min((time for time in recheck_times if time is not None), default=None),
        colocation_notes=notes,
    )


def _actions_in_order(
    cluster: ClusterState,
    existing: ExistingResult,
    provisioned: ProvisioningResult,
    disrupted: DisruptionPlan,
    barrier: ExceptionBarrier,
) -> list[Action]:
    """Return the actions in this order: cordons, steps of existing nodes, launches, disruptions, statuses."""
    cordon_requests = {**existing.cordon_requests, **disrupted.cordon_requests}
    with barrier.guard("pod rollbacks"):
        cordon_requests[CordonReason.ROLLBACK] = rollback_steps.rollback_cordons(cluster)
    actions: list[Action] = []
    with barrier.guard("cordons"):
        actions += cordons.plan_cordon_writes(cluster, cordon_requests)
    actions += existing.actions

    launches = disrupted.scheduled.launches
    with barrier.guard("the launch order"):
        launches = with_launch_order(launches, provisioned.pods)
    with barrier.guard("offerings of launches"):
        actions += with_fleet_overrides(cluster, launches)

    disruptions: Sequence[Action] = disrupted.actions
    with barrier.guard("load balancers"):
        disruptions = exclusion.with_exclusion_deferred(cluster, disrupted.actions)
    actions += disruptions
    with barrier.guard("nodes that are short of memory"):
        taint_changes = full_node_taints.update_taints(cluster, disrupted.scheduled.placements)
        actions += [*taint_changes, *evict_killed_pods(cluster, disrupted.scheduled)]
    with barrier.guard("replicas on one node"):
        actions += separation_actions(cluster, disrupted.separation)

    actions += existing.deferred_writes
    with barrier.guard("statuses of NodeOverlays"):
        actions += node_overlays.plan_status_updates(cluster)
    with barrier.guard("statuses of CapacityBuffers"):
        actions += capacity_buffers.plan_status_updates(cluster, disrupted.scheduled)
    return actions


def _with_observations(
    state: InProcessState, observed: Snapshot, cluster: ClusterState, barrier: ExceptionBarrier
) -> InProcessState:
    """Return the state with the evictions and blocked savings that this snapshot shows, and later ones may not."""
    # The last cycle's values, in case a block below raises.
    state = replace(
        state,
        evicted_requests=observed.in_process_state.evicted_requests,
        blocked_savings=observed.in_process_state.blocked_savings,
    )
    with barrier.guard("pods that were evicted"):
        state = replace(state, evicted_requests=evicted_requests(cluster))
    with barrier.guard("pods that run out of memory"):
        state = replace(state, out_of_memory_pods=cluster.once(find_crowded_out_pods))
    with barrier.guard("waste"):
        state = replace(state, blocked_savings=cluster.once(waste_by_pool))
    return state


def _backoffs_for_harmed_pods(cluster: ClusterState, state: InProcessState, barrier: ExceptionBarrier) -> Backoffs:
    """Return the back-offs for pods that failed to move, or that ran out of memory."""
    backoffs: Backoffs = {}
    with barrier.guard("failed rescheduling"):
        backoffs |= backoffs_for_pending_pods(cluster, state.evicted_requests)
    with barrier.guard("pods that ran out of memory"):
        backoffs |= consolidation_backoffs(cluster) | leak_records(cluster.snapshot)
    return backoffs


def _with_failures_from_bugs(
    failures: Iterable[SchedulingFailure], bugs: Iterable[InternalError]
) -> tuple[SchedulingFailure, ...]:
    """Return the scheduling failures, with the bug as the only reason for each pod that a bug left without a node."""
    reason_by_pod: dict[PodKey, Reason] = {}
    for bug in bugs:
        if bug.error == PlanInvalid.__name__:
            problem = "the plan for this pod is inconsistent"
        else:
            problem = f"the code for {bug.part} has failed"
        reason = Reason("PlanFault", f"{problem}, which is a bug in Joinery ({bug.message})")
        reason_by_pod |= dict.fromkeys(bug.pods, reason)

    result = [failure for failure in failures if failure.pod not in reason_by_pod]
    for pod in sorted(reason_by_pod):
        # A failure lists its reasons by NodePool name. This reason belongs to no pool.
        result.append(SchedulingFailure(pod, (("", reason_by_pod[pod]),)))
    return tuple(result)


def _pause_notices(snapshot: Snapshot) -> tuple[Notice, ...]:
    """Return a notice if Joinery is paused, so that users see why their pods wait. Otherwise return nothing."""
    if not snapshot.configmap.paused:
        return ()
    message = (
        "paused: no more nodes are launched or disrupted until `joinery resume`; operations in progress will finish"
    )
    return (Notice("Namespace", names.NAMESPACE, Reason("Paused", message), namespace=names.NAMESPACE),)


def _plan_price(prices: Mapping[ClaimName, int], actions: Iterable[Action], scheduled: SchedulingResult) -> FleetPrice:
    """Return the hourly price of all NodeClaims before the plan and after it, and a lower bound for the latter."""
    removed_claims = {action.claim.name for action in actions if isinstance(action, DisruptNode | DeleteClaim)}
    remaining_price = sum(price for name, price in prices.items() if name not in removed_claims)
    return FleetPrice(
        before=sum(prices.values()),
        after=remaining_price + scheduled.price_nano_usd,
        lower_bound=remaining_price + scheduled.lower_bound_nano_usd,
    )
