"""How the plan treats fixed nodes that `joinery replace` has labeled for draining."""

from typing import Any

import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Node
from tests.build import amounts, claim, conditions, machine, meta, node, pod, pool, snapshot

pytestmark = pytest.mark.slow


def old(name: str, **labels: str) -> Node:
    return Node(meta(name, labels=labels), allocatable=amounts("4", "8Gi", pods="110"), ready="True")


LEAVING: dict[str, str] = {names.REPLACE_LABEL: ""}


def test_new_node_is_launched_for_pods_that_still_run_on_a_node_being_replaced() -> None:
    running = pod("web", node="old-1")
    assert not decide(snapshot(nodes=(old("old-1"),), pods=(running,))).launches
    (launch,) = decide(snapshot(nodes=(old("old-1", **LEAVING),), pods=(running,))).launches
    assert launch.pods == ("default/web",)


def test_no_pod_is_placed_on_a_node_being_replaced() -> None:
    both = (old("old-1", **LEAVING), old("old-2", **LEAVING))
    plan = decide(snapshot(nodes=both, pods=(pod("web", node="old-1"), pod("new"))))
    assert {p.node for p in plan.placements} == {None}
    free = decide(snapshot(nodes=(both[0], old("old-3")), pods=(pod("web", node="old-1"), pod("new"))))
    assert {p.node for p in free.placements} == {"old-3"}


def test_new_node_is_not_removed_while_its_pods_are_still_being_rescheduled() -> None:
    there = claim(instance=machine(), conditions=conditions("Launched", "Registered", "Initialized"))
    own = node(machine(), taints=(), meta=meta(machine().id, labels=there.meta.labels))
    world: dict[str, Any] = {
        "claims": (there,),
        "instances": (machine(),),
        "pools": (pool(consolidate_after_seconds=0),),
    }
    running = (pod("web", node="old-1"),)
    for labels, going in (({}, ["Empty"]), (LEAVING, [])):
        plan = decide(snapshot(nodes=(own, old("old-1", **labels)), pods=running, **world))
        assert [a.reason.code for a in plan.actions if isinstance(a, DisruptNode)] == going


def test_replace_label_evicts_nothing_from_a_control_plane_node() -> None:
    control = old("control", **LEAVING, **{names.CONTROL_PLANE: ""})
    assert not decide(snapshot(nodes=(control,), pods=(pod("web", node="control"),))).launches
