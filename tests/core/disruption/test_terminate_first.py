"""A node is terminated before its replacement only if it occupies the needed capacity, one node at a time."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.kubernetes import DisruptionBudget
from agent.model.plan import Plan
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, conditions, machine, pod, pool
from tests.core.disruption.methods.repair_helpers import full, marked, reporting, sick, unready
from tests.core.disruption.replacement_helpers import coming
from tests.core.disruption.rules_disruption_helpers import OPEN, READY, Own, going, guard, kept, own, running, world
from tests.core.disruption.terminate_first_helpers import DRIFTED, REASONS, first, static
from tests.core.provisioning.capacity_reservations_helpers import DEFAULT, LARGE, reserved

IN_RESERVATION = {names.CAPACITY_TYPE: "reserved", names.RESERVATION: "cr-1"}


def drifted(number: int, **fields: Any) -> Own:
    return full(number, conditions=DRIFTED, **fields)


def in_reservation(*nodes: Own, free: int = 0, paid: tuple[str, ...] = ("reserved",), **fields: Any) -> Plan:
    only = pool(requirements=(Requirement(names.CAPACITY_TYPE, "In", paid),), budgets=OPEN)
    return decide(world(*nodes, **{"pools": (only,), "instance_types": {DEFAULT: (reserved(LARGE, free),)}} | fields))


@pytest.mark.parametrize("reason", REASONS)
def test_node_of_static_pool_at_its_limit_is_terminated_first(reason: str) -> None:
    plan = static(full(1, **REASONS[reason]), full(2))
    assert (first(plan), plan.launches) == ([reason], ())
    assert full(1).node.name not in {blocked.node for blocked in plan.blocked}
    below_the_limit = static(full(1, **REASONS[reason]), full(2), limit=3)
    assert (first(below_the_limit), len(below_the_limit.launches)) == ([], 1)


@pytest.mark.parametrize("reason", REASONS)
def test_node_in_full_reservation_is_terminated_first_unless_other_capacity_exists(reason: str) -> None:
    one = full(1, labels=IN_RESERVATION, **REASONS[reason])
    plan = in_reservation(one)
    assert (first(plan), plan.launches) == ([reason], ())
    for other in (in_reservation(one, free=1), in_reservation(one, paid=("reserved", "on-demand"))):
        assert (first(other), len(other.launches)) == ([], 1)


def test_next_node_waits_until_pool_is_back_to_full_size() -> None:
    assert first(static(drifted(1), drifted(2))) == ["Drifted"]
    assert going(static(marked(drifted(1), deleted_at=NOW), drifted(2))) == {}
    refilled = static(drifted(2))
    assert (going(refilled), len(refilled.launches)) == ({}, 1)
    assert going(static(drifted(2), coming(3))) == {}
    assert first(static(drifted(2), full(3))) == ["Drifted"]


def test_budgets_annotations_setting_and_circuit_breaker_block_terminate_first() -> None:
    nodes = (drifted(1), full(2))
    assert going(static(*nodes, budgets=(DisruptionBudget(nodes="0"),))) == {}
    assert going(static(*nodes, pdbs=(guard(),))) == {}
    assert going(static(*nodes, settings=DecisionSettings(terminate_first=False))) == {}
    assert going(static(drifted(1, annotations={names.DO_NOT_DISRUPT: "true"}), full(2))) == {}
    assert going(static(sick(1, annotations={names.DO_NOT_REPAIR: "true"}), full(2))) == {}
    assert going(static(sick(1), sick(2))) == {}, "the brake"


def test_node_is_not_terminated_first_if_that_would_not_enable_replacement() -> None:
    sold_out = InProcessState(
        capacity_errors=(CapacityError(capacity_type="on-demand", until=NOW + timedelta(minutes=3)),)
    )
    assert going(static(drifted(1), full(2), in_process_state=sold_out)) == {}
    another = {DEFAULT: (reserved(LARGE, 0, "cr-2"),)}
    assert going(in_reservation(drifted(1, labels=IN_RESERVATION), instance_types=another)) == {}


def test_drifted_node_is_not_terminated_first_while_pending_pods_wait_for_its_reservation() -> None:
    waiting = (pod("next", cpu="1500m"),)
    assert going(in_reservation(drifted(1, labels=IN_RESERVATION), pods=waiting)) == {}
    assert first(in_reservation(sick(1, labels=IN_RESERVATION), pods=waiting)) == ["Unhealthy"]


@pytest.mark.parametrize(("minutes", "reasons"), [(1, []), (5, ["Drifted"])])
def test_terminate_first_waits_after_recent_replacement_as_reservation_may_only_seem_full(
    minutes: int, reasons: list[str]
) -> None:
    new = full(2, labels=IN_RESERVATION, conditions=conditions(*READY, at=NOW - timedelta(minutes=minutes)))
    nodes = (drifted(1, labels=IN_RESERVATION), new)
    ended = msgspec.structs.replace(machine(3, claim="workers-3"), state="terminated")
    assert first(in_reservation(*nodes, instances=(*(one.machine for one in nodes), ended))) == reasons


def test_at_max_nodes_only_unready_node_is_terminated_first() -> None:
    def at_the_brake(one: Own) -> list[str]:
        return first(decide(world(one, pools=(pool(budgets=OPEN),), settings=DecisionSettings(max_nodes=1))))

    assert [at_the_brake(one) for one in (unready(1), sick(1), drifted(1))] == [["Unhealthy"], [], []]


def test_advice_names_the_limit_that_prevents_the_replacement() -> None:
    pods = [running(name, cpu="700m", memory="1Gi") for name in "ab"]
    dead = own(1, *pods, expire_after_seconds=60, **reporting("Ready", "Unknown", minutes=60))
    settings = DecisionSettings(max_nodes=1, repair=False)
    at_max_nodes = kept(decide(world(dead, pdbs=(guard(1),), settings=settings)))
    assert "maxNodes allows no more nodes, and the node cannot be drained without one" in at_max_nodes
    assert at_max_nodes.endswith("; raise the setting maxNodes")

    at_pool_limit = kept(static(own(1, *pods, conditions=DRIFTED), full(2), pdbs=(guard(1),)))
    assert (
        "; to make room for the replacement, "
        "allow one more node in the NodePool's limits.nodes or in the EC2 capacity reservation"
    ) in at_pool_limit
