"""Follows up on the nodes that the disruption methods have left in place, with taints, cordons and warnings."""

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

    warnings: Sequence[Notice]
    recheck_times: Sequence[datetime]
    actions: Sequence[EvictPod | SetFinishing | SetIdle] = ()
    cordon_requests: CordonRequests = {}
    backoffs: Backoffs = {}


def prepare_and_warn(
    builder: DisruptionPlanBuilder, ongoing: ReplacementProgress, barrier: ExceptionBarrier
) -> FollowUp:
    """Prepare nodes for a later disruption, and warn about the blocked ones.

    For a node that waits for its Jobs, the entries in ``builder.findings`` are replaced by one that names those pods.
    """
    method_blockers = tuple(builder.findings.blocked)
    switchovers = barrier.run("switchovers", None, plan_switchovers, builder, method_blockers)
    warned = warn_only(builder, method_blockers, barrier)
    finishing = barrier.run(
        "nodes that wait for pods to finish", (), taint_and_report_finishing_nodes, builder, METHODS
    )
    idle = barrier.run("idle nodes", (), idle_taint_actions, builder)

    evictions = switchovers.evictions if switchovers else ()
    # A second write to the same node would conflict with the first.
    already_written = {action.claim for action in (*ongoing.actions, *evictions, *finishing)}
    unwritten_idle = [action for action in idle if action.claim not in already_written]
    actions: tuple[EvictPod | SetFinishing | SetIdle, ...] = (*evictions, *finishing, *unwritten_idle)
    if switchovers is None:
        return FollowUp(warned.warnings, warned.recheck_times, actions)
    return FollowUp(
        warnings=warned.warnings,
        recheck_times=(*switchovers.recheck_times, *warned.recheck_times),
        actions=actions,
        cordon_requests={CordonReason.SWITCHOVER: switchovers.cordon_requests},
        backoffs=switchovers.backoffs,
    )


def warn_only(builder: DisruptionPlanBuilder, blocked: Sequence[BlockedNode], barrier: ExceptionBarrier) -> FollowUp:
    """Return the warnings about blocked nodes and stalled drains that are due, and the times of the later ones."""
    cluster = builder.cluster
    # The generators are consumed inside the barrier, so that it catches their exceptions.
    warnings = barrier.run("blocked nodes", (), lambda: tuple(blocked_node_warnings(builder, blocked)))
    stalled_moves = barrier.run("stalled drains", (), lambda: tuple(postponed_stalled_move_warnings(cluster)))
    due_warnings = [warning for due_at, warning in stalled_moves if due_at <= cluster.snapshot.now]
    return FollowUp(warnings=(*warnings, *due_warnings), recheck_times=[due_at for due_at, _ in stalled_moves])
