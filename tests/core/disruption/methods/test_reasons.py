"""Reasons for disruption: one that contradicts itself costs only itself, and what pods are told holds."""

import msgspec
import pytest

from agent.core.consolidation.savings import Replacement
from agent.core.decide import decide
from agent.core.disruption.disrupt import METHODS
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation import RemovalSimulation
from agent.core.disruption_blockers.candidates import find_candidates
from agent.core.explanations.nodes import explain_node
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.verification import PlanInvalid
from agent.model import names
from agent.model.names import ClassName, PoolName
from tests.build import NOW, node_class
from tests.core.disruption.rules_disruption_helpers import ANY, HASHED, going, own, running, world
from tests.core.exception_barrier_helpers import TWICE

OLD = HASHED | {names.NODEPOOL_HASH: "0"}
FULL = running("a", cpu="1900m", memory="6Gi")


def test_a_reason_that_contradicts_itself_holds_up_no_other() -> None:
    """The replacement of the drifted node can only be bought from a catalogue that is wrong."""
    odd = msgspec.structs.replace(ANY, meta=msgspec.structs.replace(ANY.meta, name="odd"), node_class=ClassName("odd"))
    at_odd = {"labels": {names.NODEPOOL: "odd"}, "pool": PoolName("odd")}
    drifted = own(1, running("b", memory="6Gi", node_selector={names.NODEPOOL: "odd"}), annotations=OLD, **at_odd)
    there = world(drifted, own(2, FULL, interruption=NOW), pools=(ANY, odd), classes=(node_class(), node_class("odd")))
    there = msgspec.structs.replace(there, instance_types=there.instance_types | {ClassName("odd"): TWICE})
    with pytest.raises(PlanInvalid):
        decide(there)
    plan = decide(there, tolerant=True)
    assert going(plan) == {"workers-2": "Interrupted"}
    # Not even its own replacement could be decided on, but EC2 does not wait for that.
    assert [fault.part for fault in plan.internal_errors] == ["nodes that are Interrupted", "nodes that are Drifted"]


@pytest.mark.parametrize("reason", ["Drifted", "Expired"])
def test_no_node_goes_whose_pods_were_told_of_no_place(reason: str) -> None:
    cluster = ClusterState.of(world(own(1, FULL)))
    found = find_candidates(cluster, (), {})
    planning = DisruptionPlanBuilder(cluster, found, (), SchedulingResult(), {})
    nowhere = RemovalSimulation(Replacement(SchedulingResult(), ()))
    with pytest.raises(PlanInvalid, match="pod default/a has no place"):
        planning.disrupt(found, reason, {"workers-1": "why"}, nowhere)
    assert planning.actions == []
    # Of one that has none, people are told.
    planning.disrupt(
        found, reason, {"workers-1": "why"}, msgspec.structs.replace(nowhere, unschedulable_pods={"default/a"})
    )
    assert len(planning.actions) == 1


def test_explain_asks_the_reasons_of_the_plan() -> None:
    there = world(own(1, FULL, annotations=HASHED))
    explained = explain_node(there, decide(there), "workers-1")
    assert explained is not None
    order = [method.reason for method in METHODS]
    told = [cause.reason for cause in explained.causes if not cause.applies]
    assert told == sorted(told, key=order.index) == ["Expired", "Drifted", "Empty"]


def test_a_pod_that_was_sent_to_a_node_which_goes_for_another_reason_gets_another_place() -> None:
    interrupted = own(1, running("a", cpu="500m"), interruption=NOW)
    expired = own(2, running("b", cpu="500m"), expire_after_seconds=60)
    plan = decide(world(interrupted, expired))
    assert going(plan) == {"workers-1": "Interrupted", "workers-2": "Expired"}
    assert {placement.pod for placement in plan.placements if placement.launch is not None} == {
        "default/a",
        "default/b",
    }
