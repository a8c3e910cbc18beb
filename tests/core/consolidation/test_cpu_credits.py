"""Consolidation onto T instances: it does not raise the bill through CPU credits, and still saves where it can."""

from typing import Any

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.inputs.snapshot import FixedInstance
from agent.model.kubernetes import Pod
from agent.model.names import ClassName
from agent.model.plan import Plan
from agent.model.scheduling_constraints import Requirement
from tests.build import ZONE_A, instance_type
from tests.core.disruption.rules_disruption_helpers import Own, going, kept, own, running, world

KINDS = {
    kind.name: kind
    for kind in (
        instance_type("t3.small", 2, 2, 0.0208),
        instance_type("t3.medium", 2, 4, 0.0416),
        instance_type("t3.large", 2, 8, 0.0832),
        instance_type("c5.large", 2, 4, 0.085),
        instance_type("cheap.xlarge", 4, 8, 0.12),
        instance_type("c5.xlarge", 4, 8, 0.17),
        instance_type("cheap.large", 2, 4, 0.03),
    )
}


def on(number: int, kind: str, *pods: Pod, **fields: Any) -> Own:
    room = {"capacity": KINDS[kind].capacity, "allocatable": KINDS[kind].allocatable}
    one = own(number, *pods, labels={names.INSTANCE_TYPE: kind}, **fields)
    return Own(
        replace(one.machine, instance_type=kind), replace(one.claim, **room), replace(one.node, **room), one.pods
    )


def plan_with(kinds: str, *nodes: Own, **fields: Any) -> Plan:
    types = {ClassName("default"): tuple(KINDS[name] for name in kinds.split())}
    plan = decide(world(*nodes, instance_types=types, **fields))
    assert not plan.internal_errors
    return plan


def two_pods(cpu: str) -> Own:
    return on(1, "c5.xlarge", *(running(name, cpu=cpu, memory="2500Mi") for name in "ab"))


def bought(plan: Plan) -> list[str]:
    return [launch.instance_type for launch in plan.launches]


def test_busy_pods_are_not_consolidated_onto_t_instances_and_reason_is_reported() -> None:
    plan = plan_with("t3.medium c5.xlarge", two_pods("1800m"))
    assert not going(plan)
    assert "CPU credits may cost $0.1400/h" in kept(plan)
    assert "cancel out the saving of $0.0868/h" in kept(plan)


def test_low_cpu_pods_are_consolidated_onto_t_instances() -> None:
    assert bought(plan_with("t3.medium c5.xlarge", two_pods("200m"))) == ["t3.medium", "t3.medium"]


def test_t_instances_do_not_prevent_consolidation_onto_another_family() -> None:
    assert bought(plan_with("t3.medium cheap.xlarge c5.xlarge", two_pods("1800m"))) == ["cheap.xlarge"]


@pytest.mark.parametrize(("cpu", "allowed"), [("1800m", ("cheap.large",)), ("200m", ("cheap.large", "t3.medium"))])
def test_a_launch_falls_back_to_a_t_instance_only_if_that_saves_too(cpu: str, allowed: tuple[str, ...]) -> None:
    [launch] = plan_with("cheap.large t3.medium c5.large", on(1, "c5.large", running("a", cpu=cpu))).launches
    assert launch.instance_types == allowed
    assert Requirement(names.INSTANCE_TYPE, "In", allowed) in launch.draft.requirements


def test_a_pod_without_a_cpu_request_gets_a_t_instance_only_if_that_saves_at_full_load() -> None:
    pod = running("a", cpu="0", memory="1Gi")
    plan = plan_with("t3.small c5.large", on(1, "c5.large", pod))
    assert not going(plan)
    assert "some of the pods have no CPU request" in kept(plan)
    assert bought(plan_with("t3.small c5.xlarge", on(1, "c5.xlarge", pod))) == ["t3.small"]


@pytest.mark.parametrize(("cpu", "goes"), [("1500m", False), ("200m", True), ("0", True)])
def test_cpu_credit_cost_counts_when_target_node_is_fixed_t_instance(cpu: str, goes: bool) -> None:
    ours = on(1, "cheap.large", running("a", cpu=cpu))
    fixed = on(2, "t3.large")
    labels = {key: value for key, value in fixed.node.meta.labels.items() if key in {names.HOSTNAME, names.ARCH}}
    node = replace(fixed.node, meta=replace(fixed.node.meta, labels=labels))
    instances = {node.name: FixedInstance(fixed.machine.id, "t3.large", ZONE_A)}
    types = {ClassName("default"): (KINDS["cheap.large"],)}
    seen = replace(world(ours, instance_types=types, fixed_instances=instances), nodes=(ours.node, node))
    assert bool(going(decide(seen))) == goes


def test_pods_that_already_pay_for_credits_move_to_a_smaller_t_instance() -> None:
    assert bought(plan_with("t3.medium t3.large", on(1, "t3.large", running("a", cpu="1800m")))) == ["t3.medium"]


def test_many_busy_nodes_do_not_prevent_consolidation_of_low_cpu_node() -> None:
    busy = [
        on(n, "c5.xlarge", *(running(f"{name}{n}", cpu="1950m", memory="2500Mi") for name in "ab"))
        for n in range(2, 14)
    ]
    quiet = on(1, "c5.large", running("quiet", cpu="200m", memory="3500Mi"))
    assert set(going(plan_with("t3.medium c5.large c5.xlarge", quiet, *busy))) == {"workers-1"}
