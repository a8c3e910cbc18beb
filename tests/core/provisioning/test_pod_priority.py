"""Unlike in Karpenter, where there is not enough for all, pods of higher priority get it."""

from collections.abc import Iterable
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.core.decide import decide
from agent.core.provisioning.pod_priority import LIMIT_REASON_CODES, MAX_PRIORITY_TIERS, schedule_by_priority
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.kubernetes import Pod
from agent.model.plan import Plan
from agent.model.scheduling_constraints import Requirement, TopologySpread
from tests.build import NOW, machine, meta, node, pod, pool, snapshot
from tests.core.disruption.rules_disruption_helpers import own, running, world


def rank(name: str, priority: int, cpu: str = "1500m", **fields: Any) -> Pod:
    return pod(name, cpu=cpu, memory="64Mi", priority=priority, **fields)


def served(plan: Plan) -> list[str]:
    return sorted(p.pod.removeprefix("default/") for p in plan.placements)


def limited(*pods: Pod, cpu: int, **fields: Any) -> Plan:
    return decide(snapshot(pods=pods, pools=(pool(limits={"cpu": cpu}),), **fields))


def test_under_a_limit_the_pod_of_higher_priority_gets_the_node_whatever_its_name_and_size() -> None:
    assert served(limited(rank("a", 0), rank("b", 10), cpu=2000)) == ["b"]
    assert served(limited(rank("a", 10), rank("b", 0), cpu=2000)) == ["a"]
    assert served(limited(rank("big", 0, "1900m"), rank("small", 10, "200m"), cpu=2000)) == ["small"]


def test_higher_priority_pod_also_wins_under_cluster_wide_limits() -> None:
    pods = (rank("a", 0), rank("b", 0), rank("c", 5))
    for limits, expected in (
        (DecisionSettings(max_nodes=1), ["a", "c"]),
        (DecisionSettings(launches_per_minute=1), ["c"]),
        (DecisionSettings(max_price_nano_usd=60_000_000), ["c"]),
    ):
        assert served(decide(snapshot(pods=pods, settings=limits))) == expected


def test_free_capacity_is_assigned_by_priority_when_nothing_can_be_launched() -> None:
    base = node(machine(7), meta=meta("base"), taints=(), provider_id=None)
    pods = (rank("a", 0), rank("b", 9))
    plan = decide(snapshot(pods=pods, nodes=(base,), settings=DecisionSettings(max_nodes=0)))
    assert [(p.pod, p.node) for p in plan.placements] == [("default/b", "base")]


def test_node_launched_for_a_high_priority_pod_also_takes_lower_ones_that_fit() -> None:
    plan = limited(rank("first", 10, "1"), rank("second", 5, "500m"), rank("third", 0, "1"), cpu=2000)
    assert served(plan) == ["first", "second"]
    (launch,) = plan.launches
    assert launch.pods == ("default/first", "default/second")
    assert launch.draft.requests.cpu_milli == 1500
    assert launch.draft.annotations[names.LAUNCHED_FOR_PODS] == '["default/first","default/second"]'
    assert {p.launch for p in plan.placements} == {0}


def test_equal_pods_that_only_prefer_nodes_of_their_own_share_those_that_a_limit_allows() -> None:
    alone = TopologySpread(names.HOSTNAME, 1, (Requirement("app", "In", ("a",)),), hard=False)
    about = [meta(f"w{n}", namespace="default", labels={"app": "a"}) for n in range(3)]
    plan = limited(*(pod(cpu="500m", memory="64Mi", meta=one, spread=(alone,)) for one in about), cpu=4000)
    assert (len(plan.launches), served(plan)) == (2, ["w0", "w1", "w2"])


def test_launches_of_all_priority_tiers_have_unique_ids_and_names() -> None:
    pods = tuple(rank(f"w{n}", n) for n in range(6))
    plan = limited(*pods, cpu=8000)
    assert served(plan) == ["w2", "w3", "w4", "w5"]
    assert sorted(x.id for x in plan.launches) == [0, 1, 2, 3]
    assert len({x.draft.name for x in plan.launches}) == 4
    for launch in plan.launches:
        assert {p.pod for p in plan.placements if p.launch == launch.id} == set(launch.pods)


def test_highest_priority_is_served_first_even_with_more_priorities_than_tiers() -> None:
    pods = tuple(rank(f"w{n:02}", n) for n in range(MAX_PRIORITY_TIERS + 4))
    plan = limited(*pods, cpu=6000)
    assert served(plan) == [f"w{n:02}" for n in range(MAX_PRIORITY_TIERS + 1, MAX_PRIORITY_TIERS + 4)]


def question(pods: Iterable[Pod], **fields: Any) -> SchedulingInput:
    asked = snapshot(pods=tuple(pods), **fields)
    return build_scheduling_input(ClusterState.of(asked), asked.pods)


def test_where_there_is_enough_for_all_priority_changes_nothing() -> None:
    pods = [rank(f"w{n}", n % 3) for n in range(7)]
    assert schedule_by_priority(question(pods)) == schedule(question(pods))


sizes = st.lists(st.tuples(st.integers(0, 3), st.sampled_from(("300m", "900m", "1700m"))), min_size=1, max_size=12)


@settings(max_examples=60, deadline=None)
@given(sizes, st.integers(0, 9000))
def test_no_pod_is_unschedulable_while_an_equal_pod_of_lower_priority_is_placed(
    asked: list[tuple[int, str]], limit: int
) -> None:
    pods = {f"default/w{n}": rank(f"w{n}", priority, cpu) for n, (priority, cpu) in enumerate(asked)}
    plan = limited(*pods.values(), cpu=limit)
    for refusal in plan.scheduling_failures:
        waiting = pods[refusal.pod]
        assert {reason.code for _, reason in refusal.reasons} <= LIMIT_REASON_CODES
        for placement in plan.placements:
            other = pods[placement.pod]
            assert other.priority >= waiting.priority or other.requests.cpu_milli < waiting.requests.cpu_milli


def test_priority_also_applies_while_static_nodes_are_launching() -> None:
    fixed = pool("fixed", replicas=1)
    pods = (rank("a", 0), rank("b", 10))
    plan = decide(snapshot(pods=pods, pools=(fixed,)))
    assert served(plan) in (["a"], ["b"])
    braked = decide(snapshot(pods=pods, pools=(fixed, pool("more")), settings=DecisionSettings(max_nodes=1)))
    assert served(braked) == ["b"]
    assert [(x.draft.pool, x.pods) for x in braked.launches] == [("fixed", ("default/b",))]


@pytest.mark.parametrize(("priority", "cutoff", "bought"), [(-10, -10, 1), (-11, -10, 0), (-11, -100, 1), (0, 1, 0)])
def test_no_node_is_launched_for_pods_below_the_priority_cutoff(priority: int, cutoff: int, bought: int) -> None:
    asked = snapshot(pods=(pod(priority=priority),), settings=DecisionSettings(expendable_pods_priority_cutoff=cutoff))
    plan = decide(asked)
    assert len(plan.launches) == bought
    assert [refusal.reasons[0][1].message.partition(",")[0] for refusal in plan.scheduling_failures] == (
        [] if bought else [f"its priority is {priority}"]
    )


def test_pods_below_the_priority_cutoff_get_no_replacement_node() -> None:
    there = own(1, running("a", cpu="1900m", memory="7Gi", priority=-11))
    deleted = msgspec.structs.replace(there.claim.meta, deleted_at=NOW)
    gone = there._replace(claim=msgspec.structs.replace(there.claim, meta=deleted))
    assert decide(world(gone)).launches == ()
