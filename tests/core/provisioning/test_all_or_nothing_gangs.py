"""Pods that start together get nodes for all of them, or for none."""

import random
from datetime import timedelta
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agent import wire
from agent.core.decide import decide
from agent.core.scheduling.pod_classification import gang_sizes
from agent.daemon.pod_batching import BatchWindow
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.kubernetes import Node, Pod
from agent.model.scheduling_constraints import HostPort
from tests.build import NOW, amounts, meta, pod, pool, snapshot
from tests.core.provisioning.all_or_nothing_gangs_helpers import carried_out, gang, limited, placed
from tests.core.scheduling.neighbours import app, term


@pytest.mark.parametrize(
    ("metadata", "spec", "name"),
    [
        ({}, {"schedulingGroup": {"podGroupName": "a"}}, "a"),
        ({"annotations": {"scheduling.k8s.io/group-name": "b"}}, {}, "b"),
        ({"labels": {"scheduling.x-k8s.io/pod-group": "c"}}, {}, "c"),
        ({}, {"schedulingGroup": {"podGroupName": "a"}, "schedulingGates": [{"name": "quota"}]}, ""),
    ],
)
def test_gang_name_is_read_from_kubernetes_volcano_or_scheduler_plugins_fields(
    metadata: Any, spec: Any, name: str
) -> None:
    assert wire.pod(msgspec.json.encode({"metadata": {"name": "p", **metadata}, "spec": spec})).gang == name


@pytest.mark.parametrize("reason", ["Schedulable", "Undetermined", None])
def test_free_capacity_that_one_gang_pod_waits_for_is_not_counted_for_another(reason: str | None) -> None:
    def of_volcano(name: str, why: str | None) -> Pod:
        conditions = [{"type": "PodScheduled", "status": "False", "reason": why}] if why else []
        about = {"name": name, "namespace": "default", "annotations": {"scheduling.k8s.io/group-name": "train"}}
        spec = {"containers": [{"resources": {"requests": {"cpu": "3"}}}]}
        return wire.pod(msgspec.json.encode({"metadata": about, "spec": spec, "status": {"conditions": conditions}}))

    room_for_one = Node(meta("fixed"), allocatable=amounts("4", pods="110"), ready="True")
    plan = decide(snapshot(pods=(of_volcano("a", reason), of_volcano("b", "Unschedulable")), nodes=(room_for_one,)))
    assert (len(plan.launches), len(plan.placements)) == (1, 2)


def test_gang_not_yet_marked_unschedulable_gets_no_nodes() -> None:
    assert decide(snapshot(pods=gang("a", 3, unschedulable=False))).launches == ()


def test_nothing_is_launched_for_a_gang_that_exceeds_a_limit() -> None:
    assert placed(decide(limited(8, *gang("a", 8)))) == {"a": 8}
    plan = decide(limited(5, *gang("a", 8)))
    assert plan.launches == ()
    assert len(plan.scheduling_failures) == 8
    [(_, reason)] = plan.scheduling_failures[0].reasons
    assert reason.code == "LimitExceeded"
    assert reason.message == (
        "the pods of gang default/a must start together, but "
        "only 5 of 8 pods can get a node, because NodePool workers is at its limit (nodes: 5)"
    )


def test_nothing_is_launched_for_a_gang_with_one_pod_that_fits_no_node() -> None:
    plan = decide(snapshot(pods=(*gang("a", 3), pod("a-large", cpu="64", gang="a"), pod("web"))))
    assert placed(plan) == {"web": 1}


def test_a_gang_that_shrinks_opens_the_batch_window() -> None:
    window = BatchWindow(timedelta(seconds=1), timedelta(seconds=10))
    window.offer(gang_sizes(gang("a", 8)), NOW)
    window.decided()
    assert window.offer(gang_sizes(gang("a", 8)), NOW)
    assert not window.offer(gang_sizes(gang("a", 2)), NOW)


def test_capacity_that_a_gang_cannot_use_is_given_to_other_pods() -> None:
    assert placed(decide(limited(3, *gang("a", 4), *gang("b", 2), pod("web", cpu="3")))) == {"b": 2, "web": 1}


def test_of_two_gangs_that_fit_only_alone_the_one_of_higher_priority_gets_nodes() -> None:
    assert placed(decide(limited(4, *gang("a", 3), *gang("b", 3, priority=10)))) == {"b": 3}


@pytest.mark.parametrize(
    "pods",
    [
        (*gang("a", 8), pod("a-driver", node="elsewhere", gang="a")),
        tuple(replace(one, gang="podgroup-0b7c51f2-58f0-4a0c-9d1e-3c2f6a9e7b11") for one in gang("a", 8)),
        gang("a", 8, unschedulable_message="pod group is not ready, 8 Pending, 4 minAvailable; Pending: 8"),
    ],
    ids=["one runs", "made by Volcano for a Deployment", "four are enough"],
)
def test_group_that_can_start_partially_gets_as_many_nodes_as_the_limit_allows(pods: tuple[Pod, ...]) -> None:
    assert placed(decide(limited(5, *pods))) == {"a": 5}


def test_rate_limited_gang_is_launched_over_minutes_and_not_displaced_by_a_later_gang() -> None:
    asked = limited(7, *gang("z", 7), settings=DecisionSettings(launches_per_minute=3))
    bought = []
    for _ in range(4):
        plan = decide(asked)
        bought.append(len(plan.launches))
        asked = replace(carried_out(asked, plan), pods=(*gang("z", 7), *gang("a", 2)))
    assert bought == [3, 3, 1, 0]
    assert placed(plan) == {"z": 7}


def test_rate_limited_gang_that_exceeds_a_limit_gets_no_launch() -> None:
    assert decide(limited(6, *gang("a", 7), settings=DecisionSettings(launches_per_minute=3))).launches == ()


def test_gang_with_half_of_its_nodes_releases_them_and_retries_with_a_growing_back_off() -> None:
    asked = snapshot(pods=gang("a", 4))
    for minutes in (3, 6):
        plan = decide(asked)
        assert len(plan.launches) == 4
        asked = carried_out(asked, plan, launches=2)
        sold_out = InProcessState(capacity_errors=(CapacityError("", asked.now + timedelta(seconds=30)),))
        plan = decide(replace(asked, in_process_state=sold_out))
        assert plan.placements == ()
        asked = replace(carried_out(asked, plan, seconds=minutes * 60 - 1), claims=())
        plan = decide(asked)
        assert plan.launches == ()
        expected = "could not start on its nodes (only 2 of 4 pods can get a node"
        assert expected in plan.scheduling_failures[0].reasons[0][1].message
        asked = carried_out(asked, plan, seconds=1)


@pytest.mark.parametrize("seed", range(40))
def test_every_gang_is_placed_fully_or_not_at_all_and_each_pod_is_listed_once(seed: int) -> None:
    draw = random.Random(seed)
    sizes = {f"g{number}": draw.randint(2, 6) for number in range(draw.randint(1, 6))}
    pods = [pod(f"web-{number}") for number in range(draw.randint(0, 4))]
    for name, size in sizes.items():
        pods += gang(name, size, draw.choice(("500m", "1500m", "3")), priority=draw.choice((0, 0, 5)))
    plan = decide(snapshot(pods=tuple(pods), pools=(pool(limits={"cpu": draw.randint(2, 40) * 1000}),)))
    assert all(placed(plan)[name] in {0, size} for name, size in sizes.items())
    assert sorted(one.pod for one in (*plan.placements, *plan.scheduling_failures)) == sorted(one.key for one in pods)
    assert all(launch.pods for launch in plan.launches)


@pytest.mark.parametrize(
    "one_per_node", [{"anti_affinity": (term(names.HOSTNAME, app="a"),)}, {"host_ports": (HostPort(port=80),)}]
)
def test_gang_that_fits_on_one_node_is_not_rejected_with_one_that_needs_a_node_per_pod(
    one_per_node: dict[str, Any],
) -> None:
    too_large = app(3, "a", cpu="600m", gang="a", **one_per_node)
    assert placed(decide(limited(1, *too_large, *app(3, "b", cpu="600m", gang="b")))) == {"b": 3}
