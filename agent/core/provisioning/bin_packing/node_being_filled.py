"""Adds pods to one new node and enforces their constraints, so that a solver only chooses which pods to try.

A *demand* is a set of identical pods, and a *unit* is one of them, or several that must share a node. A *mask* is a set
of offerings, as the bits of an int. A *host rule* holds a pod's constraints on the other pods of its node.

A NodePool's *minValues* demands a choice among, say, five instance types, so a node takes no pod that would leave it
fewer. The policy BestEffort lowers that number to what fits the node's first pod, so that one pod always gets a node.
``PackingProblem.narrow_to_min_values`` removes the offerings of the pools that fall short, which may leave the mask 0.
"""

from collections.abc import Sequence
from operator import add, sub
from typing import Final

import msgspec

from agent.core.provisioning.bin_packing.offering_index import ResourceVector
from agent.core.provisioning.bin_packing.offering_masks import ALL_OFFERINGS, OfferingMask
from agent.core.provisioning.bin_packing.problem import NO_REQUIREMENTS, NewNode, PackingProblem, PodDemand
from agent.core.scheduling.hostname_constraints import EMPTY_HOST, NO_HOST_RULE, HostState
from agent.core.scheduling.requirements import Requirements

_UNLIMITED_AMOUNT: Final = 1 << 62
"""More of a resource than any node has."""


class NodeBeingFilled(msgspec.Struct):
    """A new node that is being filled with pods.

    Either its offering is chosen in advance, and ``free`` limits the pods. Or it may become any offering (see
    ``of_any_type``), and takes pods for as long as some offering is large enough for all of them.
    """

    problem: PackingProblem
    offering_bit: int | None
    """The position in a mask of the offering that was chosen in advance, or None."""
    free: ResourceVector
    """What is left of each of ``problem.offerings.resources``. It is unlimited if no offering was chosen."""
    units_by_demand: dict[int, int] = {}  # msgspec gives each instance its own empty dict or set
    used: ResourceVector = ()
    allowed_mask: OfferingMask = ALL_OFFERINGS
    """The offerings whose labels and taints suit all its pods. They may be too small."""
    first_pod_mask: OfferingMask = 0
    """The offerings that fit its first pod, which are the baseline for minValues under BestEffort."""
    requirements: Requirements = NO_REQUIREMENTS
    host_state: HostState = EMPTY_HOST
    rejected_host_rules: set[int] = set()
    """The ``PackingProblem.host_rule_numbers`` of the rules under which ``add`` has rejected a pod.

    It is only a hint by which solvers skip pods. An entry stays even if a later pod satisfies the rule's affinity.
    """

    @classmethod
    def of_any_type(cls, problem: PackingProblem, mask: OfferingMask = ALL_OFFERINGS) -> NodeBeingFilled:
        """Return an empty node that may become any offering in ``mask`` that fits its pods."""
        unlimited = (_UNLIMITED_AMOUNT,) * len(problem.offerings.resources)
        return cls(problem, None, unlimited, allowed_mask=mask)

    def __post_init__(self) -> None:
        if not self.used:
            self.used = (0,) * len(self.free)

    def add(self, demand_index: int, max_units: int) -> int:
        """Add as many units of the demand as fit, up to ``max_units``, and return how many were added.

        If none fit, only ``rejected_host_rules`` may change. Checks are inline, as this is the solvers' inner loop.
        """
        problem = self.problem
        demand = problem.demands[demand_index]
        is_empty = not self.units_by_demand

        # Which offerings have labels and taints that suit both the node's pods and the new ones?
        allowed_mask = self.allowed_mask & demand.mask
        if is_empty:
            requirements = demand.requirements  # nothing to combine, and ``demand.mask`` already meets them
        else:
            requirements, requirements_mask = problem.combine_requirements(self.requirements, demand.requirements)
            allowed_mask &= requirements_mask

        # Can the node still become one of the allowed offerings, if it takes one more unit?
        reachable_mask = self._mask_fitting_with(demand, 1) if self.offering_bit is None else 1 << self.offering_bit
        if not allowed_mask & reachable_mask:
            return 0

        # How many units do the resources and the host rules allow?
        units = max_units
        for free, amount in zip(self.free, demand.requests, strict=True):
            if amount and free // amount < units:
                units = free // amount
        if demand.host_rule is not NO_HOST_RULE and units:
            allowed_pods = self.host_state.count_fitting(demand.host_rule, units * demand.pods_per_unit)
            units = min(units, allowed_pods // demand.pods_per_unit)
            if not units:
                self.rejected_host_rules.add(problem.host_rule_numbers[demand_index])

        # How many units leave enough offerings? With a chosen offering and no minValues, ``free`` has settled that.
        first_pod_mask = self.first_pod_mask
        if is_empty:
            first_pod_mask = allowed_mask & problem.offerings.mask_fitting(demand.requests)
        if self.offering_bit is None or problem.min_values:
            units = self._max_units_leaving_an_offering(demand, units, allowed_mask, first_pod_mask)
        if units <= 0:
            return 0

        # Accept the units. Only from here on do the node's pods, masks and resources change.
        self.allowed_mask = allowed_mask
        self.first_pod_mask = first_pod_mask
        self.requirements = requirements
        self.units_by_demand[demand_index] = self.units_by_demand.get(demand_index, 0) + units
        requests = demand.requests if units == 1 else tuple([amount * units for amount in demand.requests])  # for speed
        self.free = tuple(map(sub, self.free, requests))
        self.used = tuple(map(add, self.used, requests))
        if demand.host_rule is not NO_HOST_RULE:
            self.host_state = self.host_state.with_pods(demand.host_rule, units * demand.pods_per_unit)
        return units

    def finish(self) -> NewNode:
        """Return the finished node, which must have a pod. It may become any offering that fits its pods.

        An offering chosen in advance, or the mask given to ``of_any_type``, only steered the filling. No pod requires
        it, so it is dropped here. The offerings that ``add`` found for the last pod still fit, so some always do.
        """
        offerings = self.problem.offerings
        mask = offerings.mask_fitting(self.used)
        for demand_index in self.units_by_demand:
            mask &= self.problem.demands[demand_index].mask
        mask &= offerings.mask_matching(self.requirements)
        mask = self.problem.narrow_to_min_values(mask, self.first_pod_mask)
        contents = tuple(self.units_by_demand.items())
        return NewNode(mask, self.first_pod_mask, self.used, contents, self.requirements, self.host_state)

    def _max_units_leaving_an_offering(
        self, demand: PodDemand, max_units: int, mask: OfferingMask, first_pod_mask: OfferingMask
    ) -> int:
        """Return how many units can be added so that enough offerings in ``mask`` still fit: one, or minValues."""
        # More pods fit fewer offerings, which allows a binary search. Its first guess is that all units fit.
        # ``low`` units are known to fit, and more than ``high`` do not. At the end, ``units`` equals both.
        low = 0
        high = max_units
        units = max_units
        while low < high:
            if self.problem.narrow_to_min_values(mask & self._mask_fitting_with(demand, units), first_pod_mask):
                low = units
            else:
                high = units - 1
            units = (low + high + 1) // 2
        return units

    def _mask_fitting_with(self, demand: PodDemand, units: int) -> OfferingMask:
        """Return the offerings that are large enough for the node's pods plus these units of the demand."""
        requests = [used + amount * units for used, amount in zip(self.used, demand.requests, strict=True)]
        return self.problem.offerings.mask_fitting(tuple(requests))


def pack_on_one_node(problem: PackingProblem, units_by_demand: Sequence[int]) -> NewNode | None:
    """Return one node that holds the given number of units of each demand, or None if no single node can."""
    node = NodeBeingFilled.of_any_type(problem)
    for demand_index, units in enumerate(units_by_demand):
        if units and node.add(demand_index, units) != units:
            return None
    return node.finish()
