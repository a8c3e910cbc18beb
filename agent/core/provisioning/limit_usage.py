"""Computes how much one instance type or NodeClaim counts against a NodePool's limits and maxPricePerHour.

Until a NodeClaim is launched, EC2 may pick any offering that it allows. So it counts as the largest and most expensive
of them. ``PriceCap`` adds up the prices, which are in nano-dollars per hour, and ``limits`` the other amounts.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.offerings import allows_offering_labels
from agent.core.scheduling.requirements import Requirements
from agent.model import names
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType, offering_key
from agent.model.kubernetes import NodeClaim

NODE_COUNT_LIMIT: Final = "nodes"
"""The key in ``spec.limits`` that limits the number of nodes. All other keys are resources."""
_PRICE_LABELS: Final = frozenset({names.INSTANCE_TYPE, names.ZONE, names.CAPACITY_TYPE})
"""The labels that determine a node's price."""


def amount_of_type(instance_type: InstanceType, limit_name: str) -> int:
    """Return how much one node of this type counts against the limit."""
    return 1 if limit_name == NODE_COUNT_LIMIT else instance_type.capacity.amount(limit_name)


def amounts_of_type(instance_type: InstanceType, limit_names: Iterable[str]) -> dict[str, int]:
    return {name: amount_of_type(instance_type, name) for name in limit_names}


def largest_capacity(claim: NodeClaim, inputs: SchedulingInput) -> dict[str, int]:
    """Return the amounts that the NodeClaim counts against its pool's limits.

    Once it is launched, that is its capacity. Until then, it is the largest amount of each resource among its possible
    instance types.
    """
    if claim.provider_id is not None:
        return dict(claim.capacity.items()) | {NODE_COUNT_LIMIT: 1}
    largest: dict[str, int] = {NODE_COUNT_LIMIT: 1}
    for instance_type in _possible_types(Requirements.of(claim.requirements), claim, inputs):
        for name, amount in instance_type.capacity.items():
            largest[name] = max(largest.get(name, 0), amount)
    return largest


def possible_prices(claim: NodeClaim, inputs: SchedulingInput) -> list[int]:
    """Return the prices that the NodeClaim can have. The list is empty if its price is unknown.

    Once it is launched, its labels determine its price. Until then, it may get any offering that it allows.
    A NodeClaim with an unknown price always has an instance type label, which ``limits`` reads for its message.
    """
    price_labels = {key: value for key, value in claim.meta.labels.items() if key in _PRICE_LABELS}
    requirements = Requirements.of(claim.requirements) & Requirements.from_labels(price_labels)
    zones = requirements.get(names.ZONE)
    capacity_types = requirements.get(names.CAPACITY_TYPE)

    prices = []
    for instance_type in _possible_types(requirements, claim, inputs):
        for offering in instance_type.offerings:
            if not zones.allows(offering.zone) or not capacity_types.allows(offering.capacity_type):
                continue
            if not offering.requirements or allows_offering_labels(requirements, offering):
                prices.append(offering.price_nano_usd)
    if prices:
        return prices
    if names.INSTANCE_TYPE not in price_labels:
        return [0]  # it is not launched, and no offering can launch it
    return _price_outside_class(price_labels, inputs)


def _price_outside_class(price_labels: dict[str, str], inputs: SchedulingInput) -> list[int]:
    """Return the price of a running node whose EC2NodeClass no longer has its offering, as a list. Empty if unknown."""
    running_price = inputs.running_prices.get(offering_key(price_labels))
    if running_price is not None:
        return [running_price]

    # A snapshot that an earlier release saved has no running prices. Assume the type's highest price in any class.
    prices = []
    for instance_types in inputs.instance_types.values():
        for instance_type in instance_types:
            if instance_type.name == price_labels[names.INSTANCE_TYPE]:
                prices += [offering.price_nano_usd for offering in instance_type.offerings]
    return [max(prices)] if prices else []


def _possible_types(requirements: Requirements, claim: NodeClaim, inputs: SchedulingInput) -> list[InstanceType]:
    """Return the instance types of the NodeClaim's class whose names the requirements allow."""
    allowed = requirements.get(names.INSTANCE_TYPE)
    instance_types: Iterable[InstanceType] = inputs.instance_types.get(claim.node_class, ())
    if not allowed.complement:
        # Look the names up: a launched NodeClaim has one type among hundreds, and this runs for every node.
        instance_types = InstanceTypeCatalog.of(instance_types).types_named(sorted(allowed.members))
    return [instance_type for instance_type in instance_types if allowed.allows(instance_type.name)]


class PriceCap(msgspec.Struct):
    """The setting maxPricePerHour, and how much of it is used."""

    limit: int
    used: int = 0
    unpriced_claim: NodeClaim | None = None
    """The first NodeClaim whose price is unknown. It blocks all launches, because ``used`` lacks it."""

    @classmethod
    def of(cls, inputs: SchedulingInput) -> PriceCap | None:
        if inputs.settings.max_price_nano_usd is None:
            return None
        cap = cls(inputs.settings.max_price_nano_usd)
        for claim in inputs.claims_for_cluster_limits:
            if prices := possible_prices(claim, inputs):
                cap.used += max(prices)
            elif cap.unpriced_claim is None:
                cap.unpriced_claim = claim
        return cap
