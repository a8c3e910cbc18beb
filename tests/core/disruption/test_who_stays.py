"""Which nodes are disrupted: empty nodes first, pods at most once an hour, expired nodes only if replaceable."""

from collections import Counter
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core import state_in_configmap
from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.core.forecast.cluster_after_plan import simulate_plan
from agent.core.scheduling.pod_classification import eviction_cost
from agent.kube.state_configmap import decode_state_configmap
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Condition, DisruptionBudget, Pod, Taint
from agent.model.names import ClassName
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, TYPES, conditions, meta, pod
from tests.core.disruption.rules_disruption_helpers import (
    ANY,
    OLD,
    going,
    gone,
    guard,
    kept,
    own,
    running,
    small,
    world,
)
from tests.core.disruption.waiting_for_jobs_helpers import DRIFTED, draining

replace = msgspec.structs.replace
ONE = (replace(ANY, budgets=(DisruptionBudget(nodes="1"),)),)
MEDIUM: dict[str, Any] = {"kind": "t3.medium"}


def marked(name: str, said: dict[str, str], **fields: Any) -> Pod:
    return small(name, meta=meta(name, namespace="default", annotations=said), **fields)


def test_no_consolidation_while_an_empty_node_waits_for_consolidate_after() -> None:
    busy = (own(1, small("a"), **MEDIUM), own(2, small("b"), **MEDIUM))
    asked = world(*busy, own(3, last_pod_event_at=NOW))
    plan = decide(asked)
    assert not going(plan)
    assert f"node {asked.nodes[2].name} is empty, so Joinery removes that node first" in kept(plan)
    assert going(decide(replace(asked, now=NOW + timedelta(minutes=1)))) == {"workers-3": "Empty"}


def test_no_consolidation_onto_an_empty_node_whose_removal_a_new_pod_delays() -> None:
    assert gone(own(1, small("a"), kind="t3.xlarge"), own(2, **MEDIUM), pods=(pod(unschedulable=False),)) == {}


def test_empty_node_with_do_not_disrupt_is_a_consolidation_target() -> None:
    assert gone(own(1, small("a"), **MEDIUM), own(2, annotations={names.DO_NOT_DISRUPT: "true"})) == {
        "workers-1": "Underutilized"
    }


def test_node_that_is_drifted_or_about_to_expire_is_not_a_target_node() -> None:
    full = running("b", cpu="1500m")
    assert gone(own(1, small("a"), **MEDIUM), own(2, full, **MEDIUM))
    assert not gone(own(1, small("a"), **MEDIUM), own(2, full, expire_after_seconds=9 * 3600 + 600, **MEDIUM))
    plan = decide(world(own(1, small("a"), **DRIFTED), own(2, small("b"), **DRIFTED), pools=ONE))
    assert [launch.pods for launch in plan.launches] == [("default/a",)]


def test_equal_savings_remove_the_node_with_the_smallest_and_youngest_pods() -> None:
    busy = own(1, running("a", cpu="1200m", memory="300Mi"), **MEDIUM)
    assert set(gone(busy, own(2, small("b"), **MEDIUM), pools=ONE)) == {"workers-2"}
    old, young = own(1, small("a", started_at=OLD), **MEDIUM), own(2, small("b", started_at=NOW), **MEDIUM)
    assert set(gone(old, young, pools=ONE)) == {"workers-2"}


def test_consolidation_spares_the_pod_with_a_high_disruption_cost() -> None:
    dear = own(1, marked("a", {names.DISRUPTION_COST: "300000000"}), **MEDIUM)
    assert set(gone(dear, own(2, running("b", cpu="800m", memory="300Mi"), **MEDIUM))) == {"workers-2"}


@pytest.mark.parametrize(("said", "cost"), [(None, 3), (str(2**27), 2), ("1e9", 1), (str(2**31), 1)])
def test_the_deletion_cost_counts_only_without_a_disruption_cost(said: str | None, cost: int) -> None:
    both = {names.DELETION_COST: str(2**28)} | ({names.DISRUPTION_COST: said} if said else {})
    assert eviction_cost(marked("a", both)) == cost


def test_rescheduled_pod_is_not_consolidated_for_an_hour_even_after_a_daemon_restart() -> None:
    (written,) = state_in_configmap.plan_state_write(decide(world(draining("Drifted", small("old", owner_uid="web")))))
    stored = decode_state_configmap(msgspec.json.encode({"data": {"moved": written.recent_moves}}))
    asked = world(own(2, small("new", owner_uid="web"), kind="t3.xlarge"), configmap=stored)
    plan = decide(replace(asked, now=NOW + timedelta(minutes=1)))
    assert (
        "pod default/new is not moved until 13:00:00 UTC (the setting moveAgainAfterSeconds), "
        "because a pod of the same workload was moved"
    ) in kept(plan)
    assert going(decide(replace(asked, now=NOW + timedelta(hours=1))))
    assert going(decide(replace(asked, settings=DecisionSettings(move_again_after_seconds=0))))
    older = small("x", owner_uid="web", meta=meta("x", namespace="default", created_at=OLD))
    for other in (older, small("y", owner_uid="api")):
        assert gone(own(2, other, kind="t3.xlarge"), configmap=stored)
    later = replace(asked, now=NOW + timedelta(hours=2), configmap=StateConfigMap(stored=plan.stored))
    assert decide(later).stored.recent_moves == {}


def moves_within_an_hour(asked: Snapshot) -> Counter[str]:
    """Carry out a plan every ten minutes, as a daemon would see it, and count the moves of each pod."""
    moves = Counter[str]()
    for _ in range(6):
        plan = decide(asked)
        moved, leaving = {p.pod for p in plan.placements}, going(plan)
        moves.update(moved)
        claims = (
            replace(c, meta=replace(c.meta, deleted_at=asked.now)) if c.name in leaving else c for c in asked.claims
        )
        plan = replace(plan, stored=decide(replace(asked, claims=tuple(claims))).stored)
        after = simulate_plan(asked, plan, asked.now)
        pods = (replace(p, meta=replace(p.meta, created_at=asked.now)) if p.key in moved else p for p in after.pods)
        asked = replace(after, pods=tuple(pods), now=asked.now + timedelta(minutes=10))
    return moves


def test_no_pod_is_evicted_twice_in_an_hour_when_a_budget_allows_one_node_at_a_time() -> None:
    shapes = [("t3.large", 1500, 1), ("t3.large", 1500, 2), ("t3.large", 1500, 2), ("t3.xlarge", 500, 3)]
    nodes = [
        own(n, running(f"p{n}", cpu=f"{cpu}m", memory=f"{gib}Gi", owner_uid=f"o{n}"), kind=kind)
        for n, (kind, cpu, gib) in enumerate(shapes, 1)
    ]
    asked = world(*nodes, pools=ONE)
    assert max(moves_within_an_hour(replace(asked, settings=DecisionSettings(move_again_after_seconds=0))).values()) > 1
    assert set(moves_within_an_hour(asked).values()) == {1}


SOLD_OUT = tuple(replace(t, offerings=tuple(replace(o, available=False) for o in t.offerings)) for t in TYPES)


@pytest.mark.parametrize(
    "changed",
    [
        {"instance_types": {ClassName("default"): SOLD_OUT}},
        {"instance_types": {}},
        {"pools": (replace(ANY, taints=(Taint("new", "NoSchedule"),)),)},
        {"pools": (replace(ANY, requirements=(Requirement(names.INSTANCE_TYPE, "In", ("none.large",)),)),)},
    ],
)
def test_expired_node_is_not_removed_if_no_replacement_can_be_launched(changed: Any) -> None:
    expired = own(1, small("a"), expire_after_seconds=3600)
    plan = decide(world(expired, **changed))
    assert not going(plan)
    assert "Expired Pod default/a: its pod default/a would have no node to run on" in kept(plan)
    assert gone(expired) == {"workers-1": "Expired"}


def test_expendable_pods_do_not_block_node_removal_unless_protected() -> None:
    filler = small("filler", priority=-100)
    (action,) = (a for a in decide(world(own(1, filler))).actions if isinstance(a, DisruptNode))
    assert (action.reason.code, action.expendable) == ("Empty", ("default/filler",))
    assert gone(own(1, small("bare", priority=-100, owner_kind=""))) == {"workers-1": "Empty"}
    assert gone(own(1, small("a"), filler, kind="t3.xlarge")) == {"workers-1": "Underutilized"}
    assert not gone(own(1, filler), pdbs=(guard(),))
    assert not gone(own(1, marked("a", {names.DO_NOT_DISRUPT: "true"}, priority=-100)))


@pytest.mark.parametrize("owner", ["DaemonSet", "Node"])
def test_safe_to_evict_false_on_a_daemonset_or_static_pod_does_not_block_removal(owner: str) -> None:
    assert gone(own(1, marked("a", {names.SAFE_TO_EVICT: "false"}, owner_kind=owner))) == {"workers-1": "Empty"}
    assert not gone(own(1, marked("a", {names.DO_NOT_DISRUPT: "true"}, owner_kind=owner)))


def test_no_pod_is_placed_on_a_node_that_the_same_plan_deletes() -> None:
    starting = (*conditions("Launched", "Registered", at=OLD), Condition("Initialized", "Unknown", last_transition=OLD))
    taints = (Taint("node.cloudprovider.kubernetes.io/uninitialized", "NoSchedule"),)
    there = own(1, conditions=starting, taints=taints)
    there = there._replace(
        claim=replace(there.claim, meta=replace(there.claim.meta, finalizers=(names.TERMINATION_FINALIZER,)))
    )
    asked = world(there, pods=(pod(),))
    plan = decide(asked)
    found = explain_node(asked, plan, "workers-1")
    assert any(isinstance(action, DeleteClaim) for action in plan.actions)
    assert found is not None
    assert found.state == "Goes"
    assert [placement for placement in plan.placements if placement.launch is None] == []
