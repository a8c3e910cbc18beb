"""A new node stays cordoned until its pods can be bound, and only then are they nominated."""

import json
from datetime import timedelta
from typing import Any

import pytest

from agent.core.decide import decide
from agent.core.lifecycle.uncordoning import MAX_STARTUP_CORDON
from agent.core.scheduling.taints import UNSCHEDULABLE
from agent.model import names
from agent.model.actions import InitializeNode, OpenNode, RegisterNode
from agent.model.kubernetes import Pod, Taint, Toleration
from agent.model.plan import Plan
from agent.model.resources import Resources
from tests.build import NOW, claim, conditions, machine, meta, node, pod, snapshot

AGENT = Taint("example.com/booting", "NoSchedule")
OWN = Taint("example.com/own", "NoSchedule")
WEB = (pod("web", cpu="500m"),)
CORDONED: dict[str, Any] = {
    "meta": meta(machine().id, annotations={names.STARTUP_CORDON: "true"}),
    "unschedulable": True,
}


def plan_for(pods: tuple[Pod, ...], *, since: timedelta | None = None, **fields: Any) -> Plan:
    """Decide for a node that was bought for the pod `web`, and is registered ``since`` so long, if at all."""
    about = meta("workers-1", labels=claim().meta.labels, annotations={names.LAUNCHED_FOR_PODS: '["default/web"]'})
    reached = conditions("Launched") if since is None else conditions("Launched", "Registered", at=NOW - since)
    startup = (AGENT,) if fields.pop("startup", False) else ()
    bought = claim(instance=machine(), meta=about, conditions=reached, startup_taints=startup)
    return decide(snapshot(pods=pods, claims=(bought,), instances=(machine(),), nodes=(node(machine(), **fields),)))


def steps(plan: Plan) -> list[Any]:
    return [action for action in plan.actions if isinstance(action, RegisterNode | OpenNode | InitializeNode)]


@pytest.mark.parametrize("fields", [{"ready": "False"}, {"startup": True}])
def test_a_node_that_cannot_take_its_pods_yet_registers_cordoned(fields: dict[str, Any]) -> None:
    (step,) = steps(plan_for(WEB, **fields))
    assert (step.cordon, step.pods, step.annotations) == (True, (), {names.STARTUP_CORDON: "true"})


@pytest.mark.parametrize(
    ("pods", "fields"),
    [
        (WEB, {}),
        ((), {"ready": "False"}),
        ((pod("web", tolerations=(Toleration(AGENT.key, "Exists"),)),), {"startup": True}),
        (WEB, {"ready": "False", "unschedulable": True}),
    ],
    ids=["ready", "nobody waits", "its pod tolerates the taint", "somebody else's cordon"],
)
def test_node_gets_no_startup_cordon_if_it_needs_none_or_is_already_cordoned(
    pods: tuple[Pod, ...], fields: dict[str, Any]
) -> None:
    (step,) = steps(plan_for(pods, **fields))
    assert (step.cordon, len(step.pods), step.annotations) == (False, len(pods), {})


def test_cordoned_starting_node_counts_as_capacity_for_its_pods() -> None:
    plan = plan_for(WEB, since=timedelta(seconds=20), startup=True, taints=(AGENT, UNSCHEDULABLE), **CORDONED)
    assert (steps(plan), plan.launches, [p.node for p in plan.placements]) == ([], (), [machine().id])


def test_started_node_is_uncordoned_for_all_pods_that_the_plan_places_on_it() -> None:
    pods = (*WEB, pod("late", cpu="500m"), pod("large", cpu="3"))
    (step,) = steps(plan_for(pods, since=timedelta(seconds=20), taints=(UNSCHEDULABLE,), **CORDONED))
    assert isinstance(step, OpenNode)
    assert sorted(one.name for one in step.pods) == ["late", "web"]


def waves(*loads: tuple[Pod, ...], tainted: int | None = None) -> list[int]:
    """Return the waves of ready nodes that were bought for these pods. One of them may have a taint."""
    claims, nodes, machines = [], [], []
    for number, pods in enumerate(loads):
        instance = machine(number + 1, claim=f"workers-{number}")
        about = meta(f"workers-{number}", annotations={names.LAUNCHED_FOR_PODS: json.dumps([one.key for one in pods])})
        reached = conditions("Launched", "Registered")
        claims.append(claim(instance=instance, meta=about, conditions=reached, node_name=instance.id))
        starting = meta(instance.id, annotations={names.STARTUP_CORDON: "true"})
        taints = (UNSCHEDULABLE, OWN) if number == tainted else (UNSCHEDULABLE,)
        room = Resources(cpu_milli=2000, memory_bytes=1 << 40, pods=len(pods))
        nodes.append(node(instance, meta=starting, unschedulable=True, taints=taints, allocatable=room))
        machines.append(instance)
    every = tuple(one for pods in loads for one in pods)
    plan = decide(snapshot(pods=every, claims=tuple(claims), nodes=tuple(nodes), instances=tuple(machines)))
    return [step.wave for step in steps(plan)]


def test_nodes_that_are_ready_together_are_uncordoned_in_one_wave() -> None:
    assert waves(WEB, (pod("other", cpu="200m"),), (pod("third", cpu="1"),)) == [0, 0, 0]


def test_node_that_no_other_pod_could_use_is_uncordoned_first_in_its_own_wave() -> None:
    special = pod("special", tolerations=(Toleration(OWN.key, "Exists"),))
    assert waves(WEB, (pod("other"),), (special,), tainted=2) == [1, 1, 0]


def test_large_burst_is_uncordoned_in_waves_with_the_high_priority_pod_in_the_first() -> None:
    loads = [tuple(pod(f"p{number}-{n}", cpu="10m") for n in range(100)) for number in range(5)]
    assert waves(*loads, (pod("urgent", priority=1000),)) == [0, 0, 0, 1, 1, 0]


def test_manually_uncordoned_node_loses_its_annotation_so_a_later_cordon_is_respected() -> None:
    (step,) = steps(plan_for(WEB, since=timedelta(seconds=20), ready="False", meta=CORDONED["meta"]))
    assert isinstance(step, OpenNode)


def test_node_that_does_not_become_ready_is_uncordoned_after_a_timeout() -> None:
    (step,) = steps(plan_for(WEB, since=MAX_STARTUP_CORDON, ready="False", taints=(UNSCHEDULABLE,), **CORDONED))
    assert isinstance(step, OpenNode)


def test_no_node_is_launched_while_the_scheduler_has_yet_to_bind_the_nominated_pods() -> None:
    """Largest first, these pods would not fit on their two nodes."""
    sizes = {1: ("900m", "550m", "550m"), 2: ("800m", "600m", "600m")}
    pods, claims, nodes = list[Pod](), [], []
    for number, cpus in sizes.items():
        instance = machine(number, claim=f"workers-{number}")
        own = [pod(f"p{number}-{n}", cpu=cpu, memory="1Gi", nominated_node=instance.id) for n, cpu in enumerate(cpus)]
        about = meta(f"workers-{number}", annotations={names.LAUNCHED_FOR_PODS: json.dumps([one.key for one in own])})
        ready = conditions("Launched", "Registered", "Initialized")
        claims.append(claim(instance=instance, meta=about, conditions=ready, node_name=instance.id))
        nodes.append(node(instance, taints=()))
        pods += own
    machines = tuple(machine(number, claim=f"workers-{number}") for number in sizes)
    plan = decide(snapshot(pods=tuple(pods), claims=tuple(claims), nodes=tuple(nodes), instances=machines))
    assert (plan.launches, len(plan.placements)) == ((), 6)
