"""No MoveHalted warning while an unready replacement pod may depend on a pod that waits for a closed pool."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model.inputs.stored_state import MovePeriod, ReplicasBeforeDrain, StateConfigMap, StoredState
from agent.model.kubernetes import ClosedWindow, Taint
from tests.build import NOW, meta, pod
from tests.core.disruption.rules_disruption_helpers import ANY, own, world

MINUTE = timedelta(minutes=1)
CLOSING = replace(ANY, closed=(ClosedWindow("0 12 * * *", 8 * 3600),))
OPENS = NOW + timedelta(hours=8) - 5 * MINUTE
DATABASE = pod("db", meta=meta("db", namespace="default", created_at=NOW), owner_kind="StatefulSet", owner_uid="db")


def is_halted(now, *, pool=CLOSING, pending=(DATABASE,), started=(), moved_at=NOW, **fields):
    about = meta("web", namespace="default", created_at=moved_at)
    web = pod("web", cpu="100m", meta=about, owner_uid="web", started_at=moved_at, **fields)
    stored = StoredState(
        recent_moves={"web": MovePeriod(moved_at, moved_at + 6 * MINUTE)},
        replicas_before_drain={"web": ReplicasBeforeDrain(1)},
    )
    fixed = {"claims": (), "instances": (), "configmap": StateConfigMap(stored=stored)}
    plan = decide(world(own(1, web, *started), pods=pending, pools=(pool,), now=now, **fixed))
    assert not plan.internal_errors
    return any(notice.reason.code == "MoveHalted" for notice in plan.notices)


def test_move_halted_timeout_starts_when_the_closed_pool_opens():
    assert [is_halted(time) for time in (NOW + 60 * MINUTE, OPENS + 9 * MINUTE)] == [False, False]
    assert is_halted(OPENS + 10 * MINUTE)


def test_move_halted_timeout_starts_with_the_database_if_that_starts_later():
    late = {"pending": (), "started": (replace(DATABASE, started_at=OPENS + 8 * MINUTE),)}
    assert (is_halted(OPENS + 17 * MINUTE, **late), is_halted(OPENS + 18 * MINUTE, **late)) == (False, True)


def test_pod_that_crashes_while_its_database_is_pending_gets_no_move_halted_warning():
    assert not is_halted(NOW + 60 * MINUTE, crash="CrashLoopBackOff")


@pytest.mark.parametrize(
    "change",
    [
        {"pending": ()},
        {"waiting": "ErrImagePull: not found"},
        {"moved_at": NOW - 30 * MINUTE},
        {"pool": replace(CLOSING, taints=(Taint("team", "NoSchedule"),))},
        {"pool": replace(ANY, closed=(ClosedWindow("0 12 25 11 *", 14 * 86400),))},
    ],
    ids=["no pod waits", "a missing image", "since the day", "another team's pool", "closed for weeks"],
)
def test_move_halted_warning_is_not_delayed_if_closed_hours_are_not_the_cause(change):
    assert is_halted(NOW + 10 * MINUTE, **change)
