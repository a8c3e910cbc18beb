"""Combines the results of a decision's steps into a ``Plan``: the last step of ``decide``.

Each part runs behind the ``barrier``. If the function of a ``barrier.run`` raises, the result is the fallback value:
the second argument. The first names the part in the error message that users see.

*Stored state* is kept in a ConfigMap. *In-process state* is lost when the daemon restarts.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core import state_in_configmap
from agent.core.action_assembly import actions_in_order
from agent.core.disruption import colocation_notes
from agent.core.disruption.blocked_savings import waste_by_pool
from agent.core.disruption.disrupt import DisruptionPlan
from agent.core.disruption_blockers.failed_moves import (
    backoffs_for_pending_pods,
    backoffs_for_unused_nodes,
    evicted_requests,
)
from agent.core.draining.crowded_out.detection import find_crowded_out_pods
from agent.core.draining.crowded_out.planning import consolidation_backoffs
from agent.core.draining.memory_leaks import failures_with_leak_advice, leak_records
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.existing_nodes import ExistingResult
from agent.core.lifecycle.launch_backoff.delayed_pods import next_backoff_end
from agent.core.lifecycle.scheduler_disagreements.unbound_pods import UnboundPods, track_unbound_pods
from agent.core.lifecycle.uncordoning import with_nominations
from agent.core.provisioning.image_baking import BakingPlan, plan_baking, with_baked_images
from agent.core.provisioning.provisioner import ProvisioningResult
from agent.core.provisioning.provisioning_request_status import ProvisioningRequestUpdates, plan_request_updates
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.verification import PlanInvalid
from agent.core.verification.errors import REPLAN_ADVICE
from agent.model import names
from agent.model.actions import Action, DeleteClaim, DisruptNode
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StoredState
from agent.model.names import ClaimName, PodKey
from agent.model.plan import FleetPrice, InternalError, Notice, Plan
from agent.model.reasons import Reason, SchedulingFailure

_NO_BACKOFFS: Final[Backoffs] = {}


class _FollowUps(NamedTuple):
    """What follows from the final scheduling result."""

    unbound: UnboundPods
    """The pods that have a place, but that kube-scheduler has not bound yet."""
    request_updates: ProvisioningRequestUpdates
    baking: BakingPlan
    """A baked image is an AMI that Joinery prepares in advance, so that nodes start faster."""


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
        disrupted: The new disruptions. Its ``scheduled`` is the final result, for pending and evicted pods.
        barrier: Has the errors of the earlier steps, and gets those of this one.
    """
    scheduled = disrupted.scheduled
    follow_ups = _follow_ups(cluster, scheduled, barrier)
    step_actions = actions_in_order(cluster, existing, provisioned, disrupted, barrier)
    actions = _with_follow_up_actions(cluster, step_actions, scheduled, follow_ups, barrier)

    state = _next_in_process_state(cluster, existing.in_process_state, disrupted, follow_ups, barrier)
    pod_backoffs = _backoffs_for_harmed_pods(cluster, state, barrier)
    failures = _failures_with_advice(cluster, provisioned, scheduled, barrier)
    stored_state = _with_backoffs(
        existing.stored_state,
        provisioned.backoffs,
        disrupted.backoffs,
        follow_ups.unbound.new_backoffs,
        pod_backoffs,
        barrier.run("replacements that stayed empty", _NO_BACKOFFS, backoffs_for_unused_nodes, cluster),
    )
    state_to_write = state_in_configmap.state_to_write(observed.configmap.stored, stored_state)
    notes = barrier.run("notes about replicas on one node", (), colocation_notes.status_notes, cluster)

    bugs = (*observed.internal_errors, *barrier.bugs)  # after the last use of the barrier, to include all its errors
    return Plan(
        now=observed.now,
        actions=actions,
        placements=scheduled.placements,
        scheduling_failures=_with_failures_from_bugs(failures, bugs),
        placeholders={pod.key: pod.placeholder_for for pod in provisioned.pods if pod.placeholder_for is not None},
        blocked=disrupted.blocked,
        consolidatable=disrupted.consolidatable,
        excluded_target_nodes=disrupted.excluded_targets,
        notices=(*_pause_notices(observed), *existing.notices, *provisioned.notices, *disrupted.notices),
        internal_errors=bugs,
        stored=stored_state,
        price=_plan_price(existing.prices, actions, scheduled),
        in_process_state=replace(state, state_being_stored=state_to_write),
        next_at=_next_decision_at(cluster, existing, disrupted, follow_ups, stored_state),
        colocation_notes=notes,
    )


def _follow_ups(cluster: ClusterState, scheduled: SchedulingResult, barrier: ExceptionBarrier) -> _FollowUps:
    return _FollowUps(
        barrier.run("pods that are not bound", UnboundPods(), track_unbound_pods, cluster, scheduled.placements),
        barrier.run("ProvisioningRequests", ProvisioningRequestUpdates(), plan_request_updates, cluster, scheduled),
        barrier.run("baking", BakingPlan(), plan_baking, cluster, scheduled),
    )


def _with_follow_up_actions(
    cluster: ClusterState,
    step_actions: Iterable[Action],
    scheduled: SchedulingResult,
    follow_ups: _FollowUps,
    barrier: ExceptionBarrier,
) -> tuple[Action, ...]:
    """Append the follow-ups' actions. Independently, give uncordons their nominated pods, and launches baked images."""
    actions = (*step_actions, *follow_ups.request_updates.actions)
    actions = barrier.run("nominations", actions, with_nominations, cluster, actions, scheduled.placements)
    return barrier.run("baked images", actions, with_baked_images, cluster, follow_ups.baking, actions)


def _next_in_process_state(
    cluster: ClusterState,
    state: InProcessState,
    disrupted: DisruptionPlan,
    follow_ups: _FollowUps,
    barrier: ExceptionBarrier,
) -> InProcessState:
    """Set the fields that the earlier steps leave alone. A field whose part raises keeps the last cycle's value."""
    return replace(
        state,
        evicted_requests=barrier.run("pods that were evicted", state.evicted_requests, evicted_requests, cluster),
        out_of_memory_pods=barrier.run(
            "pods that run out of memory", state.out_of_memory_pods, lambda: cluster.once(find_crowded_out_pods)
        ),
        blocked_savings=barrier.run("waste", state.blocked_savings, lambda: cluster.once(waste_by_pool)),
        unconsolidatable=disrupted.unconsolidatable,
        unused_images=follow_ups.baking.unused_images,
        unbound_placements=follow_ups.unbound.waiting,
    )


def _backoffs_for_harmed_pods(cluster: ClusterState, state: InProcessState, barrier: ExceptionBarrier) -> Backoffs:
    """Return the back-offs for pods that failed to move, or that ran out of memory."""
    moves = barrier.run("failed rescheduling", _NO_BACKOFFS, backoffs_for_pending_pods, cluster, state.evicted_requests)
    memory = barrier.run("pods that ran out of memory", _NO_BACKOFFS, _out_of_memory_backoffs, cluster)
    return moves | memory


def _out_of_memory_backoffs(cluster: ClusterState) -> Backoffs:
    return consolidation_backoffs(cluster) | leak_records(cluster.snapshot)


def _with_backoffs(stored: StoredState, *additions: Backoffs) -> StoredState:
    """Return the stored state with more back-offs. For an equal key, the later one wins."""
    backoffs = dict(stored.backoffs)
    for addition in additions:
        backoffs |= addition
    return replace(stored, backoffs=backoffs)


def _next_decision_at(
    cluster: ClusterState,
    existing: ExistingResult,
    disrupted: DisruptionPlan,
    follow_ups: _FollowUps,
    stored_state: StoredState,
) -> datetime | None:
    """Return when the next decision is due even if nothing changes, or None if no step waits for a time."""
    times = [
        *existing.recheck_times,
        disrupted.scheduled.next_at,
        disrupted.next_at,
        follow_ups.unbound.next_at,
        follow_ups.request_updates.next_at,
        follow_ups.baking.next_at,
        next_backoff_end(cluster, stored_state),
    ]
    return min((time for time in times if time is not None), default=None)


def _failures_with_advice(
    cluster: ClusterState, provisioned: ProvisioningResult, scheduled: SchedulingResult, barrier: ExceptionBarrier
) -> Iterable[SchedulingFailure]:
    part = "unschedulable pods that leak memory"
    failures = scheduled.failures
    return barrier.run(part, failures, failures_with_leak_advice, cluster.snapshot, provisioned.pods, failures)


def _with_failures_from_bugs(
    failures: Iterable[SchedulingFailure], bugs: Iterable[InternalError]
) -> tuple[SchedulingFailure, ...]:
    """Return the scheduling failures, with the bug as the only reason for each pod that a bug left without a node."""
    reason_by_pod: dict[PodKey, Reason] = {}
    for bug in bugs:
        if bug.error == PlanInvalid.__name__:
            problem = "the plan for this pod is inconsistent"
        else:
            problem = f'an internal error occurred in the step "{bug.part}"'
        detail = bug.message.removesuffix(REPLAN_ADVICE)
        message = f"the pod gets no node: {problem} ({detail}); this is a bug in Joinery, please report it"
        reason = Reason("PlanFault", message)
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
