"""Pods of a disrupted node use neither the capacity of a nominated pod nor a node that is not initialized yet."""

import pytest

from agent.core.decide import decide
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Pod
from tests.build import conditions, machine, pod
from tests.core.disruption.rules_disruption_helpers import own, running, world

NOMINATED = pod("coming", cpu="1500m", nominated_node=machine(2).id)


@pytest.mark.parametrize(("pods", "launches"), [((), 0), ((NOMINATED,), 1)])
def test_drifted_node_gets_a_replacement_if_a_nominated_pod_takes_the_free_capacity(
    pods: tuple[Pod, ...], launches: int
) -> None:
    plan = decide(world(own(1, running("web", cpu="1500m"), image_id="ami-old"), own(2), pods=pods))
    [going] = (x for x in plan.actions if isinstance(x, DisruptNode))
    assert (going.claim.name, len(going.waits_for), len(plan.launches)) == ("workers-1", launches, launches)


def test_drifted_node_waits_until_the_target_node_of_its_pods_is_initialized() -> None:
    joined = own(2, conditions=conditions("Launched", "Registered"), node_name=machine(2).id)
    plan = decide(world(own(1, running("web"), image_id="ami-old"), joined))
    [going] = (x for x in plan.actions if isinstance(x, DisruptNode))
    assert (going.waits_for, plan.launches) == (("workers-2",), ())
