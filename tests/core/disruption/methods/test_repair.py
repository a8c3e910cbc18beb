"""Node repair: which conditions trigger it and when, what blocks it, and how long the drain may take."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.model import names
from agent.model.actions import BeginTermination, DisruptNode, TerminateMachine, UndisruptNode
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.kubernetes import DISRUPTED, Condition, DisruptionBudget
from agent.model.plan import Plan
from tests.build import NOW, after_failed_replacement, meta, pool
from tests.core.disruption.methods.repair_helpers import full, marked, reporting, sick, unready
from tests.core.disruption.replacement_helpers import coming
from tests.core.disruption.rules_disruption_helpers import OPEN, Own, going, gone, guard, kept, own, running, world

GPU = "AcceleratedHardwareReady"
POOLS = (pool(budgets=OPEN),)
REPAIRED = {"workers-1": "Unhealthy"}


def healthy(count: int) -> list[Own]:
    return [full(number) for number in range(100, 100 + count)]


def with_node_meta(one: Own, **fields: Any) -> Own:
    return one._replace(node=msgspec.structs.replace(one.node, meta=msgspec.structs.replace(one.node.meta, **fields)))


def warned(plan: Plan) -> list[str]:
    return [f"{n.kind} {n.name}: {n.reason}" for n in plan.notices if n.reason.code == "NodeRepairBlocked"]


@pytest.mark.parametrize(
    ("condition", "tolerated", "drain"),
    [
        (("Ready", "False"), 30, 10),
        (("Ready", "Unknown"), 30, 10),
        ((GPU, "False", "NvidiaXID79Error"), 10, 5),
        ((GPU, "False", "NvidiaXID158Error"), 10, 5),
        ((GPU, "False", "NvidiaXID13Error"), 30, 10),
        ((GPU, "False", "NvidiaXID790Error"), 30, 10),
        ((GPU, "False", "NeuronDMAError"), 30, 10),
        (("KernelReady", "False", "XID79"), 30, 10),
        (("StorageReady", "False"), 30, 10),
        (("NetworkingReady", "False"), 30, 10),
        (("ContainerRuntimeReady", "False"), 30, 10),
        (("KernelDeadlock", "True"), 30, 10),
        (("ReadonlyFilesystem", "True"), 30, 10),
        (("FrequentContainerdRestart", "True"), 30, 10),
    ],
)
def test_condition_triggers_repair_after_its_toleration_time_and_sets_drain_deadline(
    condition: tuple[str, ...], tolerated: int, drain: int
) -> None:
    kind, status, reason = (*condition, "")[:3]
    early = decide(world(full(1, **reporting(kind, status, reason, tolerated - 1)), pools=POOLS))
    assert (going(early), early.next_at) == ({}, NOW + timedelta(minutes=1))
    due = full(1, **reporting(kind, status, reason, tolerated))
    assert gone(due, pools=POOLS) == REPAIRED
    (begun,) = (a for a in decide(world(marked(due, deleted_at=NOW))).actions if isinstance(a, BeginTermination))
    assert begun.deadline == NOW + timedelta(minutes=drain)


@pytest.mark.parametrize(
    "condition",
    [(GPU, "True"), (GPU, "Unknown"), ("KernelDeadlock", "False"), ("MemoryPressure", "True"), ("NTPProblem", "True")],
)
def test_other_conditions_do_not_trigger_repair(condition: tuple[str, str]) -> None:
    assert gone(full(1, **reporting(*condition)), pools=POOLS) == {}


@pytest.mark.parametrize(
    "settings", [DecisionSettings(repair=False), DecisionSettings(repair_ignored_conditions=("StorageReady",))]
)
def test_the_settings_turn_repair_off_for_all_conditions_or_for_some(settings: DecisionSettings) -> None:
    assert gone(sick(), pools=POOLS, settings=settings) == {}


@pytest.mark.parametrize(("grace", "seconds"), [(0, 0), (90, 90), (86_400, 600)])
def test_a_shorter_termination_grace_period_shortens_the_drain(grace: int, seconds: int) -> None:
    deleted = marked(sick(termination_grace_seconds=grace), deleted_at=NOW)
    (begun,) = (a for a in decide(world(deleted)).actions if isinstance(a, BeginTermination))
    assert begun.deadline == NOW + timedelta(seconds=seconds)


@pytest.mark.parametrize("protection", ["none", "node", "pod", "budget", "expired"])
def test_repair_launches_replacement_first_even_for_pods_that_may_not_be_evicted(protection: str) -> None:
    mark = {names.DO_NOT_DISRUPT: "true"}
    one = {
        "node": with_node_meta(sick(), annotations=mark),
        "pod": sick(pod={"meta": meta("p1", namespace="default", annotations=mark)}),
        "expired": sick(expire_after_seconds=60),
    }.get(protection, sick())
    plan = decide(world(one, pools=POOLS, pdbs=(guard(blocks=True),) if protection == "budget" else ()))
    (repair,), (launch,) = [a for a in plan.actions if isinstance(a, DisruptNode)], plan.launches
    assert (repair.reason.code, repair.waits_for, launch.pods) == ("Unhealthy", (launch.draft.name,), ("default/p1",))


def test_replacement_is_launched_despite_free_capacity_on_another_unhealthy_node() -> None:
    half_empty = own(2, running("small", cpu="100m"), **reporting("KernelReady", "False", minutes=1))
    assert len(decide(world(sick(), half_empty, *healthy(4), pools=POOLS)).launches) == 1


def test_pod_without_controller_does_not_block_repair() -> None:
    assert gone(sick(pod={"owner_kind": ""}), pools=POOLS) == REPAIRED


def test_node_whose_pods_fit_nowhere_else_is_not_repaired_and_warning_is_reported() -> None:
    sold_out = InProcessState(
        capacity_errors=(CapacityError(capacity_type="on-demand", until=NOW + timedelta(minutes=3)),)
    )
    plan = decide(world(sick(), pools=POOLS, in_process_state=sold_out))
    assert going(plan) == {}
    (warning,) = warned(plan)
    assert (
        "StorageReady=False since 2026-11-25 11:00:00 UTC, but is not replaced, because "
        "its pod default/p1 would have no node to run on" in warning
    )


@pytest.mark.parametrize(
    ("budget", "repairs"),
    [
        (DisruptionBudget(), 3),
        (DisruptionBudget(nodes="0"), 3),
        (DisruptionBudget(reasons=("Unhealthy",)), 2),
        (DisruptionBudget(nodes="0", reasons=("Drifted", "Unhealthy")), 0),
        (DisruptionBudget(nodes="1", reasons=("Unhealthy",)), 1),
        (DisruptionBudget(nodes="0", reasons=("Empty", "Drifted", "Underutilized")), 3),
    ],
)
def test_budgets_limit_repairs_and_nodes_that_are_not_ready_do_not_use_them_up(
    budget: DisruptionBudget, repairs: int
) -> None:
    nodes = (unready(1, 40), unready(2, 90), unready(3, 60), *healthy(12))
    longest_due_first = ["workers-2", "workers-3", "workers-1"]
    assert gone(*nodes, pools=(pool(budgets=(budget,)),)) == dict.fromkeys(longest_due_first[:repairs], "Unhealthy")


def test_without_a_budget_for_repairs_an_outage_of_many_nodes_still_replaces_none() -> None:
    nodes = (*(unready(number, 40) for number in range(1, 5)), *healthy(8))
    assert gone(*nodes, pools=(pool(budgets=(DisruptionBudget(),)),)) == {}


def test_a_node_that_is_being_replaced_uses_the_budget_up() -> None:
    pools = (pool(budgets=(DisruptionBudget(reasons=("Unhealthy",)),)),)
    plan = decide(world(marked(sick(1), deleted_at=NOW), sick(2), *healthy(8), pools=pools))
    assert (going(plan), warned(plan)) == ({}, [])
    assert kept(plan).endswith("allows 1 node at a time, and 1 is already being removed")


def test_repair_takes_priority_over_drift() -> None:
    drifted = full(2, conditions=(*full(2).claim.conditions, Condition("Drifted", "True")))
    assert gone(sick(), drifted, pools=POOLS) == REPAIRED


@pytest.mark.parametrize(("ill", "well", "braked"), [(1, 0, False), (1, 2, False), (2, 1, True), (2, 4, False)])
def test_repair_circuit_breaker_trips_above_a_fifth_of_pool_rounded_up(ill: int, well: int, braked: bool) -> None:
    nodes = (*(sick(number) for number in range(1, ill + 1)), *healthy(well))
    assert len(gone(*nodes, pools=POOLS)) == (0 if braked else ill)


def test_circuit_breaker_counts_still_tolerated_problems_and_stops_only_its_own_pool() -> None:
    other = sick(9, pool="other", labels={names.NODEPOOL: "other"})
    nodes = (sick(1), sick(2, minutes=1), unready(3, minutes=1), *healthy(1), other)
    plan = decide(world(*nodes, pools=(*POOLS, pool("other"))))
    assert going(plan) == {"workers-9": "Unhealthy"}
    (warning,) = warned(plan)
    assert warning.startswith("NodePool workers: ")
    assert "3 of 4 nodes of NodePool workers are unhealthy" in warning


@pytest.mark.parametrize("on", ["node", "claim"])
@pytest.mark.parametrize(("value", "stays"), [("true", True), ("True", False), ("false", False)])
def test_do_not_repair_blocks_repair_without_warning(on: str, value: str, stays: bool) -> None:
    mark = {names.DO_NOT_REPAIR: value}
    one = with_node_meta(sick(), annotations=mark) if on == "node" else sick(annotations=mark)
    plan = decide(world(one, pools=POOLS))
    assert (going(plan), names.DO_NOT_REPAIR in kept(plan), warned(plan)) == ({} if stays else REPAIRED, stays, [])


def test_do_not_repair_cancels_repair_that_is_waiting_for_replacement() -> None:
    waiting = marked(sick(), annotations={names.REPLACED_BY: '["workers-2"]'})
    assert gone(waiting, own(2), pools=POOLS)["workers-1"] == "Unhealthy"
    plan = decide(world(with_node_meta(waiting, annotations={names.DO_NOT_REPAIR: "true"}), coming(), pools=POOLS))
    (undone,) = (action for action in plan.actions if isinstance(action, UndisruptNode))
    assert names.DO_NOT_REPAIR in undone.reason.message


def test_repair_backs_off_after_failed_replacement() -> None:
    assert gone(sick(), pools=POOLS, configmap=after_failed_replacement(sick().claim)) == {}


@pytest.mark.parametrize(
    ("terminates", "has_failed", "waits"), [(False, False, 1), (True, False, 1), (False, True, 1), (True, True, 0)]
)
def test_after_a_failed_replacement_a_repair_does_not_wait_for_a_terminating_pod(terminates, has_failed, waits):
    about = meta("db-0", namespace="default", deleted_at=NOW if terminates else None)
    one = sick(pod={"meta": about, "owner_kind": "StatefulSet"})
    failed = {"configmap": after_failed_replacement(one.claim), "now": NOW + timedelta(minutes=11)}
    plan = decide(world(one, pools=POOLS, **(failed if has_failed else {})))
    (repair,) = (action for action in plan.actions if isinstance(action, DisruptNode))
    assert (repair.reason.code, len(repair.waits_for), len(plan.launches)) == ("Unhealthy", waits, waits)


def test_node_is_launched_for_terminating_pod_once_next_repair_drain_begins() -> None:
    about = meta("db-0", namespace="default", deleted_at=NOW)
    one = marked(sick(pod={"meta": about, "owner_kind": "StatefulSet"}), deleted_at=NOW)
    (launch,) = decide(world(one, pools=POOLS, configmap=after_failed_replacement(one.claim))).launches
    assert launch.pods == ("default/db-0",)


def test_problem_on_ready_node_is_reported_before_repair_is_due() -> None:
    (notice,) = decide(world(sick(minutes=10), pools=POOLS)).notices
    assert (notice.name, notice.reason.code) == (sick().node.name, "NodeUnhealthy")
    assert "StorageReady=False since 2026-11-25 11:50:00 UTC" in notice.reason.message


def test_instance_with_failed_status_check_is_terminated_without_waiting_for_pods() -> None:
    dated = {names.FAILED_STATUS_CHECK: "instance", names.TERMINATION_TIMESTAMP: NOW.isoformat()}
    dead = full(1, taints=(DISRUPTED,), pod={"meta": meta("p1", namespace="default", deleted_at=NOW)})
    dead = with_node_meta(dead, labels=dead.node.meta.labels | {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"})
    plan = decide(world(marked(dead, deleted_at=NOW, annotations=dated)))
    assert any(isinstance(action, TerminateMachine) for action in plan.actions)


def test_explain_says_until_when_a_problem_is_tolerated() -> None:
    seen = world(sick(minutes=10), pools=POOLS)
    explained = explain_node(seen, decide(seen), "workers-1")
    assert explained is not None
    assert any(cause.message.endswith("is tolerated until 12:20:00 UTC") for cause in explained.causes)


def test_instance_with_failed_status_check_is_removed_despite_budgets_and_circuit_breaker() -> None:
    dead = sick(1, interruption=NOW, annotations={names.FAILED_STATUS_CHECK: "system"})
    plan = decide(
        world(dead, sick(2), sick(3), pools=(pool(budgets=(DisruptionBudget(nodes="0", reasons=("Unhealthy",)),)),))
    )
    (action,) = (a for a in plan.actions if isinstance(a, DisruptNode))
    assert (action.claim.name, action.waits_for, len(plan.launches)) == ("workers-1", (), 1)
    assert "has failed EC2's system status check" in action.reason.message
