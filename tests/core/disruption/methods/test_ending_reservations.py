"""When its reservation ends, a node with data is not removed until shortly before EC2's deadline."""

from datetime import timedelta

import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import EvictPod, TerminateMachine
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from tests.build import NOW, machine, meta
from tests.core.disruption.rules_disruption_helpers import small, world
from tests.core.disruption.waiting_for_jobs_helpers import draining

RESERVED = {names.CAPACITY_TYPE: "reserved", names.RESERVATION: "cr-1"}
DISK = PersistentVolume(
    meta("disk"), claim="default/rows", terms=((Requirement(names.HOSTNAME, "In", (machine(1).id,)),),)
)
DATABASE = small("db", claims=("rows",), owner_kind="StatefulSet", owner_uid="db")


def plan_for(pods, *, minutes_left=10, reason="Interrupted", is_disposable=False):
    ends = {names.TERMINATION_TIMESTAMP: (NOW + timedelta(minutes=minutes_left)).isoformat()}
    node = draining(reason, *pods, labels=RESERVED, interruption=NOW, annotations=ends)
    rows = PersistentVolumeClaim(meta("rows", namespace="default"), "disk", is_disposable=is_disposable)
    return decide(world(node, volumes=(DISK,), volume_claims=(rows,)))


def removals(plan):
    return [type(action) for action in plan.actions if isinstance(action, EvictPod | TerminateMachine)]


@pytest.mark.parametrize(("pods", "removal"), [([DATABASE], EvictPod), ([], TerminateMachine)])
def test_node_with_data_is_not_removed_until_last_minutes_of_reservation(pods, removal):
    assert removals(plan_for(pods)) == []
    assert removals(plan_for(pods, minutes_left=2)) == [removal]


def test_node_with_data_and_no_pods_reports_why_it_waits():
    assert any("local data; copy that off its disk now" in notice.reason.message for notice in plan_for([]).notices)


def test_node_deleted_by_user_or_with_disposable_data_is_terminated_immediately():
    assert removals(plan_for([], reason="")) == [TerminateMachine]
    assert removals(plan_for([], is_disposable=True)) == [TerminateMachine]
