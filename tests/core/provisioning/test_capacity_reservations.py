"""Capacity reservations, as Karpenter uses them and where Joinery differs."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.core.decide import decide
from agent.core.provisioning.instance_types import MarketData, build_instance_types
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.verification import PlanInvalid, verify
from agent.model import names
from agent.model.actions import Launch
from agent.model.ec2 import CapacityError, CapacityReservation, Instance, InstanceType, Subnet
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.names import ClassName, InstanceTypeName
from agent.model.plan import Plan
from agent.model.scheduling_constraints import PreferredTerm, Requirement, single_required_value
from tests.build import NOW, ZONE_A, ZONE_C, claim, conditions, machine, meta, node_class, pod, pool, snapshot
from tests.core.provisioning.capacity_reservations_helpers import DEFAULT, LARGE, MEDIUM, XLARGE, reserved


def asked(*types: InstanceType, pods: int | tuple[Pod, ...] = 6, **fields: Any) -> Snapshot:
    """Pods of which each of the small types holds one, and the largest three; or those given."""
    equal = (pod(f"web-{n}", cpu="1200m", memory="2Gi") for n in range(pods if isinstance(pods, int) else 0))
    about: dict[str, Any] = {
        "pods": pods if isinstance(pods, tuple) else tuple(equal),
        "instance_types": {DEFAULT: types},
    }
    return snapshot(**(about | fields))


def requirement(launch: Launch, key: str) -> tuple[str, ...] | None:
    return next((r.values for r in launch.draft.requirements if r.key == key and r.operator == "In"), None)


def taken(plan: Plan) -> list[str]:
    """The reservations of the launches that take a place of one."""
    return sorted(name for x in plan.launches for name in requirement(x, names.RESERVATION) or ())


def in_flight(name: str = "cr-1", instance: Instance | None = None, *true: str) -> NodeClaim:
    wanted = (Requirement(names.CAPACITY_TYPE, "In", ("reserved",)), Requirement(names.RESERVATION, "In", (name,)))
    labels = {
        names.NODEPOOL: "workers",
        names.INSTANCE_TYPE: "t3.medium",
        names.ZONE: ZONE_A,
        names.CAPACITY_TYPE: "reserved",
        names.RESERVATION: name,
    }
    own = meta("workers-0", labels=labels)
    if instance is None:
        return claim("workers-0", meta=own, requirements=wanted)
    return claim("workers-0", instance=instance, meta=own, requirements=wanted, conditions=conditions(*true))


def test_one_plan_launches_no_more_instances_than_a_reservation_has_available() -> None:
    plan = decide(asked(reserved(MEDIUM, 2)))
    assert taken(plan) == ["cr-1", "cr-1"]
    assert len(plan.placements) == 6


def test_all_reservations_are_used_before_on_demand_capacity() -> None:
    types = (reserved(reserved(MEDIUM, 1), 2, "cr-2", zone=ZONE_C), reserved(XLARGE, 1, "cr-3"))
    plan = decide(asked(*types, pods=7))
    assert taken(plan) == ["cr-1", "cr-2", "cr-2", "cr-3"]
    assert [x.capacity_type for x in plan.launches].count("on-demand") == len(plan.launches) - 4
    assert len(plan.placements) == 7


def test_pools_and_nodeclasses_share_a_reservation_and_the_lowest_count_applies() -> None:
    pools = (pool("first", node_class=DEFAULT), pool("second", node_class=ClassName("other")))
    types = {DEFAULT: (reserved(MEDIUM, 3),), ClassName("other"): (reserved(MEDIUM, 1),)}
    found = asked(pools=pools, classes=(node_class(), node_class("other")), instance_types=types)
    assert taken(decide(found)) == ["cr-1"]


def test_nodeclaim_counts_against_the_reservation_until_its_node_is_registered() -> None:
    types = (reserved(MEDIUM, 2),)
    waiting = asked(*types, claims=(in_flight(),))
    assert taken(decide(waiting)) == ["cr-1"]
    own = machine(1, claim="workers-0", capacity_type="reserved")
    launched = in_flight("cr-1", own, "Launched")
    assert taken(decide(asked(*types, claims=(launched,), instances=(own,)))) == ["cr-1"]
    joined = in_flight("cr-1", own, "Launched", "Registered", "Initialized")
    assert taken(decide(asked(*types, claims=(joined,), instances=(own,)))) == ["cr-1", "cr-1"]


@pytest.mark.parametrize(
    ("counted_after", "kinds", "places"),
    [
        (60, ("Launched",), 2),
        (60, ("Launched", "Registered"), 2),
        (5, ("Launched", "Registered"), 1),
        (-60, ("Launched", "Registered"), 1),
        (60, (), 1),
    ],
)
def test_nodeclaim_counts_against_the_reservation_until_ec2_is_polled_after_its_launch(
    counted_after: int, kinds: tuple[str, ...], places: int
) -> None:
    own = machine(1, claim="workers-0", capacity_type="reserved")
    held = in_flight("cr-1", own if kinds else None, *kinds)
    at = NOW + timedelta(seconds=counted_after)
    found = asked(reserved(MEDIUM, 2), claims=(held,), instances=(own,) if kinds else (), reservations_at=at)
    assert len(taken(decide(found))) == places


def test_offerings_are_built_from_the_reservations_that_a_nodeclass_resolved() -> None:
    kind = InstanceTypeName("m5.large")
    own = CapacityReservation("cr-1", kind, ZONE_A, 3)
    others = (
        CapacityReservation("cr-2", kind, ZONE_C, 1),
        CapacityReservation("cr-3", InstanceTypeName("m5.xlarge"), ZONE_A, 1),
    )
    subnets = (Subnet("subnet-a", ZONE_A),)
    market = MarketData(zones={kind: (ZONE_A, ZONE_C)}, on_demand={kind: 118_000_000})
    facts = [f for f in load_bundled_catalog().types if f.name == kind]
    [made] = build_instance_types(facts, market, node_class(subnets=subnets, reservations=(own, *others)))
    found = [o for o in made.offerings if o.capacity_type == "reserved"]
    assert [(o.reservation, o.zone, o.price_nano_usd, o.reservation_capacity) for o in found] == [
        ("cr-1", ZONE_A, 12, 3)
    ]


def test_offerings_that_ec2_reclaims_last_come_first_and_expiring_blocks_are_excluded() -> None:
    kind = InstanceTypeName("p5.48xlarge")
    block = CapacityReservation("cr-1", kind, ZONE_A, 1, kind="capacity-block", reclaimed_at=NOW + timedelta(hours=1))
    found = (
        msgspec.structs.replace(block, kind="default", reclaimed_at=None, interruptible=True, id="cr-0"),
        block,
        msgspec.structs.replace(block, kind="default", reclaimed_at=None, id="cr-2"),
    )

    def offered(minutes: int) -> list[tuple[str | None, str | None]]:
        now = NOW + timedelta(minutes=minutes)
        own = node_class(subnets=(Subnet("subnet-a", ZONE_A),), reservations=tuple(r.with_state_at(now) for r in found))
        facts = [f for f in load_bundled_catalog().types if f.name == kind]
        [made] = build_instance_types(facts, MarketData(zones={kind: (ZONE_A,)}, on_demand={}), own)
        return [
            (o.reservation, single_required_value(o.requirements, names.RESERVATION_TYPE))
            for o in made.offerings
            if o.available
        ]

    assert offered(49) == [("cr-2", "default"), ("cr-1", "capacity-block"), ("cr-0", "default")]
    assert offered(50) == [("cr-2", "default"), ("cr-0", "default")]


@pytest.mark.parametrize("asks", ["the pool", "the pod"])
@pytest.mark.parametrize(
    ("key", "value"),
    [(names.CAPACITY_TYPE, "reserved"), (names.RESERVATION_TYPE, "capacity-block"), (names.RESERVATION, "cr-9")],
)
def test_unschedulable_reason_mentions_reservations_that_have_not_started(asks: str, key: str, value: str) -> None:
    required = (Requirement(key, "In", (value,)),) if asks == "the pool" else ()
    waiting = pod(node_selector={key: value} if asks == "the pod" else {})
    [refusal] = decide(asked(MEDIUM, pods=(waiting,), pools=(pool(requirements=required),))).scheduling_failures
    assert "has not started yet, pods that need it stay pending until its start time" in refusal.reasons[0][1].message


def test_type_without_an_on_demand_price_can_be_launched_in_a_capacity_block() -> None:
    kind = reserved(MEDIUM, 2, price_nano_usd=0)
    plan = decide(asked(msgspec.structs.replace(kind, offerings=kind.offerings[-1:])))
    assert taken(plan) == ["cr-1", "cr-1"]


def test_full_reservation_is_not_used_and_one_without_a_count_is_unlimited() -> None:
    assert taken(decide(asked(reserved(MEDIUM, 0)))) == []
    assert taken(decide(asked(reserved(MEDIUM, None)))) == ["cr-1"] * 6


def test_static_pools_and_pending_pods_draw_from_the_same_reservation() -> None:
    pools = (pool("fixed", replicas=3), pool("workers"))
    plan = decide(asked(reserved(LARGE, 2), pods=9, pools=pools))
    static = [x for x in plan.launches if x.reason.code == "Static"]
    assert len(static) == 3
    assert taken(plan) == ["cr-1", "cr-1"]
    assert [requirement(x, names.RESERVATION) for x in static].count(("cr-1",)) == 2


def test_unlike_karpenter_launch_uses_a_slot_of_at_most_one_reservation() -> None:
    types = (reserved(reserved(MEDIUM, 1), 1, "cr-2"), reserved(LARGE, 1, "cr-3", price_nano_usd=10**9))
    plan = decide(asked(*types))
    assert taken(plan) == ["cr-1", "cr-2"]
    for launch in plan.launches:
        expected = ("reserved",) if requirement(launch, names.RESERVATION) else ("on-demand",)
        assert requirement(launch, names.CAPACITY_TYPE) == expected


def test_limits_also_apply_to_launches_into_reservations() -> None:
    limited = pool(limits={"nodes": 2})
    plan = decide(asked(reserved(MEDIUM, 5), pools=(limited,)))
    assert taken(plan) == ["cr-1", "cr-1"]
    assert {reason.code for r in plan.scheduling_failures for _, reason in r.reasons} == {"LimitExceeded"}


def test_unlike_karpenter_pods_beyond_the_reservation_get_on_demand_in_the_same_plan() -> None:
    plan = decide(asked(reserved(MEDIUM, 1)))
    assert sorted(p.pod for p in plan.placements) == sorted(p.key for p in asked().pods)
    rest = [x for x in plan.launches if x.capacity_type == "on-demand"]
    assert (taken(plan), sum(len(x.pods) for x in rest)) == (["cr-1"], 5)


def test_unlike_karpenter_preference_for_reserved_capacity_is_dropped_when_none_is_left() -> None:
    wish = PreferredTerm(1, (Requirement(names.CAPACITY_TYPE, "In", ("reserved",)),))
    wishing = tuple(pod(f"web-{n}", cpu="1200m", preferred_terms=(wish,)) for n in range(3))
    plan = decide(snapshot(pods=wishing, instance_types={DEFAULT: (reserved(MEDIUM, 1),)}))
    assert (taken(plan), len(plan.placements)) == (["cr-1"], 3)


def test_pods_that_require_a_reservation_are_unschedulable_once_it_is_full() -> None:
    selector = {names.CAPACITY_TYPE: "reserved"}
    wanting = tuple(pod(f"web-{n}", cpu="1200m", node_selector=selector) for n in range(3))
    for left, served in ((1, 1), (0, 0)):
        plan = decide(snapshot(pods=wanting, instance_types={DEFAULT: (reserved(MEDIUM, left),)}))
        assert (len(plan.placements), len(plan.scheduling_failures)) == (served, 3 - served)
        reasons = [reason for r in plan.scheduling_failures for _, reason in r.reasons]
        assert {reason.code for reason in reasons} == {"ReservationsFull"}
        assert "cr-1" in reasons[0].message


@pytest.mark.parametrize(
    "settings", [DecisionSettings(max_nodes=0), DecisionSettings(launches_per_minute=0)], ids=["nodes", "rate"]
)
def test_full_reservation_is_reported_instead_of_a_cluster_limit(settings: DecisionSettings) -> None:
    wanting = (pod(node_selector={names.CAPACITY_TYPE: "reserved"}),)
    [refusal] = decide(asked(reserved(MEDIUM, 0), pods=wanting, settings=settings)).scheduling_failures
    assert refusal.reasons[0][1].code == "ReservationsFull"


def test_max_price_is_reported_if_the_fallback_of_a_full_reservation_is_too_expensive() -> None:
    limits = DecisionSettings(max_price_nano_usd=1_000_000)
    [refusal] = decide(asked(reserved(MEDIUM, 0), pods=1, settings=limits)).scheduling_failures
    assert refusal.reasons[0][1].code == "MaxPricePerHour"


def test_unlike_karpenter_pods_without_an_alternative_have_the_reservation_before_others() -> None:
    only = pod("zz-only", cpu="1200m", node_selector={names.RESERVATION: "cr-1"})
    others = tuple(pod(f"web-{n}", cpu="1200m", memory="2Gi") for n in range(3))
    plan = decide(snapshot(pods=(*others, only), instance_types={DEFAULT: (reserved(MEDIUM, 1),)}))
    assert plan.scheduling_failures == ()
    assert next(x for x in plan.launches if only.key in x.pods).capacity_type == "reserved"


def test_a_launch_into_a_reservation_names_it_and_nothing_else() -> None:
    launch = decide(asked(reserved(MEDIUM, 1), LARGE, pods=1)).launches[0]
    assert (launch.capacity_type, launch.instance_types) == ("reserved", ("t3.medium",))
    assert requirement(launch, names.CAPACITY_TYPE) == ("reserved",)
    assert requirement(launch, names.RESERVATION) == ("cr-1",)
    assert launch.draft.labels[names.RESERVATION] == "cr-1"
    assert [o.zone for o in launch.candidates] == [ZONE_A]


def test_reservation_that_ec2_rejected_is_skipped_and_others_are_still_used() -> None:
    full = CapacityError("reserved", NOW.replace(year=2027), "t3.medium", ZONE_A, "cr-1", "ReservationCapacityExceeded")
    types = (reserved(reserved(MEDIUM, 2), 2, "cr-2"),)
    found = asked(*types)
    memory = msgspec.structs.replace(found.in_process_state, capacity_errors=(full,))
    assert taken(decide(msgspec.structs.replace(found, in_process_state=memory))) == ["cr-2", "cr-2"]


@pytest.mark.parametrize(("policy", "count"), [("Strict", 0), ("BestEffort", 2)])
def test_min_values_exclude_a_reservation_unless_they_may_be_relaxed(policy: Any, count: int) -> None:
    wide = pool(requirements=(Requirement(names.INSTANCE_TYPE, "Exists", (), 2),))
    found = asked(
        reserved(MEDIUM, 2), LARGE, XLARGE, pools=(wide,), settings=DecisionSettings(min_values_policy=policy)
    )
    plan = decide(found)
    assert (len(taken(plan)), plan.scheduling_failures) == (count, ())


def test_pool_that_requires_a_reservation_id_launches_only_into_that_reservation() -> None:
    pinned = pool(requirements=(Requirement(names.RESERVATION, "In", ("cr-1",)),))
    plan = decide(asked(reserved(MEDIUM, 1), pools=(pinned,)))
    assert (len(plan.launches), taken(plan)) == (1, ["cr-1"])
    assert decide(asked(MEDIUM, pools=(pinned,))).launches == ()


def question(left: int) -> tuple[SchedulingInput, SchedulingResult]:
    found = asked(reserved(MEDIUM, left), pods=2)
    given = build_scheduling_input(ClusterState.of(found), found.pods)
    return given, schedule(given)


def test_verifier_rejects_more_launches_than_a_reservation_has_available() -> None:
    given, answer = question(2)
    fewer = msgspec.structs.replace(given, instance_types={DEFAULT: (reserved(MEDIUM, 1),)})
    with pytest.raises(PlanInvalid, match="cr-1"):
        verify(fewer, answer)
    verify(given, answer)


def test_verifier_rejects_a_reserved_launch_that_allows_other_capacity_types() -> None:
    given, answer = question(2)
    loose = tuple(r for r in answer.launches[0].draft.requirements if r.key != names.CAPACITY_TYPE)
    draft = msgspec.structs.replace(answer.launches[0].draft, requirements=loose)
    launches = (msgspec.structs.replace(answer.launches[0], draft=draft), *answer.launches[1:])
    with pytest.raises(PlanInvalid, match="not limited to one capacity reservation"):
        verify(given, msgspec.structs.replace(answer, launches=launches))


def test_lower_bound_does_not_exceed_the_price_when_a_reservation_fits_only_some_pods() -> None:
    for left in range(4):
        price = decide(asked(reserved(MEDIUM, left))).price
        assert 0 < (price.lower_bound or 0) <= price.after
