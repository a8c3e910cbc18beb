"""The two ways in which ``greedy_heuristic`` chooses the instance types to try, and values pods.

The heuristic keeps the node with the lowest price per *value* of its pods. A *demand* is a set of identical pods, and a
*unit* is one of them, or several that must share a node. ``unit_prices`` holds a price for each resource.
"""

import msgspec

from agent.core.provisioning.bin_packing.linear_program import value_of
from agent.core.provisioning.bin_packing.node_being_filled import NodeBeingFilled
from agent.core.provisioning.bin_packing.problem import PackingProblem
from agent.core.provisioning.bin_packing.trial_types import (
    BestValueTypes,
    TrialTypes,
    WinningTypes,
)


class QuickStrategy(msgspec.Struct, frozen=True):
    """Tries the types that ``unit_prices`` favor. The value of pods is their requests at those prices."""

    problem: PackingProblem

    def new_trial_types(self) -> TrialTypes:
        return BestValueTypes()

    def unit_value(self, demand_index: int, unit_prices: tuple[float, ...]) -> float:
        return value_of(self.problem.demands[demand_index].requests, unit_prices)

    def node_value(self, node: NodeBeingFilled, unit_prices: tuple[float, ...]) -> float:
        return value_of(node.used, unit_prices)


class ThoroughStrategy(msgspec.Struct, frozen=True):
    """Tries all types at first. The value of a pod is its share of its own cheapest node."""

    problem: PackingProblem

    def new_trial_types(self) -> TrialTypes:
        return WinningTypes()

    def unit_value(self, demand_index: int, _unit_prices: tuple[float, ...]) -> float:
        return self.problem.unit_cost(demand_index)

    def node_value(self, node: NodeBeingFilled, _unit_prices: tuple[float, ...]) -> float:
        return sum(self.problem.unit_cost(index) * units for index, units in node.units_by_demand.items())


type Strategy = QuickStrategy | ThoroughStrategy
