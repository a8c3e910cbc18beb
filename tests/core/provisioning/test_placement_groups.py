"""EC2 placement groups: which instance types they allow, and what happens when one is full."""

from collections import Counter
from datetime import timedelta
from typing import Any

import msgspec

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.core.decide import decide
from agent.core.provisioning.instance_types import MarketData, build_instance_types
from agent.model import names
from agent.model.ec2 import CapacityError, InstanceType, PlacementGroup
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import ClassName, InstanceTypeName
from agent.model.plan import Plan
from agent.model.scheduling_constraints import Requirement, single_required_value
from tests.build import NOW, ZONE_A, ZONE_C, claim, machine, meta, node_class, pod, pool, snapshot

DEFAULT = ClassName("default")
LISTED = ("c5n.large", "m5.large", "m7i-flex.large", "t3.large")


def offered(group: PlacementGroup | None) -> tuple[InstanceType, ...]:
    known = [InstanceTypeName(name) for name in LISTED]
    market = MarketData(zones=dict.fromkeys(known, (ZONE_A,)), on_demand=dict.fromkeys(known, 100_000_000))
    return build_instance_types(load_bundled_catalog().types, market, node_class(placement_group=group))


def planned(group: PlacementGroup | None, *errors: CapacityError, **fields: object) -> Plan:
    asked = snapshot(pods=(pod("web"),), instance_types={DEFAULT: offered(group)}, **fields)
    return decide(
        msgspec.structs.replace(
            asked, in_process_state=msgspec.structs.replace(asked.in_process_state, capacity_errors=errors)
        )
    )


def test_only_cluster_placement_groups_exclude_burstable_and_flex_types() -> None:
    assert [kind.name for kind in offered(PlacementGroup("pg-1"))] == ["c5n.large", "m5.large"]
    for group in (None, PlacementGroup("pg-1", strategy="spread"), PlacementGroup("pg-1", "", "partition", 2)):
        assert tuple(kind.name for kind in offered(group)) == LISTED


def test_full_placement_group_does_not_block_other_launches_in_its_zone() -> None:
    full = CapacityError("", NOW + timedelta(minutes=3), zone=ZONE_A, placement_group="pg-1")
    assert planned(PlacementGroup("pg-1"), full).launches == ()
    assert len(planned(PlacementGroup("pg-2"), full).launches) == 1
    assert len(planned(None, full).launches) == 1


def test_pool_that_requires_a_placement_group_launches_nothing_outside_it() -> None:
    asking = pool(requirements=(Requirement(names.PLACEMENT_GROUP, "In", ("pg-1",)),))
    assert len(planned(PlacementGroup("pg-1"), pools=(asking,)).launches) == 1
    assert planned(PlacementGroup("pg-2"), pools=(asking,)).launches == ()
    assert planned(None, pools=(asking,)).launches == ()


def in_group(strategy: str, *pods: Pod, **fields: object) -> Snapshot:
    return snapshot(pods=pods, classes=(node_class(placement_group=PlacementGroup("pg-1", "", strategy)),), **fields)


def large(count: int, **fields: Any) -> list[Pod]:
    return [pod(f"web-{number}", cpu="3", **fields) for number in range(count)]


def test_a_spread_group_gets_seven_nodes_in_each_zone_and_no_more_in_the_next_decision() -> None:
    asked = in_group("spread", *large(18))
    plan = decide(asked)
    assert Counter(single_required_value(one.draft.requirements, names.ZONE) for one in plan.launches) == {
        ZONE_A: 7,
        ZONE_C: 7,
    }
    assert len(plan.scheduling_failures) == 4
    assert "only 7 instances in each zone" in plan.scheduling_failures[0].reasons[0][1].message
    claims = tuple(launch.draft.to_nodeclaim(NOW) for launch in plan.launches)
    assert decide(msgspec.structs.replace(asked, claims=claims)).launches == ()


def test_pools_share_their_spread_group() -> None:
    pools = (pool("first", weight=1, limits={"nodes": 10}), pool("second"))
    assert len(decide(in_group("spread", *large(18), pools=pools)).launches) == 14


def test_static_pool_gets_a_notice_when_its_spread_group_is_full() -> None:
    plan = decide(in_group("spread", pools=(pool(replicas=16),)))
    assert len(plan.launches) == 14
    assert any("only 7 instances in each zone" in notice.reason.message for notice in plan.notices)


def test_partition_group_has_no_instance_limit() -> None:
    assert len(decide(in_group("partition", *large(18))).launches) == 18


def test_a_cluster_group_stays_in_the_zone_of_its_first_instance() -> None:
    there = machine(zone=ZONE_C)
    labels = {names.PLACEMENT_GROUP: "pg-1", names.ZONE: ZONE_C, names.INSTANCE_TYPE: "t3.large"}
    first = claim(instance=there, meta=meta("workers-1", labels=labels))
    elsewhere = pod("elsewhere", cpu="3", node_selector={names.ZONE: ZONE_A})
    plan = decide(in_group("cluster", *large(2), elsewhere, claims=(first,), instances=(there,)))
    assert [single_required_value(launch.draft.requirements, names.ZONE) for launch in plan.launches] == [
        ZONE_C,
        ZONE_C,
    ]
    assert f"in one zone, {ZONE_C}" in plan.scheduling_failures[0].reasons[0][1].message
