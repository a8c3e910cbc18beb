"""Why a node is not consolidated: the reason that is given is the one that decides."""

from datetime import timedelta

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.ec2 import Offering
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DisruptionBudget
from agent.model.names import ClassName
from agent.model.scheduling_constraints import Requirement
from agent.report.costs import cost_text
from agent.report.costs.optimal_fleet_price import fresh_packing
from tests.build import NOW, TYPES, ZONE_A, instance_type
from tests.core.disruption.rules_disruption_helpers import ANY, Own, going, kept, own, running, small, spotty, world
from tests.report.fleets import drawn

replace = msgspec.structs.replace
SPOT = replace(ANY, requirements=(Requirement(names.CAPACITY_TYPE, "In", ("spot",)),))


def large_spot() -> Own:
    return own(1, running("a", cpu="1500m"), kind="t3.xlarge", labels={names.CAPACITY_TYPE: "spot"})


def spot_market(cheaper: int, dearer: int) -> Snapshot:
    """Return a large spot node in a pool with so many cheaper and dearer spot types besides its own."""
    offered = (Offering(ZONE_A, "spot", 500_000_000),)
    others = (replace(instance_type(f"d{n}.large"), offerings=offered) for n in range(dearer))
    types = (*spotty(cheaper)[ClassName("default")], *others)
    return world(large_spot(), instance_types={ClassName("default"): types}, pools=(SPOT,))


@pytest.mark.parametrize(
    ("cheaper", "dearer", "needed"), [(8, 40, 15), (14, 40, 15), (15, 40, 0), (3, 4, 4), (4, 3, 0), (1, 0, 2)]
)
def test_spot_to_spot_needs_15_cheaper_types_or_half_of_the_pools_types(cheaper: int, dearer: int, needed: int) -> None:
    plan = decide(spot_market(cheaper, dearer))
    assert bool(going(plan)) is not bool(needed)
    if needed:
        assert f"only {cheaper} cheaper instance type" in kept(plan)
        assert f"spot-to-spot consolidation needs at least {needed}" in kept(plan)


def test_reason_names_disabled_spot_to_spot_setting() -> None:
    asked = replace(spot_market(20, 0), settings=DecisionSettings(spot_to_spot_consolidation=False))
    assert "spotToSpotConsolidation is off" in kept(decide(asked))


def test_node_that_cannot_be_replaced_does_not_block_other_nodes() -> None:
    spot = {names.CAPACITY_TYPE: "spot"}
    first = own(1, running("a", cpu="1900m", memory="1Gi"), kind="t3.xlarge", labels=spot)
    second = own(2, running("b", cpu="1", memory="1Gi"), kind="t3.medium")
    first = first._replace(node=replace(first.node, unschedulable=True))
    types = spot_market(8, 40).instance_types
    types = {name: (*kinds, TYPES[0]) for name, kinds in types.items()}
    asked = world(first, second, instance_types=types, pools=(replace(ANY, budgets=(DisruptionBudget(nodes="1"),)),))
    assert going(decide(asked)) == {"workers-2": "Underutilized"}


def test_reason_names_max_nodes_if_it_forbids_the_cheaper_node() -> None:
    said = kept(decide(world(own(1, small("a"), kind="t3.xlarge"), settings=DecisionSettings(max_nodes=1))))
    assert "maxNodes" in said
    assert "no cheaper nodes" not in said


def test_reason_says_gain_is_too_small_if_pods_would_fit_elsewhere() -> None:
    many = own(1, *(running(f"p{n}", cpu="10m", memory="10Mi") for n in range(12)), kind="t3.medium")
    large = [own(n, running(f"big{n}", cpu="3500m", memory="14Gi"), kind="t3.xlarge") for n in (2, 3)]
    said = kept(decide(world(many, *large, pools=(replace(ANY, consolidation_policy="Balanced"),))))
    assert "its pods would fit on other nodes, but saving $0.0520/h is not worth moving 12 pods" in said


def test_reason_says_no_cheaper_nodes_if_there_are_none() -> None:
    assert "no cheaper nodes were found" in kept(decide(world(own(1, small("a"), kind=TYPES[0].name))))


@pytest.mark.parametrize(
    ("asked", "said"),
    [
        (spot_market(20, 0), "Consolidation saves $0.080/h with its next step."),
        (spot_market(8, 40), "only 8 cheaper instance types would fit"),
        (
            replace(spot_market(20, 0), pools=(replace(SPOT, budgets=(DisruptionBudget(nodes="0"),)),)),
            "allows no disruption",
        ),
        (replace(spot_market(20, 0), pools=(replace(SPOT, consolidation_policy="WhenEmpty"),)), "is WhenEmpty"),
    ],
)
def test_cost_says_whether_consolidation_will_achieve_the_possible_savings(asked: Snapshot, said: str) -> None:
    seen = replace(asked, consolidate=False, now=NOW + timedelta(seconds=1))
    text = cost_text.format_current_cost(drawn(seen)[2], fresh_packing(seen, decide(seen)))
    assert said in text
    assert ("currently saves none of this" in text) is not said.startswith("Consolidation")
