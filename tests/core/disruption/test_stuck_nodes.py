"""Nodes that are due for removal but whose pods fit nowhere else: what blocks them, and what they block."""

from datetime import datetime, timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.kubernetes import Condition, DisruptionBudget
from agent.model.plan import Plan
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement
from tests.build import NOW, ZONE_A, ZONE_C, meta, node_class
from tests.core.disruption.rules_disruption_helpers import ANY, HASHED, Own, going, kept, own, running, world
from tests.core.disruption.stuck_nodes_helpers import HOUR, full, with_local_volume

OLD = HASHED | {names.NODEPOOL_HASH: "0"}
ONE = (msgspec.structs.replace(ANY, budgets=(DisruptionBudget(nodes="1"),)),)


def bound(number: int, **fields: Any) -> Own:
    """A node with a pod that only a label of this very node admits."""
    return own(number, running(f"p{number}", node_selector={"disk": "big"}), **fields)


def told(plan: Plan) -> str:
    return "; ".join(a.reason.message for a in plan.actions if isinstance(a, DisruptNode))


def test_a_drifted_node_that_cannot_be_replaced_leaves_the_budget_to_empty_ones() -> None:
    plan = decide(world(bound(1, annotations=OLD), own(2, annotations=HASHED), pools=ONE))
    assert going(plan) == {"workers-2": "Empty"}
    assert "Drifted Pod default/p1: its pod default/p1 would have no node to run on" in kept(plan)
    assert "already being removed" not in kept(plan)


@pytest.mark.parametrize("stuck", [1, 3, 9])
def test_irreplaceable_drifted_nodes_do_not_block_other_drifted_nodes(stuck: int) -> None:
    first = [bound(n, annotations=OLD) for n in range(1, stuck + 1)]
    plan = decide(world(*first, own(20, full("a"), annotations=OLD), own(21, full("b"), annotations=OLD), pools=ONE))
    assert going(plan) == {"workers-20": "Drifted"}
    assert len(plan.launches) == 1
    assert "and 1 is already being removed or not ready" in kept(plan)


def test_one_drifted_node_is_replaced_if_limits_allow_only_one_launch() -> None:
    old = [own(n, running(f"a{n}", cpu="1500m"), running(f"b{n}", cpu="300m"), annotations=OLD) for n in range(1, 9)]
    plan = decide(world(*old, settings=DecisionSettings(launches_per_minute=1)))
    assert (len(going(plan)), len(plan.launches)) == (1, 1)
    none = decide(world(*old, settings=DecisionSettings(max_nodes=8)))
    assert going(none) == {}
    assert "would have no node to run on" in kept(none)


SMALLER = (msgspec.structs.replace(ANY, requirements=(Requirement(names.INSTANCE_TYPE, "In", ("t3.large",)),)),)


@pytest.mark.parametrize("due", [{"annotations": OLD}, {"expire_after_seconds": 1}], ids=["drifted", "expired"])
@pytest.mark.parametrize(
    ("max_nodes", "launched", "goes"), [(4, (), True), (3, (), False), (4, (NOW - timedelta(seconds=5),), False)]
)
def test_node_needing_more_replacements_than_launch_rate_waits_for_full_minute_allowance(
    due: dict[str, Any], max_nodes: int, launched: tuple[datetime, ...], goes: bool
) -> None:
    large = own(1, *(running(name, cpu="1200m") for name in "abc"), kind="t3.xlarge", **due)
    limits = DecisionSettings(launches_per_minute=2, max_nodes=max_nodes)
    plan = decide(world(large, pools=SMALLER, settings=limits, in_process_state=InProcessState(launch_times=launched)))
    assert (len(going(plan)), len(plan.launches)) == ((1, 2) if goes else (0, 0))
    assert ("maxNodes" in kept(plan)) == (max_nodes == 3)
    assert ("launchesPerMinute allows only 2 new nodes per minute" in kept(plan)) == bool(launched)


def test_expired_node_with_disposable_volume_is_removed_and_plan_reports_data_loss() -> None:
    there = with_local_volume(1, is_disposable=True, expire_after_seconds=HOUR)
    plan = decide(world(there.pop("node"), **there))
    assert going(plan) == {"workers-1": "Expired"}
    assert "the disposable data of PersistentVolumeClaim default/data is lost" in told(plan)
    assert not plan.launches
    drifted = with_local_volume(1, annotations=OLD)
    plan = decide(world(drifted.pop("node"), **drifted))
    assert going(plan) == {}
    assert "the data of PersistentVolumeClaim default/data (volume disk) is on its disk" in kept(plan)


def test_interrupted_node_is_removed_and_its_unplaceable_pod_is_reported_unschedulable() -> None:
    plan = decide(world(bound(1, interruption=NOW)))
    assert going(plan) == {"workers-1": "Interrupted"}
    assert [refusal.pod for refusal in plan.scheduling_failures] == ["default/p1"]
    assert "no node to run on" not in told(plan), "that sentence is stored, and outlasts the lack of a place"


UNREADY = (node_class(conditions=(Condition("Ready", "False", "NoImages", "no image"),)),)


@pytest.mark.parametrize(
    ("trouble", "why"),
    [
        ({"classes": UNREADY}, "is not ready: no image"),
        ({"in_process_state": (CapacityError("", NOW + timedelta(minutes=3)),)}, "EC2 has no capacity"),
        ({"provision": False}, "needs a new node first"),
    ],
)
def test_expiration_waits_while_no_replacement_can_be_launched(trouble: dict[str, Any], why: str) -> None:
    there = own(1, full("a"), expire_after_seconds=HOUR)
    assert going(decide(world(there))) == {"workers-1": "Expired"}
    asked = world(there)
    if "in_process_state" in trouble:
        trouble = {
            "in_process_state": msgspec.structs.replace(
                asked.in_process_state, capacity_errors=trouble["in_process_state"]
            )
        }
    plan = decide(msgspec.structs.replace(asked, **trouble))
    assert going(plan) == {}
    assert why in kept(plan)
    # One without pods needs nothing to be bought, and a pod that never can have another place holds nothing.
    alone = with_local_volume(2, is_disposable=True, expire_after_seconds=HOUR)
    asked = world(own(1, expire_after_seconds=HOUR), alone.pop("node"), **alone)
    assert set(going(decide(msgspec.structs.replace(asked, **trouble)))) == {"workers-1", "workers-2"}


def test_drifted_node_is_tried_alone_if_the_node_that_displaced_it_is_stuck_alone() -> None:
    """Only one node can launch. The second pod takes it, but needs the zone that the first pod has to leave first."""
    apart = PodAffinityTerm(topology_key=names.ZONE, selector=(Requirement("app", "In", ("a",)),))
    first = running("a", cpu="1200m", meta=meta("a", namespace="default", labels={"app": "a"}))
    second = running("b", cpu="1500m", anti_affinity=(apart,), node_selector={names.ZONE: ZONE_A})
    nodes = own(1, first, annotations=OLD), own(2, second, annotations=OLD, labels={names.ZONE: ZONE_C})
    plan = decide(world(*nodes, settings=DecisionSettings(max_nodes=3)))
    assert going(plan) == {"workers-1": "Drifted"}
