"""Which cycles clear a scheduling failure, warning or blocker. See also tests/virtual/test_lasting_troubles.py."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.model.actions import DisruptNode, ObjectRef
from agent.model.plan import InternalError, Notice, Placement, Plan
from agent.model.reasons import BlockedNode, Reason, SchedulingFailure
from agent.report.problems.ongoing_problems import OngoingProblems
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import own, small, world

ONE = own(1, small("web"), node_name=own(1).node.name)
SEEN = world(ONE)
NODE, POD, WHY = ONE.node.name, ONE.pods[0], Reason("NodeKept", "it is so")
SILENT = Plan(NOW)
TROUBLED = Plan(
    NOW,
    scheduling_failures=(SchedulingFailure(POD.key, (("workers", WHY),)),),
    notices=(Notice("Node", NODE, WHY),),
    blocked=(BlockedNode(NODE, "Drifted", "Pod web", "it is so"),),
)
PAUSED = replace(SEEN, configmap=replace(SEEN.configmap, paused=True))
PARTIAL = {
    "a batch window": (replace(SEEN, provision=False), SILENT),
    "a pause": (PAUSED, SILENT),
    "EC2 is down": (replace(SEEN, instances=None), SILENT),
    "a part fails": (SEEN, replace(SILENT, internal_errors=(InternalError("disruption", "KeyError"),))),
    "an action is under way": (replace(SEEN, busy=(ONE.claim.name,)), SILENT),
    "another node is disrupted": (SEEN, replace(SILENT, actions=(DisruptNode(WHY, ObjectRef("b"), None, "workers"),))),
}


def told(*cycles):
    """Return the refusals, notices and holds that are reported after the last of the cycles."""
    lasting = OngoingProblems()
    *_, plan = (lasting.carry_over(*cycle) for cycle in cycles)
    return plan.scheduling_failures, plan.notices, plan.blocked


ALL, NONE = told((SEEN, TROUBLED)), ((), (), ())
EVERY_GAP = pytest.mark.parametrize("partial", PARTIAL.values(), ids=PARTIAL)


@EVERY_GAP
def test_problems_persist_through_partial_cycles_and_clear_after_a_complete_one(partial):
    assert told((SEEN, TROUBLED), partial, *PARTIAL.values()) == ALL
    assert told((SEEN, TROUBLED), partial, (SEEN, SILENT)) == NONE


@EVERY_GAP
def test_problem_reported_by_a_partial_cycle_is_cleared_by_the_next_such_cycle(partial):
    seen, plan = partial
    stated = replace(TROUBLED, internal_errors=plan.internal_errors, actions=plan.actions)
    assert told((SEEN, TROUBLED), (seen, stated)) == ALL
    assert told((SEEN, TROUBLED), (seen, stated), partial) == NONE


def test_problems_clear_when_their_objects_are_deleted():
    assert told((SEEN, TROUBLED), (replace(PAUSED, nodes=(), pods=()), SILENT)) == NONE


@pytest.mark.parametrize(
    "cycle",
    [
        (PAUSED, replace(SILENT, placements=(Placement(POD.key, node="b"),))),
        (replace(PAUSED, pods=(replace(POD, node_name="b"),)), SILENT),
        (replace(PAUSED, pods=(replace(POD, meta=meta("web", namespace="default", uid="another")),)), SILENT),
    ],
    ids=["placed", "bound", "created again"],
)
def test_scheduling_failure_clears_in_any_cycle_once_its_pod_is_placed_bound_or_recreated(cycle):
    assert not told((SEEN, TROUBLED), cycle)[0]


def test_disruption_blocker_clears_at_its_expiry_time():
    brief = replace(SILENT, blocked=(replace(TROUBLED.blocked[0], until=NOW + timedelta(minutes=1)),))
    assert told((SEEN, brief), (PAUSED, Plan(NOW + timedelta(minutes=1)))) == NONE


def test_action_on_another_node_does_not_prevent_clearing_a_problem():
    assert told((SEEN, TROUBLED), (replace(SEEN, busy=("another",)), SILENT)) == NONE
