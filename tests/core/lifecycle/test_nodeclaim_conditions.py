"""Informational NodeClaim conditions are accurate, and are written only when they change."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.lifecycle.nodeclaim_ready_condition import with_ready_condition
from agent.core.lifecycle.nodepool_status import recent_joins, status_writes
from agent.core.nodeclaim_updates import MAX_WRITES_PER_CYCLE, plan_nodeclaim_updates
from agent.core.state.cluster import ClusterState
from agent.model import actions as a
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.observations import LastLaunchError
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Condition, NodeClaim, NodePool, Taint
from tests.build import NOW, claim, conditions, machine, meta, node, node_class, pool, snapshot

STEPS = conditions("Launched", "Registered", "Initialized")
READY = with_ready_condition(STEPS, 0, NOW)
OLD_IMAGE = Condition("Drifted", "True", "AMIDrift", "image ami-0 is no longer selected by EC2NodeClass default")


def world(*, own: dict[str, Any], count: int = 1, **fields: Any) -> Snapshot:
    machines = tuple(machine(n, claim=f"workers-{n}") for n in range(count))
    claims = tuple(claim(f"workers-{n}", instance=machines[n], **own) for n in range(count))
    about = {"instances": machines, "claims": claims, "nodes": tuple(node(m, taints=()) for m in machines)}
    return snapshot(**(about | fields))


def written(found: Snapshot) -> dict[str, Condition]:
    return {c.type: c for x in plan_nodeclaim_updates(found) if isinstance(x, a.WriteClaimStatus) for c in x.conditions}


def test_thousand_unchanged_nodes_cause_no_writes_and_drift_writes_are_capped_per_cycle() -> None:
    assert plan_nodeclaim_updates(world(own={"conditions": READY}, count=1000)) == ()
    assert (
        len(plan_nodeclaim_updates(world(own={"conditions": READY, "image_id": "ami-0"}, count=1000)))
        == MAX_WRITES_PER_CYCLE
    )


def test_drifted_says_what_differs_and_is_written_once() -> None:
    assert written(world(own={"conditions": READY, "image_id": "ami-0"}))["Drifted"] == OLD_IMAGE
    assert written(world(own={"conditions": (*READY, OLD_IMAGE), "image_id": "ami-0"})) == {}


def test_drifted_is_removed_when_its_cause_is_gone_and_replaces_no_node_meanwhile() -> None:
    found = world(own={"conditions": (*READY, OLD_IMAGE), "image_id": "ami-1"})
    assert written(found).keys() == {"Ready"}
    assert not [x for x in decide(found).actions if isinstance(x, a.DisruptNode)]


@pytest.mark.parametrize(
    "unknown", [{"classes": (node_class(conditions=()),)}, {"instance_types": {}}, {"instances": None}, {"pools": ()}]
)
def test_drifted_is_not_removed_while_its_cause_cannot_be_checked(unknown: dict[str, Any]) -> None:
    assert written(world(own={"conditions": (*READY, OLD_IMAGE), "image_id": "ami-1"}, **unknown)) == {}


@pytest.mark.parametrize(("reason", "message"), [("ByHand", "a bad disk"), ("AMIDrift", "AMIDrift")])
def test_drifted_set_by_a_user_or_karpenter_is_preserved_and_replaces_the_node(reason: str, message: str) -> None:
    found = world(own={"conditions": (*READY, Condition("Drifted", "True", reason, message))})
    assert written(found) == {}
    assert [x.reason.code for x in decide(found).actions if isinstance(x, a.DisruptNode)] == ["Drifted"]


@pytest.mark.parametrize(
    ("own", "holds"),
    [
        (pool(consolidate_after_seconds=0), True),
        (pool(consolidate_after_seconds=30), False),
        (pool(consolidate_after_seconds=None), False),
        (pool(consolidate_after_seconds=0, replicas=1), False),
    ],
)
def test_consolidatable_right_after_a_pod_event_only_with_zero_delay_in_a_dynamic_pool(
    own: NodePool, holds: bool
) -> None:
    found = world(own={"conditions": READY, "last_pod_event_at": NOW + timedelta(seconds=1)}, pools=(own,))
    assert ("Consolidatable" in written(found)) == holds


def test_ready_names_what_a_node_lacks_once_that_has_lasted_a_minute() -> None:
    taint = Taint("example.com/warming", "NoSchedule")
    own = {"conditions": with_ready_condition(STEPS[:2], 0, NOW), "startup_taints": (taint,)}
    nodes = (node(machine(0), taints=(taint,)),)
    assert written(world(own=own, nodes=nodes)) == {}
    ready = written(world(own=own, nodes=nodes, now=NOW + timedelta(minutes=1)))["Ready"]
    assert (ready.status, ready.reason) == ("Unknown", "StartupTaintsExist")
    assert taint.key in ready.message


def test_ready_condition_says_why_ec2_rejected_a_launch() -> None:
    own: NodeClaim = claim()
    answer = LastLaunchError(1, "UnauthorizedOperation", "not allowed", False, NOW, NOW + timedelta(minutes=2))
    assert written(snapshot(claims=(own,))) == {}
    ready = written(snapshot(claims=(own,), in_process_state=InProcessState(launch_errors={own.uid: answer})))["Ready"]
    assert ready == Condition("Ready", "Unknown", "LaunchFailed", "not allowed")


def health(joins: str, own: NodePool, **fields: Any) -> Condition:
    """Return NodeRegistrationHealthy after launches that joined (+) or failed (-)."""
    cluster = ClusterState.of(snapshot(pools=(own,), **fields))
    [write] = status_writes(cluster, recent_joins(cluster, {own.name: [sign == "+" for sign in joins]}))
    assert isinstance(write, a.WritePoolStatus)
    return next(c for c in write.conditions if c.type == "NodeRegistrationHealthy")


@pytest.mark.parametrize(
    ("joins", "status"),
    [("", "Unknown"), ("-", "Unknown"), ("+-", "True"), ("-+-", "False"), ("--++", "False"), ("--+++", "True")],
)
def test_registration_is_unhealthy_after_two_failures_among_the_last_four(joins: str, status: str) -> None:
    assert health(joins, pool()).status == status


def test_unhealthy_registration_outlives_the_daemon_but_not_an_edit() -> None:
    failing = pool(conditions=(health("--", pool()),), class_generation=1)
    assert [health(joins, failing).status for joins in ("", "+", "+++")] == ["False", "False", "True"]
    assert health("", msgspec.structs.replace(failing, meta=meta("workers", generation=2))).status == "Unknown"
    assert health("", failing, classes=(node_class(meta=meta("default", generation=2)),)).status == "Unknown"


def test_a_decision_counts_each_launch_that_joins_or_fails_once() -> None:
    late = {"conditions": conditions("Launched", at=NOW - timedelta(hours=1))}
    found = world(own=late, count=3, nodes=(node(machine(1)),))
    plan = decide(found)
    assert [*plan.in_process_state.recent_joins.values()] == [(False, True, False)]
    [write] = (x for x in plan.actions if isinstance(x, a.WritePoolStatus))
    assert write.conditions[0].reason == "RegistrationFailed"
    again = msgspec.structs.replace(found, in_process_state=plan.in_process_state, busy=("workers-1",))
    assert decide(again).in_process_state.recent_joins == plan.in_process_state.recent_joins
