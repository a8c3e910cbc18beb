"""Expiration respects maintenance windows, tested at 12:00 UTC on a Wednesday."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.disruption.methods.expiration import ExpirationMethod
from agent.core.disruption_blockers.candidates import find_candidates
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import CordonNode, SetFinishing
from agent.model.kubernetes import DisruptionBudget
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import ANY, going, guard, own, running, small, world

HOUR = 3600
OFFICE_HOURS = DisruptionBudget(
    nodes="0", reasons=("Underutilized", "Drifted"), schedule="0 8 * * *", duration_seconds=10 * HOUR
)
SUNDAYS = DisruptionBudget(nodes="0", reasons=("Drifted",), schedule="0 6 * * sun", duration_seconds=164 * HOUR)
WEB = running("web", cpu="1500m", memory="5Gi")


def expired(*budgets, pods=(WEB,), zone="UTC", **fields):
    pool = replace(ANY, budgets=budgets, meta=meta("workers", annotations={names.TIME_ZONE: zone}))
    return world(own(1, *pods, expire_after_seconds=HOUR), pools=(pool,), **fields)


@pytest.mark.parametrize(
    ("budgets", "zone", "hours"),
    [
        pytest.param([OFFICE_HOURS], "UTC", 6, id="office hours"),
        pytest.param([OFFICE_HOURS], "Europe/Berlin", 5, id="in the pool's time zone"),
        pytest.param([replace(OFFICE_HOURS, nodes="0%", reasons=None)], "UTC", 6, id="for all reasons"),
        pytest.param([OFFICE_HOURS, DisruptionBudget(nodes="0")], "UTC", 6, id="beside a permanent budget"),
        pytest.param([OFFICE_HOURS, replace(OFFICE_HOURS, schedule="0 18 * * *")], "UTC", 16, id="one after another"),
        pytest.param([replace(OFFICE_HOURS, schedule="* 8-17 * * *", duration_seconds=60)], "UTC", 6, id="by minutes"),
        pytest.param([SUNDAYS], "UTC", 86, id="Sunday night"),
    ],
)
def test_an_expired_node_waits_for_the_maintenance_window(budgets, zone, hours):
    opens = NOW + timedelta(hours=hours)
    before = decide(expired(*budgets, zone=zone, now=opens - timedelta(seconds=1)))
    assert (going(before), before.launches, before.next_at) == ({}, (), opens)
    assert going(decide(expired(*budgets, zone=zone))) == {}
    assert going(decide(expired(*budgets, zone=zone, now=opens))) == {"workers-1": "Expired"}


@pytest.mark.parametrize(
    "budgets",
    [
        pytest.param([DisruptionBudget(nodes="0")], id="a permanent zero"),
        pytest.param([replace(OFFICE_HOURS, duration_seconds=24 * HOUR)], id="a schedule without a gap"),
        pytest.param([replace(OFFICE_HOURS, reasons=("Underutilized",))], id="a window for savings"),
        pytest.param([replace(OFFICE_HOURS, nodes="1")], id="a budget above zero"),
    ],
)
def test_budgets_that_are_not_maintenance_windows_do_not_block_expiration(budgets):
    assert going(decide(expired(*budgets))) == {"workers-1": "Expired"}


@pytest.mark.parametrize(("pods", "reason"), [((), "Empty"), ((small("web"),), "Underutilized")])
def test_a_node_that_waits_for_the_window_is_still_consolidated(pods, reason):
    assert going(decide(expired(DisruptionBudget(nodes="1"), SUNDAYS, pods=pods))) == {"workers-1": reason}


def test_node_waiting_for_window_is_neither_cordoned_for_switchover_nor_tainted():
    def marks(*budgets, **fields):
        return [
            one for one in decide(expired(*budgets, **fields)).actions if isinstance(one, CordonNode | SetFinishing)
        ]

    for fields in ({"pdbs": (guard(0),)}, {"pods": (WEB, small("build", owner_kind="", restart_policy="Never"))}):
        assert marks(DisruptionBudget(nodes="0"), **fields)
        assert not marks(OFFICE_HOURS, **fields)


def test_explain_names_the_window():
    cluster = ClusterState.of(expired(OFFICE_HOURS))
    [candidate] = find_candidates(cluster, (), {})
    assert ExpirationMethod().applicability(cluster, candidate).why_not == (
        "not before 2026-11-25 18:00 UTC, in the first maintenance window after its expiry at 2026-11-25 04:00 UTC"
    )
