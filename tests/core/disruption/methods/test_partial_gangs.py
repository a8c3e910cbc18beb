"""The nodes of a gang that cannot start are kept for a limited time and then removed."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.gangs import pending_gangs
from agent.core.state.cluster import ClusterState
from agent.core.verification import PlanInvalid
from agent.core.verification.gangs import check_gangs_can_start
from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import Backoff, StateConfigMap, StoredState
from agent.model.kubernetes import DISRUPTED, DisruptionBudget
from agent.model.plan import Plan
from agent.model.reasons import Reason
from agent.wire.pod_groups import gang_spec
from tests.build import NOW, conditions, meta, pod, pool
from tests.core.disruption.methods.partial_gangs_helpers import PODS, bought, half
from tests.core.disruption.rules_disruption_helpers import Own, going, kept, own, small, world
from tests.core.provisioning.all_or_nothing_gangs_helpers import carried_out, gang, limited, placed

GIVEN_BACK = {"workers-0": "GangIncomplete", "workers-1": "GangIncomplete"}


def second_plan(asked: Snapshot, **fields: Any) -> Plan:
    """Return the plan that follows once the first plan's holds are stored. It is made by a new process."""
    return decide(replace(asked, configmap=StateConfigMap(stored=decide(asked).stored), **fields))


def test_nodes_of_incomplete_gang_are_removed_immediately_despite_pool_disruption_settings() -> None:
    keeping = pool(consolidate_after_seconds=None, budgets=(DisruptionBudget(nodes="0"),))
    nominated = tuple(replace(one, nominated_node=bought(0).node.name) for one in PODS[:1]) + PODS[1:]
    asked = half(pools=(keeping,), pods=nominated)
    plan = second_plan(asked, in_process_state=InProcessState())
    assert (going(plan), plan.launches) == (GIVEN_BACK, ())
    assert plan.next_at is not None
    assert plan.next_at <= NOW + timedelta(minutes=3)
    explained = explain_node(asked, plan, "workers-0")
    assert explained is not None
    assert "was launched for gang default/a (pods that must start together), but is unused" in explained.message


def test_gang_nodes_are_not_removed_before_backoff_is_stored() -> None:
    assert going(decide(half())) == {}
    assert going(second_plan(half(), busy=("holds",))) == {}


def test_gang_nodes_are_not_removed_while_joinery_is_paused() -> None:
    assert going(decide(half(configmap=StateConfigMap(paused=True, stored=decide(half()).stored)))) == {}


def test_gang_node_that_is_still_starting_is_removed_too() -> None:
    starting = bought(1, conditions=conditions("Launched"))
    assert going(second_plan(half(bought(0), starting, nodes=(bought(0).node,)))) == GIVEN_BACK


@pytest.mark.parametrize(
    "other", [bought(1, small("web")), bought(1, annotations={names.DO_NOT_DISRUPT: "true"})], ids=["used", "annotated"]
)
def test_gang_node_that_is_in_use_or_protected_is_not_removed(other: Own) -> None:
    assert going(second_plan(half(bought(0), other))) == {"workers-0": "GangIncomplete"}


def test_gang_node_that_pending_pod_can_use_is_not_removed() -> None:
    assert len(going(second_plan(half(pods=(*PODS, pod("web")))))) == 1


def test_nodes_that_ran_earlier_pods_of_the_same_names_are_ordinary_empty_nodes() -> None:
    assert going(second_plan(half(pods=gang("a", 4), pools=(pool(consolidate_after_seconds=None),)))) == {}


def test_one_of_two_incomplete_gangs_gets_the_nodes_of_both() -> None:
    pods = [replace(one, gang="b") if number % 2 else one for number, one in enumerate(PODS)]
    plan = second_plan(half(pods=tuple(pods)))
    assert ({p.pod for p in plan.placements}, going(plan)) == ({"default/a-00", "default/a-02"}, {})


def after_a_failed_join(minutes_ago: int) -> Snapshot:
    failed = Backoff(1, NOW, NOW + timedelta(seconds=5), Reason("RegistrationTimeout", "instance i-1 did not join"))
    nodes = bought(0, minutes_ago=minutes_ago + 5), bought(1, minutes_ago=minutes_ago)
    return half(
        *nodes,
        in_process_state=InProcessState(),
        configmap=StateConfigMap(stored=StoredState(backoffs={"job": failed})),
    )


def test_gang_keeps_its_nodes_while_node_that_failed_to_join_is_relaunched() -> None:
    plan = second_plan(after_a_failed_join(29))
    assert going(plan) == {}
    assert (
        "it was launched for gang default/a (pods that are scheduled all or nothing), "
        "and is terminated if the other nodes that the gang needs"
    ) in kept(plan)


def test_gang_nodes_are_removed_30_minutes_after_last_one_became_ready() -> None:
    assert going(second_plan(after_a_failed_join(30))) == GIVEN_BACK


def test_gang_nodes_are_removed_after_30_minutes_if_one_never_becomes_ready() -> None:
    late = bought(1, conditions=conditions("Launched", "Registered"), ready="False", ready_since=NOW)
    assert going(second_plan(half(bought(0, minutes_ago=29), late, pods=PODS[:2]))) == {}
    assert going(second_plan(half(bought(0, minutes_ago=30), late, pods=PODS[:2]))) == GIVEN_BACK


def test_the_launch_rate_completes_one_gang_before_it_begins_the_next() -> None:
    asked = limited(100, *gang("a", 5), *gang("b", 5), *gang("c", 5), settings=DecisionSettings(launches_per_minute=3))
    for _ in range(5):
        plan = decide(asked)
        assert len(plan.launches) == 3
        assert sum(0 < size < 5 for size in placed(plan).values()) <= 1
        asked = carried_out(asked, plan)
    assert placed(plan) == {"a": 5, "b": 5, "c": 5}


def test_a_large_gang_of_high_priority_is_not_overtaken_while_the_launch_rate_delays_it() -> None:
    asked = limited(5, *gang("a", 5, priority=10), *gang("b", 2), settings=DecisionSettings(launches_per_minute=3))
    assert placed(decide(asked)) == {"a": 3}


def test_a_gang_that_needs_no_new_node_does_not_wait_for_one_that_the_launch_rate_delays() -> None:
    free = own(9, labels={"for": "b"})
    pods = (*PODS, *gang("b", 2, cpu="300m", node_selector={"for": "b"}))
    asked = half(
        bought(0), free, pods=pods, in_process_state=InProcessState(), settings=DecisionSettings(launches_per_minute=1)
    )
    assert placed(decide(asked)) == {"a": 2, "b": 2}


def test_many_gangs_that_can_never_fit_do_not_keep_a_small_one_waiting() -> None:
    large = [one for size in range(5, 15) for one in gang(f"large{size}", size, priority=10)]
    assert placed(decide(limited(4, *large, *gang("small", 2)))) == {"small": 2}


@pytest.mark.parametrize(
    ("spec", "minimum"),
    [
        ({"minMember": 4}, 4),
        ({"schedulingPolicy": {"gang": {"minCount": 3}}}, 3),
        ({"schedulingPolicy": {"basic": {}}}, 1),
        ({"minMember": 0}, 1),
    ],
)
def test_the_minimum_is_read_from_each_kind_of_pod_group(spec: Any, minimum: int) -> None:
    assert gang_spec(msgspec.json.encode({"metadata": {"name": "a"}, "spec": spec})).min_count == minimum


@pytest.mark.parametrize(("minimum", "nodes"), [(1, 5), (5, 5), (6, 0)])
def test_elastic_gang_gets_available_capacity_if_that_meets_its_minimum(minimum: int, nodes: int) -> None:
    assert len(decide(limited(5, *gang("a", 8), min_counts={"default/a": minimum})).launches) == nodes


@pytest.mark.parametrize(
    "asked",
    [
        limited(9, *gang("a", 3), min_counts={"default/a": 8}),
        limited(9, *gang("a", 3, unschedulable_message="pod group is not ready, 3 Pending, 8 minAvailable")),
        limited(9, *gang("a", 3, unschedulable_message="current pods number: 3, minMember of group: 8. preemption")),
    ],
    ids=["PodGroup", "Volcano", "scheduler-plugins"],
)
def test_nothing_is_launched_before_enough_pods_of_gang_exist(asked: Snapshot) -> None:
    plan = decide(asked)
    assert plan.launches == ()
    assert "only 3 of the 8 required pods exist so far" in plan.scheduling_failures[0].reasons[0][1].message


def test_the_last_pod_of_a_gang_whose_other_pods_have_succeeded_gets_a_node() -> None:
    done = [pod(meta=meta(f"done-{n}", namespace="default"), node="n", phase="Succeeded", gang="a") for n in range(7)]
    assert len(decide(limited(9, *gang("a", 1), *done, min_counts={"default/a": 8})).launches) == 1


def test_pod_nominated_by_preemption_counts_toward_gang_minimum() -> None:
    full = own(1, small("victim"))
    pods = (replace(PODS[0], nominated_node=full.node.name), *PODS[1:])
    assert len(decide(world(full, pods=pods, min_counts={"default/a": 4})).launches) == 3


def test_plan_check_rejects_launches_for_only_part_of_a_gang() -> None:
    cluster = ClusterState.of(limited(2, *PODS))
    with pytest.raises(PlanInvalid, match=r"group default/a needs 4 pods to start together, .* room for only 2"):
        check_gangs_can_start(pending_gangs(cluster, PODS), schedule(build_scheduling_input(cluster, PODS)))


def test_a_node_whose_disruption_may_still_be_cancelled_counts_against_the_limit() -> None:
    tainted = own(1, taints=(DISRUPTED,))
    asked = world(tainted, pods=gang("a", 2), pools=(pool(limits={"nodes": 2}),), busy=(tainted.claim.name,))
    assert decide(asked).launches == ()
