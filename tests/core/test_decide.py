"""Whole decisions: which pods get new nodes, which are unschedulable and why, and that nothing is done twice."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.core.decide import decide
from agent.model import actions as a
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import DisruptionBudget, Node, NodeClaim, Taint, Toleration
from agent.model.names import ClassName, InstanceTypeName
from agent.model.plan import Plan
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement
from tests.build import (
    GIB,
    NOW,
    TYPES,
    ZONE_A,
    ZONE_C,
    claim,
    conditions,
    instance_type,
    machine,
    meta,
    node,
    node_class,
    pod,
    pool,
    snapshot,
)


def bought(plan: Plan) -> list[tuple[str, int]]:
    return [(x.instance_type, len(x.pods)) for x in plan.launches]


def why(plan: Plan, name: str = "web") -> list[str]:
    (found,) = [r for r in plan.scheduling_failures if r.pod == f"default/{name}"]
    return [str(reason) for _, reason in found.reasons]


def test_cheapest_instance_type_that_fits_the_pod_is_launched() -> None:
    assert bought(decide(snapshot(pods=(pod(),)))) == [("t3.medium", 1)]
    assert bought(decide(snapshot(pods=(pod(memory="6Gi"),)))) == [("t3.large", 1)]


def test_at_equal_price_fewer_nodes_are_launched() -> None:
    pods = tuple(pod(f"w{n}") for n in range(7))
    assert bought(decide(snapshot(pods=pods))) == [("t3.xlarge", 4), ("t3.large", 2), ("t3.medium", 1)]


def test_plan_does_not_depend_on_the_order_of_pods() -> None:
    pods = tuple(pod(f"w{n}", cpu=f"{100 * (n % 5 + 1)}m") for n in range(20))
    assert msgspec.json.encode(decide(snapshot(pods=pods)).actions) == msgspec.json.encode(
        decide(snapshot(pods=pods[::-1])).actions
    )


def test_in_flight_nodeclaim_counts_as_capacity_so_nothing_is_launched_twice() -> None:
    first = decide(snapshot(pods=(pod(),)))
    draft = first.launches[0].draft
    flying = claim(draft.name, requests=draft.requests, requirements=draft.requirements)
    second = decide(snapshot(pods=(pod(),), claims=(flying,), busy=(draft.name,)))
    assert bought(second) == []
    assert [p.claim for p in second.placements] == [draft.name]


def test_existing_nodes_including_unmanaged_ones_are_used_before_launching() -> None:
    fixed = node(machine(7), meta=meta("fixed"), taints=(), provider_id=None)
    plan = decide(snapshot(pods=(pod(),), nodes=(fixed,)))
    assert bought(plan) == []
    assert [p.node for p in plan.placements] == ["fixed"]


@pytest.mark.parametrize(
    ("changed", "sentence"),
    [
        ({"cpu": "9"}, "needs 9 CPUs, but"),
        ({"node_selector": {"kubernetes.io/arch": "arm64"}}, "label kubernetes.io/arch=arm64, which"),
        ({"node_selector": {"example.com/team": "blue"}}, "example.com/team=blue"),
    ],
)
def test_scheduling_failure_names_the_constraint_that_excludes_all_instance_types(
    changed: dict[str, Any], sentence: str
) -> None:
    assert sentence in why(decide(snapshot(pods=(pod(**changed),))))[0]


def test_tainted_nodepool_launches_only_for_pods_that_tolerate_the_taint() -> None:
    tainted = pool(taints=(Taint("workload", "NoSchedule", "ai"),))
    assert "workload=ai:NoSchedule" in why(decide(snapshot(pods=(pod(),), pools=(tainted,))))[0]
    tolerating = pod(tolerations=(Toleration("workload", "Equal", "ai", "NoSchedule"),))
    assert bought(decide(snapshot(pods=(tolerating,), pools=(tainted,)))) == [("t3.medium", 1)]


def test_pod_with_unsupported_constraint_is_unschedulable_and_the_constraint_is_named() -> None:
    fixed = node(machine(7), meta=meta("fixed"), taints=(), provider_id=None)
    picky = pod(unsupported=("spec.topologySpreadConstraints",))
    plan = decide(snapshot(pods=(picky,), nodes=(fixed,)))
    assert (plan.launches, plan.placements) == ((), ())
    assert "spec.topologySpreadConstraints" in why(plan)[0]


def test_nodepool_with_higher_weight_is_tried_first_and_the_next_is_the_fallback() -> None:
    heavy = pool("heavy", weight=10, requirements=(Requirement(names.INSTANCE_TYPE, "In", ("t3.medium",)),))
    plan = decide(snapshot(pods=(pod("small"), pod("large", memory="6Gi")), pools=(pool("light"), heavy)))
    assert sorted((x.draft.pool, x.instance_type) for x in plan.launches) == [
        ("heavy", "t3.medium"),
        ("light", "t3.large"),
    ]


@pytest.mark.parametrize(("limit", "expected"), [(4000, 4), (3999, 2), (2000, 2), (1999, 0)])
def test_nodepool_limits_are_fully_used_but_never_exceeded(limit: int, expected: int) -> None:
    pods = tuple(pod(f"w{n}") for n in range(9))
    plan = decide(snapshot(pods=pods, pools=(pool(limits={"cpu": limit}),)))
    assert sum(len(x.pods) for x in plan.launches) == expected
    assert len(plan.scheduling_failures) == 9 - expected
    assert all(r.reasons[0][1].code == "LimitExceeded" for r in plan.scheduling_failures)


def test_in_flight_nodeclaim_counts_against_limits_as_its_largest_instance_type() -> None:
    flying = claim(requirements=(Requirement(names.INSTANCE_TYPE, "In", ("t3.medium", "t3.xlarge")),))
    plan = decide(
        snapshot(pods=(pod("b", cpu="2"),), claims=(flying,), pools=(pool(limits={"cpu": 5000}),), busy=(flying.name,))
    )
    assert bought(plan) == []


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        (DecisionSettings(max_nodes=0), "MaxNodes"),
        (DecisionSettings(launches_per_minute=0), "LaunchRate"),
        (DecisionSettings(max_price_nano_usd=1), "MaxPricePerHour"),
    ],
)
def test_cluster_wide_limit_blocks_the_launch_and_is_the_reported_reason(settings: DecisionSettings, code: str) -> None:
    plan = decide(snapshot(pods=(pod(),), settings=settings))
    assert bought(plan) == []
    assert plan.scheduling_failures[0].reasons[0][1].code == code


@pytest.mark.parametrize("brake", [{"max_nodes": 0}, {"launches_per_minute": 0}, {"max_price_nano_usd": 1}])
@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"limits": {"cpu": 1000}}, "LimitExceeded"),
        ({"requirements": (Requirement(names.INSTANCE_TYPE, "Exists", min_values=50),)}, "NoCompatibleInstanceTypes"),
    ],
)
def test_cluster_wide_limit_is_not_the_reason_if_the_nodepool_rejects_the_pod_anyway(brake, fields, code) -> None:
    [refusal] = decide(
        snapshot(pods=(pod(),), pools=(pool(**fields),), settings=DecisionSettings(**brake))
    ).scheduling_failures
    assert refusal.reasons[0][1].code == code


def test_cluster_wide_limit_is_the_reason_if_min_values_are_best_effort() -> None:
    wide = pool(requirements=(Requirement(names.INSTANCE_TYPE, "Exists", min_values=50),))
    limits = DecisionSettings(max_nodes=0, min_values_policy="BestEffort")
    [refusal] = decide(snapshot(pods=(pod(),), pools=(wide,), settings=limits)).scheduling_failures
    assert refusal.reasons[0][1].code == "MaxNodes"


def test_offering_with_a_recent_capacity_error_is_skipped_until_the_error_expires() -> None:
    refused = CapacityError("on-demand", NOW + timedelta(seconds=1), "t3.medium", ZONE_A)
    elsewhere = decide(snapshot(pods=(pod(),), in_process_state=InProcessState(capacity_errors=(refused,))))
    assert (elsewhere.launches[0].instance_type, elsewhere.launches[0].zone) == ("t3.medium", ZONE_C)
    both = msgspec.structs.replace(refused, zone="")
    dearer = decide(snapshot(pods=(pod(),), in_process_state=InProcessState(capacity_errors=(both,))))
    assert dearer.launches[0].instance_type == "t3.large"
    later = snapshot(
        pods=(pod(),), in_process_state=InProcessState(capacity_errors=(both,)), now=NOW + timedelta(seconds=2)
    )
    assert decide(later).launches[0].instance_type == "t3.medium"


def test_open_batch_window_yields_no_launches_and_no_scheduling_failures() -> None:
    plan = decide(snapshot(pods=(pod(), pod("big", cpu="99")), provision=False))
    assert (plan.launches, plan.scheduling_failures) == ((), ())


def test_nothing_is_launched_while_paused() -> None:
    assert bought(decide(snapshot(pods=(pod(),), configmap=StateConfigMap(paused=True)))) == []


def test_invalid_nodepool_does_not_block_other_nodepools() -> None:
    broken = pool("broken", faults=("spec.weight: must be 1..100",), weight=100)
    plan = decide(snapshot(pods=(pod(),), pools=(broken, pool())))
    assert [x.draft.pool for x in plan.launches] == ["workers"]


def test_observed_node_capacity_replaces_the_estimate() -> None:
    """A pod that does not fit the node that was bought for it must not make us buy the same node for ever."""
    small = Resources(2000, 2 * GIB, 110, 40 * GIB)
    instance = machine(instance_type=InstanceTypeName("t3.large"))
    seen = node(instance, taints=(), capacity=small, allocatable=small)
    held = claim(instance=instance, conditions=conditions("Launched", "Registered", "Initialized"))
    plan = decide(snapshot(pods=(pod(memory="6Gi"),), claims=(held,), instances=(instance,), nodes=(seen,)))
    assert bought(plan) == [("t3.xlarge", 1)]


def empty(number: int = 1, *, idle: int = 60, **fields: Any) -> tuple[NodeClaim, Node]:
    instance = machine(number, claim=f"workers-{number}")
    since = conditions("Launched", "Registered", "Initialized", at=NOW - timedelta(seconds=idle))
    return (
        claim(f"workers-{number}", instance=instance, conditions=since, **fields),
        node(instance, taints=()),
    )


def world(*pairs: tuple[NodeClaim, Node], **fields: Any) -> Snapshot:
    machines = tuple(machine(n + 1, claim=c.name) for n, (c, _) in enumerate(pairs))
    about: dict[str, Any] = {
        "claims": tuple(c for c, _ in pairs),
        "nodes": tuple(n for _, n in pairs),
        "instances": machines,
        "pools": (pool(budgets=()),),
    }
    return snapshot(**(about | fields))


def gone(plan: Plan) -> list[str]:
    return [x.claim.name for x in plan.actions if isinstance(x, a.DisruptNode)]


def test_empty_node_is_removed_after_consolidate_after_and_the_plan_says_when() -> None:
    assert gone(decide(world(empty(idle=30)))) == ["workers-1"]
    early = decide(world(empty(idle=29)))
    assert gone(early) == []
    assert early.next_at == NOW + timedelta(seconds=1)
    assert "consolidateAfter" in early.blocked[0].message


def test_node_with_only_daemonset_mirror_and_finished_pods_counts_as_empty() -> None:
    pair = empty()
    name = pair[1].name
    idle = (
        pod("d", node=name, owner_kind="DaemonSet"),
        pod("m", node=name, owner_kind="Node"),
        pod("f", node=name, phase="Succeeded"),
    )
    assert gone(decide(world(pair, pods=idle))) == ["workers-1"]
    assert gone(decide(world(pair, pods=(*idle, pod("w", node=name))))) == []


def test_empty_node_is_not_removed_if_a_pending_pod_fits_on_it() -> None:
    plan = decide(world(empty(), pods=(pod(),)))
    assert gone(plan) == []
    assert bought(plan) == []


@pytest.mark.parametrize(("nodes", "expected"), [("1", 1), ("50%", 2), ("10%", 1), ("0", 0), ("100%", 3)])
def test_disruption_budgets_count_nodes_that_are_already_being_disrupted(nodes: str, expected: int) -> None:
    pairs = [empty(n) for n in (1, 2, 3)]
    plan = decide(world(*pairs, pools=(pool(budgets=(DisruptionBudget(nodes),)),)))
    assert len(gone(plan)) == expected
    going = decide(world(*pairs, pools=(pool(budgets=(DisruptionBudget(nodes),)),), busy=("workers-1",)))
    assert len(gone(going)) == max(0, expected - 1) if expected < 3 else 2


def test_leftover_disrupted_taint_is_removed_when_the_node_is_needed_again() -> None:
    held, bare = empty()
    tainted = msgspec.structs.replace(bare, taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"),))
    plan = decide(world((held, tainted), pods=(pod("w", node=bare.name),)))
    assert [type(x) for x in plan.actions if isinstance(x, a.UndisruptNode)] == [a.UndisruptNode]


def test_disruption_that_was_started_but_never_carried_out_is_rolled_back() -> None:
    """As after a crash between the mark and the deletion: the node would take no pods and never go."""
    held, bare = empty()
    marked = msgspec.structs.replace(held, conditions=(*held.conditions, *conditions("DisruptionReason")))
    plan = decide(world((marked, bare), pools=(pool(budgets=(DisruptionBudget("1"),)),)))
    assert [type(x) for x in plan.actions if isinstance(x, a.UndisruptNode)] == [a.UndisruptNode]


@settings(max_examples=60, deadline=None)
@given(
    sizes=st.lists(st.tuples(st.integers(50, 5000), st.integers(64, 20000)), min_size=1, max_size=25),
    limit=st.one_of(st.none(), st.integers(0, 20000)),
)
def test_every_plan_respects_limits_and_has_exactly_one_result_per_pod(
    sizes: list[tuple[int, int]], limit: int | None
) -> None:
    """The verifier inside the engine raises when any of it is not so; limits are summed here once more."""
    pods = tuple(pod(f"p{n}", cpu=f"{c}m", memory=f"{m}Mi") for n, (c, m) in enumerate(sizes))
    limits = {} if limit is None else {"cpu": limit}
    plan = decide(snapshot(pods=pods, pools=(pool(limits=limits),)))
    answered = [p.pod for p in plan.placements] + [r.pod for r in plan.scheduling_failures]
    assert sorted(answered) == sorted(p.key for p in pods)
    most = {t.name: t.capacity.cpu_milli for t in TYPES}
    if limit is not None:
        assert sum(max(most[t] for t in x.instance_types) for x in plan.launches) <= limit


def test_spot_is_launched_only_if_it_costs_no_more_than_on_demand() -> None:
    base = instance_type("t3.large")
    both = pool(requirements=(Requirement(names.CAPACITY_TYPE, "In", ("spot", "on-demand")),))
    for price, expected in ((0.05, "spot"), (0.104, "spot"), (0.5, "on-demand")):
        spot = tuple(
            msgspec.structs.replace(o, capacity_type="spot", price_nano_usd=int(price * 1e9)) for o in base.offerings
        )
        kinds = {ClassName("default"): (msgspec.structs.replace(base, offerings=base.offerings + spot),)}
        plan = decide(snapshot(pods=(pod(),), pools=(both,), instance_types=kinds, classes=(node_class(),)))
        assert plan.launches[0].capacity_type == expected
        assert {o.instance_type for o in plan.launches[0].candidates} == {"t3.large"}
