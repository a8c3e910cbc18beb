"""Startup taints that a NodePool does not declare: pods wait for well-known ones, and others are reported."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.state.cluster import ClusterState
from agent.model.actions import InitializeNode
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Taint
from agent.model.plan import Plan
from tests.build import NOW, conditions, meta, pod, pool
from tests.core.provisioning.runaway_launches_helpers import world

CILIUM = Taint("node.cilium.io/agent-not-ready", "NoSchedule")
WELL_KNOWN = (
    CILIUM,
    Taint("ebs.csi.aws.com/agent-not-ready", "NoExecute", "true"),
    Taint("cni.istio.io/not-ready", "NoSchedule"),
    Taint("startup-taint.cluster-autoscaler.kubernetes.io/disks", "NoSchedule"),
)
UNKNOWN = Taint("example.com/warming-up", "NoSchedule")


def told(plan: Plan) -> list[str]:
    return [notice.reason.message for notice in plan.notices if notice.reason.code == "UndeclaredTaint"]


def after(plan: Plan, later: Snapshot) -> Snapshot:
    return replace(later, configmap=StateConfigMap(stored=plan.stored))


@pytest.mark.parametrize("taint", WELL_KNOWN, ids=lambda taint: taint.key)
@pytest.mark.parametrize("initialized", [False, True])
def test_pods_wait_for_a_new_node_with_a_well_known_startup_taint(taint: Taint, initialized: bool) -> None:
    asked = world(1, taint)
    if not initialized:
        asked = replace(asked, claims=(replace(asked.claims[0], conditions=conditions("Launched", "Registered")),))
    plan = decide(asked)
    assert plan.launches == ()
    assert [placement.node for placement in plan.placements] == [asked.nodes[0].name]
    assert not any(isinstance(action, InitializeNode) for action in plan.actions)
    assert told(plan) == []


def test_running_pods_are_not_rescheduled_to_a_node_that_still_has_a_startup_taint() -> None:
    inputs = build_scheduling_input(ClusterState.of(world(1, CILIUM)), [pod("moving", node="other")], may_launch=False)
    assert schedule(inputs).placements == ()


def test_well_known_taint_that_is_never_removed_causes_one_more_launch_and_no_third() -> None:
    late = NOW + timedelta(minutes=16)
    assert len(decide(replace(world(1, CILIUM), now=late)).launches) == 1
    plan = decide(replace(world(2, CILIUM), now=late))
    assert plan.launches == ()
    assert CILIUM.key in str(plan.scheduling_failures)


def test_unknown_taint_is_reported_with_advice_to_use_startup_taints() -> None:
    [sentence] = told(decide(world(1, UNKNOWN)))
    assert "example.com/warming-up:NoSchedule" in sentence
    assert "startupTaints" in sentence


def test_taint_seen_on_one_node_is_no_longer_reported_once_it_is_gone() -> None:
    plan = decide(world(1, UNKNOWN))
    plan = decide(after(plan, world(1, UNKNOWN)))
    assert told(decide(after(plan, world(0)))) == []


def test_recurring_taint_is_reported_until_the_pool_is_edited() -> None:
    plan = decide(after(decide(world(1, UNKNOWN)), world(2, UNKNOWN)))
    gone = after(plan, world(0))
    assert len(told(decide(gone))) == 1
    assert len(decide(gone).launches) == 1, "it holds no pod back"
    assert told(decide(replace(gone, pools=(pool(meta=meta("workers", generation=2)),)))) == []
