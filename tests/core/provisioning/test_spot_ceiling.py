"""A spot request lists no instance type that is far more expensive than the planned one."""

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.ec2 import InstanceType, Offering
from agent.model.names import ClassName
from agent.model.scheduling_constraints import Requirement
from tests.build import ZONE_A, instance_type, pod, pool, snapshot


def priced(name: str, spot: float, on_demand: float | None) -> InstanceType:
    offerings = [Offering(ZONE_A, "spot", round(spot * 1e9))]
    offerings += [Offering(ZONE_A, "on-demand", round(on_demand * 1e9))] if on_demand else []
    return replace(instance_type(name), offerings=tuple(offerings))


def requested(*types: InstanceType, allowed: tuple[str, ...] = ("spot",)) -> list[str]:
    only = pool(requirements=(Requirement(names.CAPACITY_TYPE, "In", allowed),))
    (launch,) = decide(snapshot(pods=(pod(),), pools=(only,), instance_types={ClassName("default"): types})).launches
    return [override.instance_type for override in launch.candidates]


@pytest.mark.parametrize("allowed", [("spot",), ("spot", "on-demand")])
def test_the_ceiling_is_the_cheapest_price_on_demand_whether_or_not_the_pool_allows_it(
    allowed: tuple[str, ...],
) -> None:
    types = priced("c.large", 0.03, 0.08), priced("c.xlarge", 0.07, 0.16), priced("c.48xlarge", 3.4, 8.0)
    assert requested(*types, allowed=allowed) == ["c.large", "c.xlarge"]


def test_without_prices_on_demand_the_ceiling_is_a_multiple_of_the_cheapest() -> None:
    types = priced("c.large", 0.03, None), priced("c.xlarge", 0.07, None), priced("c.48xlarge", 3.4, None)
    assert requested(*types) == ["c.large", "c.xlarge"]


def test_planned_offering_is_listed_even_above_the_on_demand_price() -> None:
    assert requested(priced("c.large", 0.09, 0.08), priced("c.xlarge", 0.1, 0.16)) == ["c.large"]


def test_metal_is_listed_only_if_it_is_what_was_planned() -> None:
    assert requested(priced("c.large", 0.03, 0.08), priced("c.metal-24xl", 0.05, 4.0)) == ["c.large"]
    assert requested(priced("c.metal", 0.5, 4.0), priced("m.metal", 0.6, 5.0)) == ["c.metal", "m.metal"]
