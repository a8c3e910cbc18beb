"""Runs the disruption methods in order, so that the most urgent reason gets a node first.

All methods add to one shared plan, so each sees the decisions of those before it.

As in Karpenter, a method is forceful or voluntary. Forceful methods ignore the NodePool's disruption budgets, and all
of them act in every cycle. Of the voluntary methods, only the first that disrupts a node acts; the others wait for a
later cycle. A node whose forceful disruption is blocked is still offered to the voluntary methods, except
consolidation.
"""

from collections.abc import Sequence
from typing import Final

from agent.core.disruption.methods.closed_hours import ClosedHoursMethod
from agent.core.disruption.methods.drift import DriftMethod
from agent.core.disruption.methods.emptiness import EmptinessMethod
from agent.core.disruption.methods.expiration import ExpirationMethod
from agent.core.disruption.methods.interruption import InterruptionMethod, MaintenanceMethod, RebalanceMethod
from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.methods.partial_gangs import IncompleteGangMethod
from agent.core.disruption.methods.repair import RepairMethod
from agent.core.disruption.methods.static_scale_down import StaticScaleDownMethod
from agent.core.disruption.methods.underutilization import UnderutilizationMethod
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.terminate_first.method import TerminateFirst
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.state.disruption_policies import policy_of
from agent.model.actions import DisruptNode
from agent.model.names import ClaimName

METHODS: Final[tuple[DisruptionMethod, ...]] = (
    IncompleteGangMethod(),
    InterruptionMethod(),
    RepairMethod(),
    RebalanceMethod(),
    ExpirationMethod(),
    ClosedHoursMethod(),
    StaticScaleDownMethod(),
    MaintenanceMethod(),
    DriftMethod(),
    # It handles the nodes that these methods could not replace, so it has to run after them.
    TerminateFirst(RepairMethod(), RebalanceMethod(), ExpirationMethod(), MaintenanceMethod(), DriftMethod()),
    EmptinessMethod(),
    UnderutilizationMethod(),
)
"""The methods in the order they run."""


def run_methods(
    plan: DisruptionPlanBuilder, barrier: ExceptionBarrier, *, allow_voluntary: bool
) -> Sequence[DisruptNode]:
    """Run every forceful method and, if ``allow_voluntary``, the voluntary ones until one of them disrupts a node.

    Returns the disruptions that they have added to ``plan``.
    """
    snapshot = plan.cluster.snapshot
    is_paused_or_lacks_ec2 = snapshot.instances is None or snapshot.configmap.paused
    due_for_forceful = _due_for_forceful_method(plan)

    for method in METHODS:
        if method.heeds_pause and is_paused_or_lacks_ec2:
            continue
        plan.findings.recheck_times += filter(None, map(method.due_at, plan.candidates))
        remaining = [c for c in plan.candidates if c.claim.name not in plan.disrupted]
        if not method.is_voluntary:
            _run_method(method, plan, remaining, barrier)
        elif allow_voluntary:
            if policy_of(method.reason).is_consolidation:
                # Consolidation has no deadline, so it must not take over a node whose removal is mandatory.
                remaining = [c for c in remaining if c.claim.name not in due_for_forceful]
            if _run_method(method, plan, remaining, barrier):
                allow_voluntary = False
    plan.findings.drop_blockers_of(plan.disrupted)
    # Reports and `waiting_for_jobs` take a blocker's first entry as its earliest deadline.
    plan.findings.sort_blockers_soonest_first()
    return plan.actions


def _due_for_forceful_method(plan: DisruptionPlanBuilder) -> set[ClaimName]:
    forceful_methods = [method for method in METHODS if not method.is_voluntary]
    due: set[ClaimName] = set()
    for candidate in plan.candidates:
        if any(method.why_disrupt(plan.cluster, candidate) for method in forceful_methods):
            due.add(candidate.claim.name)
    return due


def _run_method(
    method: DisruptionMethod, plan: DisruptionPlanBuilder, remaining: Sequence[Candidate], barrier: ExceptionBarrier
) -> bool:
    """Run one method on the remaining candidates, and return whether it disrupted a node.

    If the method raises an exception, its ``fall_back`` runs instead, and the other methods are not affected.
    """
    actions_before = len(plan.actions)
    step_name = f"nodes that are {method.reason}"
    has_succeeded = False
    with barrier.guard(step_name):
        method.disrupt(plan, remaining)
        has_succeeded = True
    if not has_succeeded:
        barrier.run(step_name, None, method.fall_back, plan, remaining)
    return len(plan.actions) > actions_before
