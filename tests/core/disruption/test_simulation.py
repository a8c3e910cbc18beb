"""Disruption simulates rescheduling with the same rules as for pending pods: capacity, volumes and price."""

from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.plan import Plan
from agent.model.target_groups import TargetGroup
from tests.build import NOW, ZONE_A
from tests.core.consolidation.fit_on_existing_nodes_helpers import database, dear, disks, spot
from tests.core.disruption.rules_disruption_helpers import going, guard, kept, own, small, world


@pytest.mark.parametrize("attached", [True, False])
def test_volumes_do_not_move_to_nodes_that_cannot_attach_them(*, attached: bool) -> None:
    full = [own(n, *(database(f"db-{n}-{disk}") for disk in range(2)), kind="t3.medium") for n in (1, 2)]
    one = own(3, database("db-3"), kind="t3.medium")
    assert going(decide(disks(*full, one, limit=2, attached=attached))) == {}
    assert len(going(decide(disks(*full, one, limit=3, attached=attached)))) == 1


def test_a_volume_moves_to_the_one_node_that_can_still_attach_it() -> None:
    full = own(1, database("a"), database("b"), kind="t3.medium")
    free = own(2, small("c"), small("d"), small("e"), kind="t3.medium")
    plan = decide(disks(full, free, own(3, database("f"), kind="t3.medium"), limit=2, attached=True))
    assert going(plan) == {"workers-3": "Underutilized"}
    assert [(p.pod, p.node) for p in plan.placements] == [("default/f", free.node.name)]


UNREADY = guard(always_allow_unhealthy=True, blocks=True)


def test_unready_pod_that_pdb_lets_be_evicted_still_needs_a_placement() -> None:
    ill = msgspec.structs.replace(small("a"), ready=False)
    plan = decide(world(own(1, ill, kind="t3.xlarge"), pdbs=(UNREADY,)))
    assert going(plan) == {"workers-1": "Underutilized"}
    assert [launch.pods for launch in plan.launches] == [("default/a",)]


def test_node_is_launched_for_unready_pod_of_deleted_node() -> None:
    there = own(1, msgspec.structs.replace(small("a"), ready=False))
    deleted = msgspec.structs.replace(there.claim, meta=msgspec.structs.replace(there.claim.meta, deleted_at=NOW))
    assert [x.pods for x in decide(world(there._replace(claim=deleted), pdbs=(UNREADY,))).launches] == [("default/a",)]


def required(plan: Plan, key: str) -> Any:
    (launch,) = plan.launches
    return next(entry.values for entry in launch.draft.requirements if entry.key == key)


def test_replacement_is_not_launched_in_zone_where_it_costs_more_than_replaced_node() -> None:
    plan = decide(dear(spot("b.xlarge", a=0.15, c=0.9)))
    assert plan.launches[0].instance_types == ("b.xlarge",)
    assert required(plan, names.ZONE) == (ZONE_A,)
    assert {override.zone for override in plan.launches[0].candidates} == {ZONE_A}


def test_type_that_is_expensive_or_missing_in_replacement_zones_is_not_a_fallback() -> None:
    plan = decide(dear(spot("b.xlarge", a=0.15, c=0.9), spot("c.xlarge", a=0.5, c=0.2), spot("d.xlarge", c=0.2)))
    assert plan.launches[0].instance_types == ("b.xlarge",)
    cheap = decide(dear(spot("b.xlarge", a=0.15, c=0.2), spot("c.xlarge", a=0.2, c=0.2), spot("d.xlarge", c=0.9)))
    assert cheap.launches[0].instance_types == ("b.xlarge", "c.xlarge")
    assert names.ZONE not in {entry.key for entry in cheap.launches[0].draft.requirements}


@pytest.mark.parametrize("bare_pods", [(), (small("by-hand", owner_kind=""),)], ids=["alone", "with a bare pod"])
def test_expired_node_waits_while_it_is_the_last_target_of_a_load_balancer(bare_pods: tuple[Pod, ...]) -> None:
    expired = own(1, small("a"), *bare_pods, expire_after_seconds=60)
    arn = "arn:aws:elasticloadbalancing:ap-northeast-2:123456789012:targetgroup/web/0a1b"
    group = TargetGroup((expired.machine.id,), healthy=(expired.machine.id,))
    plan = decide(world(expired, target_groups={arn: group}))
    assert going(plan) == {}
    assert "target group web has no other healthy target" in kept(plan)
    assert going(decide(world(expired, own(2, small("b")))))["workers-1"] == "Expired"
