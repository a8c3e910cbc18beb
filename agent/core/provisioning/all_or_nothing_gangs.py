"""Launches nodes for all pods of a gang, or for none.

A *gang* is a group of pods that their scheduler starts together, such as a distributed training job. Half of its nodes
would cost money and run nothing. A gang is *complete* in a scheduling result if at least ``Gang.needed`` of its pods
have a placement. The scheduler knows nothing of gangs, so this module calls it repeatedly:

1. All pods are scheduled together. If every gang is complete, that is the result.
2. Otherwise gangs are left out until the remaining ones are complete.
3. The gangs that were left out are retried one by one. If only the launch rate delays a gang, it gets its nodes over
   several cycles.
4. A gang that has some nodes and cannot get the others backs off, and loses those nodes (``gang_backoffs``).

``ReasonsByGang`` has (NodePool name, reason) pairs, with "" for a reason that concerns no pool.
"""

from collections.abc import Sequence

import msgspec

from agent.core.provisioning.gang_backoffs import must_release_nodes, next_backoff, next_decision_time, why_blocked
from agent.core.provisioning.gang_scheduling.incomplete import ReasonsByGang, without_gangs
from agent.core.provisioning.gang_scheduling.leaving_out import leave_out_until_complete
from agent.core.provisioning.gang_scheduling.messages import with_gang_failures
from agent.core.provisioning.gang_scheduling.retries import retry_one_by_one
from agent.core.provisioning.pod_priority import schedule_by_priority
from agent.core.scheduling.gangs import Gang, pending_gangs
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.verification.gangs import check_gangs_can_start
from agent.model.inputs.stored_state import Backoff


def schedule_gangs(cluster: ClusterState, inputs: SchedulingInput) -> tuple[SchedulingResult, Backoffs]:
    """Schedule all pods, in gangs or not, but leave out each gang that would not be complete.

    Returns the result, and a new back-off for each gang that got only some of its nodes.

    Raises:
        PlanInvalid: as ``schedule``, or if the result launches nodes for only a part of a gang.
    """
    gangs = pending_gangs(cluster, inputs.pods)
    if not gangs:
        return schedule_by_priority(inputs), {}

    blocked: ReasonsByGang = {}
    for gang in gangs:
        if (reason := why_blocked(cluster.snapshot, gang)) is not None:
            blocked[gang] = (("", reason),)
    schedulable_gangs = [gang for gang in gangs if gang not in blocked]
    result, incomplete = _schedule_whole_gangs(without_gangs(inputs, blocked), schedulable_gangs)
    incomplete |= blocked
    result = with_gang_failures(result, incomplete)
    check_gangs_can_start(gangs, result)

    new_backoffs: dict[str, Backoff] = {}
    # While nothing may be launched, it is not known whether a gang could be completed.
    if inputs.may_launch:
        for gang, reasons in incomplete.items():
            if must_release_nodes(cluster, gang, reasons):
                new_backoffs[gang.name] = next_backoff(cluster, gang, reasons)

    next_at = next_decision_time(cluster, result, gangs, incomplete, new_backoffs)  # considers ``result.next_at`` too
    return msgspec.structs.replace(result, next_at=next_at), backoffs.by_stored_key(BackoffKind.GANG, new_backoffs)


def _schedule_whole_gangs(inputs: SchedulingInput, gangs: Sequence[Gang]) -> tuple[SchedulingResult, ReasonsByGang]:
    """Schedule the pods so that each gang gets nodes for all its pods or for none.

    The exception is a gang that launchesPerMinute spreads over several cycles. Returns the result, and the reasons
    why each incomplete gang is incomplete.
    """
    first_result = schedule_by_priority(inputs)
    if not inputs.may_launch:
        return first_result, {}

    result, left_out = leave_out_until_complete(inputs, gangs, first_result)
    result, incomplete = retry_one_by_one(inputs, result, left_out)
    # If the first run hit the launch rate, the gangs that were left out need another decision when the rate allows it.
    next_at = result.next_at or first_result.next_at
    return msgspec.structs.replace(result, next_at=next_at), incomplete
