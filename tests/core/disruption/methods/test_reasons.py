"""An invalid plan for one disruption reason affects no other reason, and evicted pods get valid placements."""

import msgspec
import pytest

from agent.core.consolidation.savings import Replacement
from agent.core.decide import decide
from agent.core.disruption.methods.run_in_order import METHODS
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.removal import RemovalSimulation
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


def test_internal_error_in_one_disruption_reason_does_not_block_others() -> None:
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
def test_disrupting_node_is_invalid_if_its_pod_has_no_placement_and_is_not_unschedulable(reason: str) -> None:
    cluster = ClusterState.of(world(own(1, FULL)))
    found = find_candidates(cluster, (), {})
    planning = DisruptionPlanBuilder(cluster, found, (), SchedulingResult(), {})
    nowhere = RemovalSimulation(SchedulingResult(), Replacement(SchedulingResult(), ()))
    with pytest.raises(PlanInvalid, match="pod default/a would have no other node"):
        planning.disrupt(found, reason, {"workers-1": "why"}, nowhere)
    assert planning.actions == []
    # Of one that has none, people are told.
    planning.disrupt(
        found, reason, {"workers-1": "why"}, msgspec.structs.replace(nowhere, unschedulable_pods={"default/a"})
    )
    assert len(planning.actions) == 1


def test_explain_lists_disruption_reasons_in_same_order_as_plan() -> None:
    there = world(own(1, FULL, annotations=HASHED))
    explained = explain_node(there, decide(there), "workers-1")
    assert explained is not None
    order = [method.reason for method in METHODS]
    told = [cause.reason for cause in explained.causes if not cause.applies]
    assert told == sorted(told, key=order.index) == ["Expired", "Drifted", "Empty"]


def test_pod_gets_new_placement_if_its_target_node_is_disrupted_for_another_reason() -> None:
    interrupted = own(1, running("a", cpu="500m"), interruption=NOW)
    expired = own(2, running("b", cpu="500m"), expire_after_seconds=60)
    plan = decide(world(interrupted, expired))
    assert going(plan) == {"workers-1": "Interrupted", "workers-2": "Expired"}
    assert {placement.pod for placement in plan.placements if placement.launch is not None} == {
        "default/a",
        "default/b",
    }
