"""Follows up on the nodes that the disruption methods have left in place, with taints, cordons and warnings.

* A *switchover*: a node is cordoned so that a database operator moves its primary to another node.
* A *finishing* node will be disrupted once its Jobs have finished. A taint keeps new pods off it.
* An *idle* node should stay empty. A soft taint steers new pods to other nodes.

Each part runs behind the barrier. If it raises, it contributes nothing, and the others still run.
"""

from collections.abc import Sequence
from datetime import datetime

import msgspec

from agent.core.disruption.empty_node_taints import idle_taint_actions
from agent.core.disruption.methods.run_in_order import METHODS
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.replacements.replacement_queue import ReplacementProgress
from agent.core.disruption.switchovers.cordon_for_database_operators import plan_switchovers
from agent.core.disruption.waiting_for_jobs.taints import taint_and_report_finishing_nodes
from agent.core.disruption.warnings.blocked_nodes import blocked_node_warnings
from agent.core.disruption.warnings_during_closed_hours import postponed_stalled_move_warnings
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.lifecycle.cordoning.cordon_requests import CordonRequests
from agent.core.state.backoffs import Backoffs
from agent.core.state.cordon_annotations import CordonReason
from agent.model.actions import EvictPod, SetFinishing, SetIdle
from agent.model.plan import Notice
from agent.model.reasons import BlockedNode


class FollowUp(msgspec.Struct, frozen=True):
    """What follows from the methods' results for the nodes that are not disrupted yet."""

    warnings: Sequence[Notice] = ()
    recheck_times: Sequence[datetime] = ()
    actions: Sequence[EvictPod | SetFinishing | SetIdle] = ()
    cordon_requests: CordonRequests = {}
    """Without an entry for switchovers, their cordons stay as they are. An empty entry would lift them."""
    backoffs: Backoffs = {}


def prepare_and_warn(
    builder: DisruptionPlanBuilder, ongoing: ReplacementProgress, barrier: ExceptionBarrier
) -> FollowUp:
    """Prepare nodes for a later disruption, and warn about the blocked ones.

    For a node that waits for its Jobs, the entries in ``builder.findings`` are replaced by one that names those pods.
    """
    # Switchovers and warnings need the methods' own entries, which `taint_and_report_finishing_nodes` rewrites. So
    # they get a copy. No part uses another's result until they are combined below.
    method_blockers = tuple(builder.findings.blocked)
    switchovers = _switchovers(builder, method_blockers, barrier)
    warned = _warnings(builder, method_blockers, barrier)
    finishing: Sequence[SetFinishing] = ()
    with barrier.guard("nodes that wait for pods to finish"):
        finishing = taint_and_report_finishing_nodes(builder, METHODS)
    idle: Sequence[SetIdle] = ()
    with barrier.guard("idle nodes"):
        idle = idle_taint_actions(builder)

    # A second write to the same node would conflict with the first. The idle taint is only a preference, and is chosen
    # anew in each cycle, so it is the one that waits.
    already_written = {action.claim for action in (*ongoing.actions, *switchovers.actions, *finishing)}
    unwritten_idle = [action for action in idle if action.claim not in already_written]
    return FollowUp(
        warnings=warned.warnings,
        recheck_times=(*switchovers.recheck_times, *warned.recheck_times),
        actions=(*switchovers.actions, *finishing, *unwritten_idle),
        cordon_requests=switchovers.cordon_requests,
        backoffs=switchovers.backoffs,
    )


def warn_only(builder: DisruptionPlanBuilder, barrier: ExceptionBarrier) -> FollowUp:
    """Warn about the blocked nodes, and leave all taints and cordons as they are."""
    return _warnings(builder, builder.findings.blocked, barrier)


def _switchovers(builder: DisruptionPlanBuilder, blocked: Sequence[BlockedNode], barrier: ExceptionBarrier) -> FollowUp:
    follow_up = FollowUp()
    with barrier.guard("switchovers"):
        plan = plan_switchovers(builder, blocked)
        follow_up = FollowUp(
            recheck_times=plan.recheck_times,
            actions=plan.evictions,
            cordon_requests={CordonReason.SWITCHOVER: plan.cordon_requests},
            backoffs=plan.backoffs,
        )
    return follow_up


def _warnings(builder: DisruptionPlanBuilder, blocked: Sequence[BlockedNode], barrier: ExceptionBarrier) -> FollowUp:
    """Return the warnings about blocked nodes and stalled drains that are due, and the times of the later ones."""
    warnings: Sequence[Notice] = ()
    with barrier.guard("blocked nodes"):
        warnings = tuple(blocked_node_warnings(builder, blocked))
    stalled_moves: Sequence[tuple[datetime, Notice]] = ()
    with barrier.guard("stalled drains"):
        stalled_moves = tuple(postponed_stalled_move_warnings(builder.cluster))
    due_warnings = [warning for due_at, warning in stalled_moves if due_at <= builder.cluster.snapshot.now]
    return FollowUp(warnings=(*warnings, *due_warnings), recheck_times=[due_at for due_at, _ in stalled_moves])
