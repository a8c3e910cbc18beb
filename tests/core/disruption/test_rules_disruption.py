"""Karpenter's rules of sections 20 to 24: which nodes may be disrupted, why, how many, and what comes first."""

import json
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.scheduling.pod_classification import eviction_cost
from agent.model import names
from agent.model.actions import DisruptNode, RelabelNode, UndisruptNode
from agent.model.ec2 import CapacityReservation, Offering, Subnet
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.observations import LastLaunchError
from agent.model.kubernetes import Condition, DisruptionBudget, Pod, Taint
from agent.model.names import ClaimName, ClassName, PoolName
from agent.model.scheduling_constraints import HostPort, Requirement
from tests.build import (
    NOW,
    TYPES,
    ZONE_A,
    after_failed_replacement,
    claim,
    conditions,
    instance_type,
    machine,
    meta,
    node_class,
    pod,
    pool,
)
from tests.core.disruption.rules_disruption_helpers import (
    ANY,
    HASHED,
    KIND,
    OLD,
    OPEN,
    READY,
    Own,
    going,
    gone,
    guard,
    kept,
    own,
    running,
    small,
    spotty,
    world,
)


def worth(cost: int) -> Pod:
    """A pod that somebody has put a price on."""
    return running("a", meta=meta("a", namespace="default", annotations={names.DELETION_COST: str(cost)}))


# 20. Who may be disrupted at all.


def test_each_plan_acts_on_one_voluntary_reason_with_drift_first() -> None:
    drifted = own(1, small("a"), annotations={names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"})
    empty, half, full = own(2), own(3, small("b")), own(4, small("c"))
    assert set(gone(drifted, empty, half, full).values()) == {"Drifted"}
    assert gone(empty, half, full) == {"workers-2": "Empty"}
    assert set(gone(half, full).values()) == {"Underutilized"}


@pytest.mark.parametrize(
    "changed",
    [
        {"conditions": conditions("Launched", "Registered", at=OLD)},
        {"pool": PoolName("another")},
        {"annotations": {names.DO_NOT_DISRUPT: "true"}},
    ],
    ids=["not initialised", "pool is gone", "annotated"],
)
def test_uninitialized_poolless_or_do_not_disrupt_node_is_not_a_candidate(changed: dict[str, Any]) -> None:
    assert gone(own(1)) == {"workers-1": "Empty"}
    assert gone(own(1, **changed)) == {}


def test_node_nominated_for_pending_pod_is_not_removed() -> None:
    there = own(1)
    assert gone(there, pods=(pod("soon", nominated_node=there.node.name),)) == {}


@pytest.mark.parametrize("kind", ["ReplicaSet", "DaemonSet"])
def test_do_not_disrupt_pod_blocks_its_node_and_is_named(kind: str) -> None:
    about = meta("safe", namespace="default", annotations={names.DO_NOT_DISRUPT: "true"})
    plan = decide(world(own(1, small("safe", meta=about, owner_kind=kind)), own(2, running("b"))))
    assert "workers-1" not in going(plan)
    assert "Pod default/safe" in kept(plan)


def test_exhausted_pdb_or_two_overlapping_pdbs_block_disruption() -> None:
    pair = own(1, small("a"), kind="t3.medium"), own(2, small("b"), kind="t3.medium")
    assert len(gone(*pair, pdbs=(guard(1),))) == 1
    plan = decide(world(*pair, pdbs=(guard(),)))
    assert going(plan) == {}
    assert "PodDisruptionBudget default/web" in kept(plan)
    assert gone(*pair, pdbs=(guard(1), guard(1, "more"))) == {}


def test_pdb_with_always_allow_policy_lets_unready_pods_be_evicted() -> None:
    ill = own(1, small("a", meta=meta("a", namespace="default")))
    ill = ill._replace(pods=tuple(msgspec.structs.replace(p, ready=False) for p in ill.pods))
    there = own(2, small("b"))
    assert gone(ill, there, pdbs=(guard(),)) == {}
    assert gone(ill, there, pdbs=(guard(always_allow_unhealthy=True),)) == {"workers-1": "Underutilized"}


def test_with_termination_grace_period_drift_ignores_pdbs_but_not_do_not_disrupt_on_node() -> None:
    old = {names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"}
    assert gone(own(1, small("a"), annotations=old), pdbs=(guard(),)) == {}
    assert gone(own(1, small("a"), annotations=old, termination_grace_seconds=60), pdbs=(guard(),)) == {
        "workers-1": "Drifted"
    }
    mine = old | {names.DO_NOT_DISRUPT: "true"}
    assert gone(own(1, small("a"), annotations=mine, termination_grace_seconds=60)) == {}


@pytest.mark.parametrize(("value", "holds"), [("true", True), ("2h", True), ("30m", False), ("false", False)])
def test_do_not_disrupt_with_duration_protects_pod_only_for_that_time(value: str, *, holds: bool) -> None:
    about = meta("a", namespace="default", annotations={names.DO_NOT_DISRUPT: value})
    protected = small("a", meta=about, started_at=NOW - timedelta(hours=1))
    plan = decide(world(own(1, protected), own(2, running("b"))))
    assert ("workers-1" not in going(plan)) is holds
    assert (f"protects it until {NOW + timedelta(hours=1):%H:%M:%S} UTC" in kept(plan)) is (value == "2h")


def test_eviction_cost_depends_on_priority_and_deletion_cost() -> None:
    assert eviction_cost(pod()) == 1
    assert eviction_cost(pod(priority=1 << 25)) == 2
    assert eviction_cost(worth(-(1 << 27))) == 0
    assert eviction_cost(pod(priority=2_000_000_000)) == 10


def test_unlike_karpenter_node_with_zero_eviction_cost_pod_is_not_empty() -> None:
    worthless = own(1, worth(-(1 << 30)))
    assert gone(worthless, pools=(pool(budgets=OPEN),)) == {}


def test_node_price_is_price_of_its_offering() -> None:
    offerings = (Offering(ZONE_A, "on-demand", 104_000_000), Offering(ZONE_A, "spot", 30_000_000))
    kinds = {ClassName("default"): (msgspec.structs.replace(TYPES[1], offerings=offerings),)}
    full = running("a", cpu="1900m")
    cheap = own(1, full, labels={names.CAPACITY_TYPE: "spot"})
    assert decide(world(own(1, full), cheap._replace(), instance_types=kinds, pools=(pool(),))).price.before
    assert decide(world(cheap, instance_types=kinds, pools=(pool(),))).price.before == 30_000_000


# 21. Budgets. Percentages and schedules have tests of their own.


def test_the_smallest_budget_for_the_reason_counts() -> None:
    empty = [own(n) for n in range(1, 7)]
    several = (
        DisruptionBudget(nodes="3"),
        DisruptionBudget(nodes="1", reasons=("Drifted",)),
        DisruptionBudget(nodes="5"),
    )
    assert len(gone(*empty, pools=(pool(budgets=several),))) == 3
    assert len(gone(*empty, pools=(pool(budgets=(DisruptionBudget(nodes="0", reasons=("Drifted",)),)),))) == 6


def test_percentages_round_up() -> None:
    empty = [own(n) for n in range(1, 7)]
    assert len(gone(*empty, pools=(pool(budgets=(DisruptionBudget(nodes="5%"),)),))) == 1
    assert len(gone(*empty, pools=(pool(budgets=(DisruptionBudget(nodes="40%"),)),))) == 3


def test_unready_or_disrupting_nodes_count_against_budget() -> None:
    two = (pool(budgets=(DisruptionBudget(nodes="2"),)),)
    ill = own(5, ready="False", ready_since=NOW)
    assert len(gone(own(1), own(2), own(3), pools=two)) == 2
    assert len(gone(own(1), own(2), own(3), ill, pools=two)) == 1


def test_invalid_budget_schedule_blocks_disruption_in_pool() -> None:
    broken = (DisruptionBudget(nodes="100%", schedule="at noon", duration_seconds=60),)
    plan = decide(world(own(1), pools=(pool(budgets=broken),)))
    assert going(plan) == {}
    assert "has an invalid schedule" in kept(plan)


def test_budget_with_empty_reasons_limits_nothing() -> None:
    assert len(gone(own(1), own(2), pools=(pool(budgets=(DisruptionBudget(nodes="0", reasons=()),)),))) == 2


def test_expired_and_interrupted_nodes_are_removed_despite_zero_budget() -> None:
    closed = (pool(budgets=(DisruptionBudget(nodes="0"),)),)
    assert gone(own(1, small("a"), expire_after_seconds=3600), pools=closed) == {"workers-1": "Expired"}
    assert gone(own(1, small("a"), interruption=NOW), pools=closed) == {"workers-1": "Interrupted"}


def test_each_disrupted_node_counts_against_budget() -> None:
    half = [own(n, small(f"p{n}")) for n in range(1, 7)]
    tight = (msgspec.structs.replace(ANY, budgets=(DisruptionBudget(nodes="2"),)),)
    assert len(gone(*half, pools=tight)) == 2


# 22. Consolidation.


def test_consolidate_after_is_measured_from_the_last_pod_event() -> None:
    waits = (msgspec.structs.replace(ANY, consolidate_after_seconds=600),)
    half = own(1, small("a"), kind="t3.medium"), own(2, small("b"), kind="t3.medium")
    assert len(gone(*half, pools=waits)) == 1
    fresh = [own(n, small(f"p{n}"), last_pod_event_at=NOW - timedelta(seconds=599)) for n in (1, 2)]
    plan = decide(world(*fresh, pools=waits))
    assert going(plan) == {}
    assert plan.next_at == NOW + timedelta(seconds=1)
    assert "consolidateAfter of NodePool workers blocks its removal until 12:00:01 UTC" in kept(plan)
    never = (msgspec.structs.replace(ANY, consolidate_after_seconds=None),)
    assert gone(*half, own(3), pools=never) == {}


def test_all_empty_nodes_are_removed_in_one_plan() -> None:
    assert len(gone(*(own(n) for n in range(1, 7)), own(9, running("a", cpu="1900m")))) == 6


def test_pods_are_consolidated_under_balanced_policy_but_not_when_empty() -> None:
    half = own(1, small("a"), kind="t3.medium"), own(2, small("b"), kind="t3.medium")
    assert gone(*half, pools=(pool(budgets=OPEN),)) == {}
    balanced = msgspec.structs.replace(ANY, consolidation_policy="Balanced")
    assert len(gone(*half, pools=(balanced,))) == 1


def test_pods_move_only_where_they_may_run() -> None:
    other = small("a", node_selector={names.INSTANCE_TYPE: "t3.large"})
    medium = own(2, small("b"), kind="t3.medium")
    assert gone(own(1, small("a")), medium) == {"workers-1": "Underutilized"}
    assert gone(own(1, other), medium) == {"workers-2": "Underutilized"}


def test_pods_are_not_moved_to_nodes_that_are_still_starting() -> None:
    starting = own(2, conditions=conditions("Launched", "Registered", at=NOW))
    assert gone(own(1, running("a", cpu="1900m", memory="6Gi")), starting) == {}


def test_pods_are_not_moved_to_nodes_in_their_own_consolidate_after() -> None:
    waits = (msgspec.structs.replace(ANY, consolidate_after_seconds=600),)
    settled, fresh = own(1, running("a", cpu="1500m", memory="6Gi")), own(2, last_pod_event_at=NOW)
    assert gone(settled, fresh, pools=waits) == {}


def test_unschedulable_pods_do_not_block_consolidation() -> None:
    nowhere = pod("nowhere", node_selector={"example.com/no": "such"})
    half = own(1, small("a"), kind="t3.medium"), own(2, small("b"), kind="t3.medium")
    assert len(gone(*half, pods=(nowhere,))) == 1


def test_nodes_of_two_pools_are_consolidated_into_one() -> None:
    """A pool that moves pods needs its part of the saving: here two nodes of two pools become one."""
    others = own(2, small("b"), kind="t3.medium", labels={names.NODEPOOL: "others"}, pool=PoolName("others"))
    pools = (ANY, msgspec.structs.replace(ANY, meta=meta("others")))
    assert len(gone(own(1, small("a"), kind="t3.medium"), others, pools=pools)) == 1


def test_unlike_karpenter_several_nodes_are_replaced_by_several() -> None:
    port = (HostPort(8080),)
    heavy = [own(n, running(f"a{n}", host_ports=port), kind="t3.xlarge") for n in (1, 2, 3)]
    plan = decide(world(*heavy))
    assert set(going(plan).values()) == {"Underutilized"}
    assert len(going(plan)) == 3
    assert len(plan.launches) > 1
    assert plan.price.after < plan.price.before * 0.99


def test_replacement_allows_no_type_more_expensive_than_replaced_node() -> None:
    plan = decide(world(own(1, running("a", cpu="1500m", memory="2Gi"))))
    (launch,) = plan.launches
    assert (launch.instance_type, launch.instance_types) == ("t3.medium", ("t3.medium",))
    assert next(r for r in launch.draft.requirements if r.key == names.INSTANCE_TYPE).values == ("t3.medium",)


def test_replacement_planned_as_spot_is_not_launched_on_demand() -> None:
    plan = decide(world(own(1, running("a", cpu="1500m")), instance_types=spotty(20) | {}))
    for launch in plan.launches:
        kinds = next(r for r in launch.draft.requirements if r.key == names.CAPACITY_TYPE)
        assert kinds.values == ("spot",)


@pytest.mark.parametrize(("count", "goes"), [(1, False), (20, True)])
def test_spot_to_spot_consolidation_requires_many_candidate_types(count: int, *, goes: bool) -> None:
    there = own(1, running("a", cpu="1500m"), kind="t3.xlarge", labels={names.CAPACITY_TYPE: "spot"})
    spot = msgspec.structs.replace(ANY, requirements=(Requirement(names.CAPACITY_TYPE, "In", ("spot",)),))
    asked = world(there, instance_types=spotty(count), pools=(spot,))
    assert bool(going(decide(asked))) is goes
    off = msgspec.structs.replace(asked, settings=DecisionSettings(spot_to_spot_consolidation=False))
    assert going(decide(off)) == {}


def test_unlike_karpenter_any_subset_of_nodes_can_be_consolidated_together() -> None:
    """Karpenter tries only those that come first in one order."""
    full = [own(n, running(f"f{n}", cpu="1900m", memory="7Gi")) for n in range(1, 9)]
    half = [own(n, small(f"h{n}"), kind="t3.medium") for n in range(11, 14)]
    assert len(gone(*full, *half)) == 2
    assert set(gone(*full, *half)) < {n.claim.name for n in half}


def test_node_not_worth_consolidating_reports_why() -> None:
    plan = decide(world(own(1, running("a", cpu="1900m", memory="3Gi"), kind="t3.medium")))
    assert going(plan) == {}
    assert "Underutilized Node" in kept(plan)
    assert "$0.0520/h" in kept(plan)
    unready = (node_class(conditions=(Condition("Ready", "False", "NoImages", "no image"),)),)
    plan = decide(world(own(1, running("a", cpu="1900m", memory="3Gi"), kind="t3.medium"), classes=unready))
    assert "no NodePool can launch a node for those pods right now" in kept(plan)


def test_between_consolidation_searches_no_node_is_removed_and_last_reasons_are_reported() -> None:
    idle = world(own(1, small("a")), own(2, small("b")))
    assert going(decide(idle))
    assert not going(decide(msgspec.structs.replace(idle, consolidate=False)))
    full = world(own(1, running("a", cpu="1900m", memory="3Gi"), kind="t3.medium"))
    last = decide(full)
    later = decide(msgspec.structs.replace(full, consolidate=False, in_process_state=last.in_process_state))
    assert last.blocked == later.blocked != ()


def test_consolidation_is_skipped_if_gain_is_too_small_for_pods_evicted() -> None:
    """Moving many pods for a few hundredths of a price is no gain."""
    pods = [running(f"p{n}", cpu="100m", memory="200Mi") for n in range(18)]
    slightly = {ClassName("default"): (instance_type("new.large", 2, 8, 0.1), *TYPES[1:])}
    assert gone(own(1, *pods), instance_types=slightly) == {}


# 23. What comes first.


def test_node_is_removed_only_once_its_replacement_is_initialized() -> None:
    leaving = own(1, running("a", cpu="1500m", memory="2Gi"))
    first = decide(world(leaving))
    (gone_node,) = (a for a in first.actions if isinstance(a, DisruptNode))
    (launch,) = first.launches
    assert gone_node.waits_for == (launch.draft.name,)
    marked = msgspec.structs.replace(
        leaving.claim,
        meta=msgspec.structs.replace(leaving.claim.meta, annotations={names.REPLACED_BY: '["workers-2"]'}),
        conditions=(*leaving.claim.conditions, Condition("DisruptionReason", "True", "Underutilized", "", NOW)),
    )
    tainted = msgspec.structs.replace(leaving.node, taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"),))
    waiting = leaving._replace(claim=marked, node=tainted)
    coming = own(2, kind="t3.medium", conditions=conditions("Launched", "Registered", at=NOW))
    assert gone(waiting, coming) == {}
    assert gone(waiting, own(2, kind="t3.medium")) == {"workers-1": "Underutilized"}
    # 23.4: it never came.
    failed = msgspec.structs.replace(coming.claim, meta=msgspec.structs.replace(coming.claim.meta, deleted_at=NOW))
    plan = decide(world(waiting, coming._replace(claim=failed)))
    assert going(plan) == {}
    assert [a.claim.name for a in plan.actions if isinstance(a, UndisruptNode)] == ["workers-1"]
    assert "replacement/workers-1" in plan.stored.backoffs
    # It came, and is not initialised after an hour.
    late = decide(world(waiting, coming, now=NOW + timedelta(hours=1)))
    assert [a.claim.name for a in late.actions if isinstance(a, UndisruptNode)] == ["workers-1"]


def test_cheaper_replacement_must_satisfy_min_values() -> None:
    there = own(1, running("a", cpu="1500m", memory="2Gi"))
    for least, replaced in ((1, True), (2, False)):
        wanted = Requirement(names.INSTANCE_TYPE, "In", tuple(KIND), min_values=least)
        pools = (msgspec.structs.replace(ANY, requirements=(wanted,)),)
        assert bool(gone(there, pools=pools)) == replaced


@pytest.mark.parametrize(
    ("outcomes", "backs_off"),
    [(["sold out"], False), (["sold out", "sold out"], False), (["denied"], True), (["sold out", "bought"], True)],
)
def test_node_does_not_back_off_if_all_replacements_failed_for_lack_of_capacity(
    outcomes: list[str], backs_off: bool
) -> None:
    replacements, answers = [], {}
    for number, outcome in enumerate(outcomes):
        name = f"new-{number}"
        if outcome == "bought":
            replacements.append(claim(name, instance=machine(2, claim=name)))
        else:
            replacements.append(claim(name, meta=meta(name, labels={names.NODEPOOL: "workers"}, deleted_at=NOW)))
        # The one that was bought has got its instance at the second attempt.
        answers[replacements[-1].uid] = LastLaunchError(1, "Refused", "", capacity=outcome != "denied", at=NOW)
    old = own(
        1,
        running("a", cpu="1500m", memory="2Gi"),
        annotations={names.REPLACED_BY: json.dumps([one.name for one in replacements])},
        conditions=(*conditions(*READY, at=OLD), Condition("DisruptionReason", "True", "Expired", "", NOW)),
        taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"),),
    )
    plan = decide(world(old, claims=(old.claim, *replacements), in_process_state=InProcessState(launch_errors=answers)))
    assert [a.claim.name for a in plan.actions if isinstance(a, UndisruptNode)] == ["workers-1"]
    assert ("replacement/workers-1" in plan.stored.backoffs) == backs_off


def test_node_backs_off_after_failed_replacement() -> None:
    there = own(1, running("a", cpu="1500m", memory="2Gi"))
    again = decide(world(there, configmap=after_failed_replacement(there.claim)))
    assert going(again) == {}
    assert "the last replacement for node" in kept(again)


# 24. Drift, expiry, repair.


@pytest.mark.parametrize(
    ("about", "told"),
    [
        ({"annotations": HASHED | {names.NODEPOOL_HASH: "0"}}, "launched before NodePool workers changed"),
        ({"labels": {names.ZONE: "ap-northeast-2b"}}, "no longer allows topology.kubernetes.io/zone"),
        ({"labels": {names.INSTANCE_TYPE: "t1.micro"}}, "instance type t1.micro is no longer offered"),
        ({"image_id": "ami-0"}, "image ami-0 is no longer selected by EC2NodeClass default"),
    ],
)
def test_node_drifts_on_changed_pool_hash_requirement_instance_type_or_image(about: dict[str, Any], told: str) -> None:
    zones = msgspec.structs.replace(ANY, requirements=(Requirement(names.ZONE, "In", (ZONE_A,)),))
    assert gone(own(1, running("a", cpu="1900m", memory="6Gi"), annotations=HASHED), pools=(zones,)) == {}
    plan = decide(world(own(1, running("a", cpu="1900m", memory="6Gi"), **about), pools=(zones,)))
    assert going(plan) == {"workers-1": "Drifted"}
    assert any(told in a.reason.message for a in plan.actions if isinstance(a, DisruptNode))


def test_hashes_of_another_version_are_not_compared() -> None:
    other = {names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "of another release"}
    assert gone(own(1, running("a", cpu="1900m", memory="6Gi"), annotations=other)) == {}


def test_subnets_and_security_groups_of_the_instance_drift_too() -> None:
    there = own(1, running("a", cpu="1900m", memory="6Gi"))
    for changed in ({"subnet_id": "subnet-old"}, {"security_groups": ("sg-old",)}):
        moved = there._replace(machine=msgspec.structs.replace(there.machine, **changed))
        assert gone(moved) == {"workers-1": "Drifted"}, changed
    same = {"subnet_id": "subnet-a", "security_groups": ("sg-1",)}
    assert gone(there._replace(machine=msgspec.structs.replace(there.machine, **same))) == {}


def test_drifted_node_of_static_pool_waits_for_replacement_even_if_empty() -> None:
    old = HASHED | {names.NODEPOOL_HASH: "0"}
    static = msgspec.structs.replace(ANY, replicas=2)
    plan = decide(world(own(1, annotations=old), own(2, annotations=HASHED), pools=(static,)))
    (drifted,) = (a for a in plan.actions if isinstance(a, DisruptNode))
    (launch,) = plan.launches
    assert (drifted.claim.name, drifted.waits_for) == ("workers-1", (launch.draft.name,))
    full = msgspec.structs.replace(static, limits={"nodes": 1})
    assert len(gone(own(1, annotations=old), own(2, annotations=old), pools=(full,))) == 0


def test_a_node_of_a_full_reservation_does_not_drift() -> None:
    reservation = CapacityReservation("cr-1", "t3.large", ZONE_A, 1)
    held = own(1, running("a", cpu="1900m"), labels={names.CAPACITY_TYPE: "reserved", names.RESERVATION: "cr-1"})
    held = held._replace(machine=msgspec.structs.replace(held.machine, capacity_type="reserved"))
    classes = (node_class(reservations=(reservation,), subnets=(Subnet("subnet-a", ZONE_A),)),)
    assert gone(held, classes=classes, pools=(pool(budgets=OPEN),)) == {}
    assert gone(held, pools=(pool(budgets=OPEN),)) == {"workers-1": "Drifted"}
    # The reservation may have ended since EC2 was asked for instances.
    assert gone(held, pools=(pool(budgets=OPEN),), instances_listed_at=NOW, reservations_at=NOW) == {}


def test_node_that_outlives_its_reservation_is_kept_and_relabeled_on_demand() -> None:
    held = own(1, running("a", cpu="1900m"), labels={names.CAPACITY_TYPE: "reserved", names.RESERVATION: "cr-1"})
    plan = decide(world(held, pools=(pool(budgets=OPEN),)))
    [labels] = [a.labels for a in plan.actions if isinstance(a, RelabelNode)]
    assert labels == {names.CAPACITY_TYPE: "on-demand"} | dict.fromkeys(names.RESERVATION_LABELS)
    assert going(plan) == {}
    right = own(1, running("a", cpu="1900m"))
    assert [a for a in decide(world(right)).actions if isinstance(a, RelabelNode)] == []


def test_a_pool_at_its_limit_can_replace_its_nodes() -> None:
    old = HASHED | {names.NODEPOOL_HASH: "0"}
    full = msgspec.structs.replace(ANY, limits={"cpu": 2000})
    plan = decide(world(own(1, running("a", cpu="1900m"), annotations=old), pools=(full,)))
    assert going(plan) == {"workers-1": "Drifted"}
    assert len(plan.launches) == 1


def test_drifted_nodes_are_replaced_within_budget_and_empty_ones_are_removed_first() -> None:
    old = HASHED | {names.NODEPOOL_HASH: "0"}
    used = [own(n, running(f"a{n}", cpu="1900m", memory="6Gi"), annotations=old) for n in range(1, 5)]
    two = (msgspec.structs.replace(ANY, budgets=(DisruptionBudget(nodes="2"),)),)
    plan = decide(world(*used, own(9, annotations=old), pools=two))
    assert len(going(plan)) == 2
    assert "workers-9" in going(plan)
    (launch,) = plan.launches
    assert launch.reason.code == "Drifted"


def test_unlike_karpenter_expired_node_is_replaced_before_it_is_removed() -> None:
    plan = decide(world(own(1, running("a", cpu="1900m", memory="6Gi"), expire_after_seconds=3600)))
    (expired,) = (a for a in plan.actions if isinstance(a, DisruptNode))
    (launch,) = plan.launches
    assert (expired.reason.code, expired.waits_for) == ("Expired", (launch.draft.name,))
    young = decide(world(own(1, running("a", cpu="1900m", memory="6Gi"), expire_after_seconds=9 * 3600 + 60)))
    assert going(young) == {}
    assert young.next_at == NOW + timedelta(minutes=1)


def test_node_unhealthy_for_30_minutes_is_replaced_unless_many_are_unhealthy() -> None:
    def ill(number: int, minutes: int) -> Own:
        return own(number, small(f"i{number}"), ready="Unknown", ready_since=NOW - timedelta(minutes=minutes))

    well = [own(n, running(f"w{n}", cpu="1900m", memory="6Gi")) for n in range(10, 19)]
    calm = {"pools": (pool(budgets=OPEN),)}
    assert gone(ill(1, 29), *well, **calm) == {}
    assert gone(ill(1, 30), *well, **calm) == {"workers-1": "Unhealthy"}
    assert gone(ill(1, 30), *well, settings=DecisionSettings(repair=False), **calm) == {}
    plan = decide(world(*(ill(n, 60) for n in range(1, 5)), *well, **calm))
    assert going(plan) == {}
    assert "4 of 13 nodes of NodePool workers are unhealthy" in kept(plan)


def test_nodes_with_older_kubernetes_drift_when_pool_requests_newer_version() -> None:
    old = own(1, running("a", cpu="1900m", memory="6Gi"), kubelet_version="v1.35.4")
    assert gone(old) == {}
    about = meta("workers", annotations={names.KUBERNETES_VERSION: "1.36"})
    assert gone(old, pools=(msgspec.structs.replace(ANY, meta=about),)) == {"workers-1": "Drifted"}


def upgrade_to(wanted: str, old_versions: list[str], new_versions: list[str]) -> tuple[list[str], list[str]]:
    """Return the kubelet versions of the nodes that drift, and the warnings. New nodes were launched for ``wanted``."""
    annotations = {names.KUBERNETES_VERSION: wanted}
    nodes = []
    for number, version in enumerate([*old_versions, *new_versions]):
        claim_annotations = annotations if number >= len(old_versions) else {}
        large_pod = running(f"a{number}", cpu="1900m", memory="6Gi")
        nodes.append(own(number + 1, large_pod, kubelet_version=version, annotations=claim_annotations))
    upgraded_pool = msgspec.structs.replace(ANY, meta=meta("workers", annotations=annotations))
    plan = decide(world(*nodes, pools=(upgraded_pool,), join_version="v1.36.10"))
    drifted = [entry.node.kubelet_version for entry in nodes if going(plan).get(entry.claim.name) == "Drifted"]
    return drifted, [notice.reason.code for notice in plan.notices if notice.warning]


def test_nodes_of_an_older_patch_release_drift() -> None:
    assert upgrade_to("1.36.10", ["v1.36.9", "v1.36.10+vendor", "v1.36.11"], []) == (["v1.36.9"], [])


def test_a_pool_that_names_only_a_minor_version_keeps_all_its_patch_releases() -> None:
    assert upgrade_to("1.36", ["v1.36.0"], ["v1.36.1"]) == ([], [])


def test_if_new_nodes_lack_the_patch_release_only_nodes_that_are_older_than_all_of_them_drift() -> None:
    result = upgrade_to("1.36.10", ["v1.35.4", "v1.36.0", "v1.36.1"], ["v1.36.1", "v1.36.2", "v1.36.10"])
    assert result == (["v1.35.4", "v1.36.0"], ["UpgradeFailed"])


def test_the_advice_for_an_old_kubelet_from_a_baked_image_forces_a_new_bake() -> None:
    """Without --again, `joinery bake` answers that the image is up to date, and bakes nothing."""
    annotations = {names.KUBERNETES_VERSION: "1.36.10"}
    new_node = own(1, kubelet_version="v1.36.9", annotations=annotations)
    tags = new_node.machine.tags | {names.TAG_BAKED_FROM: "ami-baked=ami-1"}
    new_node = new_node._replace(machine=msgspec.structs.replace(new_node.machine, image_id="ami-baked", tags=tags))
    upgraded_pool = msgspec.structs.replace(ANY, meta=meta("workers", annotations=annotations))
    plan = decide(world(new_node, pools=(upgraded_pool,), join_version="v1.36.10"))
    [message] = [notice.reason.message for notice in plan.notices if notice.reason.code == "UpgradeFailed"]
    assert "`joinery bake --again default`" in message


def test_names_of_replacements_are_new_each_time() -> None:
    plan = decide(world(*(own(n, running(f"a{n}", cpu="1500m", memory="2Gi")) for n in range(1, 5)), pods=(pod(),)))
    drafted = [ClaimName(launch.draft.name) for launch in plan.launches]
    assert len(set(drafted)) == len(drafted)
