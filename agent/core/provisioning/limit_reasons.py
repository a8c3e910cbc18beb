"""Explains why a NodePool's limits or maxPricePerHour reject a node. ``limits`` makes that decision.

A *mask* is a set of offerings, as the bits of an int, in which lower bits are cheaper. Prices are in nano-dollars per
hour.
"""

from collections.abc import Mapping
from typing import Final

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, iter_bits, lowest_bit
from agent.core.provisioning.limit_usage import amount_of_type, possible_prices
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import NodePool
from agent.model.quantity import format_amount, format_rounded
from agent.model.reasons import Reason

_NANO_USD_PER_USD: Final = 1e9


def explain_price_cap(inputs: SchedulingInput, total_price: int, node_price: int, price_cap: int) -> Reason:
    """Return the reason for rejecting a node of this price under maxPricePerHour, with figures that add up.

    ``total_price`` is what counts against ``price_cap`` already. The price of every NodeClaim must be known.
    """
    fallback_surcharge = 0  # what launches count for beyond their cheapest offering
    terminating_price = 0
    for claim in inputs.claims_for_cluster_limits:
        prices = possible_prices(claim, inputs)
        fallback_surcharge += max(prices) - min(prices)
        if claim.meta.deleted_at is not None:
            terminating_price += min(prices)
    current_price = total_price - fallback_surcharge

    # The surcharge is mentioned only if the node would fit without it.
    needs_surcharge = current_price + node_price <= price_cap
    counted_price = total_price if needs_surcharge else current_price
    message = (
        f"the cheapest suitable new node would raise the total cost of nodes from ${_usd(counted_price)}/h to "
        f"${_usd(counted_price + node_price)}/h, above maxPricePerHour (${_usd(price_cap)})"
    )
    if terminating_price:
        message += f"; ${_usd(terminating_price)}/h of the total is for nodes that are being removed"
    if needs_surcharge:
        message += (
            f"; ${_usd(fallback_surcharge)}/h of the total is set aside in case EC2 chooses more expensive types for "
            "the nodes being launched"
        )
    return Reason("MaxPricePerHour", message)


def explain_pool_limit(
    inputs: SchedulingInput, pool: NodePool, used: Mapping[str, int], offerings: OfferingIndex, mask: OfferingMask
) -> Reason:
    """Return the reason for rejecting a node because no offering in ``mask`` fits within the pool's limits.

    ``used`` is how much of each limit is used. The message names an exceeded limit, and the instance type that uses
    least of it.
    """
    limits = pool.limits
    cheapest_type = offerings.by_price[lowest_bit(mask)].type
    limit_of_cheapest = _exceeded_limit(cheapest_type, limits, used) or next(iter(limits))
    # Which type is "smallest" depends on the limit. That type may fit this limit and exceed another, so look again.
    smallest_type = _smallest_type(offerings, mask, limit_of_cheapest)
    name = _exceeded_limit(smallest_type, limits, used) or limit_of_cheapest

    used_text = format_rounded(name, used[name])
    limit = format_amount(name, limits[name])
    has_planned_node = any(
        claim.pool == pool.name and claim.provider_id is None for claim in inputs.claims_for_pool_limits
    )
    remark = (
        " (a node that is still being launched counts as the largest type that EC2 may choose for it)"
        if has_planned_node
        else ""
    )
    message = (
        f"NodePool {pool.name} uses {used_text} of its {name} limit of {limit}{remark}, so even the smallest "
        f"suitable instance type ({smallest_type.name}) would exceed it; raise spec.limits or remove nodes"
    )
    all_limits = ", ".join(f"{key}: {format_amount(key, amount)}" for key, amount in sorted(limits.items()))
    return Reason("LimitExceeded", message, brief=f"NodePool {pool.name} is at its limit ({all_limits})")


def _exceeded_limit(instance_type: InstanceType, limits: Mapping[str, int], used: Mapping[str, int]) -> str | None:
    """Return the name of a limit that one more node of this type would exceed, or None."""
    for name, limit in sorted(limits.items()):
        if used[name] + amount_of_type(instance_type, name) > limit:
            return name
    return None


def _smallest_type(offerings: OfferingIndex, mask: OfferingMask, limit_name: str) -> InstanceType:
    """Return the instance type in ``mask`` that counts least against the limit."""

    def find_smallest() -> InstanceType:
        instance_types = (offerings.by_price[bit].type for bit in iter_bits(mask))
        return min(instance_types, key=lambda instance_type: amount_of_type(instance_type, limit_name))

    return offerings.once((_smallest_type, mask, limit_name), find_smallest)


def _usd(nano_usd: int) -> str:
    return f"{nano_usd / _NANO_USD_PER_USD:.4f}"
