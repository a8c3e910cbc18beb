"""Splits a set of offerings by topology domain, and says how expensive each domain is.

An *offering* is an instance type in one zone with one capacity type, and a *mask* is a set of offerings, as the bits of
an int. A *domain* is a tuple with one label value for each topology key. For the keys (zone, capacity type), one domain
is ``("us-east-1a", "spot")``. None stands for nodes without the label. With no keys, the only domain is ``()``.
"""

from collections.abc import Sequence
from itertools import product
from typing import Final, NamedTuple

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.scheduling.requirements import ABSENT, Requirements, exactly
from agent.core.scheduling.topology.rules import NodeDomains
from agent.model.resources import Resources

_REFERENCE_POD: Final = Resources(cpu_milli=1000, memory_bytes=4 << 30, pods=1)
"""Domains are compared by the price of this pod, with 1 CPU and 4 GiB, so that no real pod changes what others get."""


class DomainPart(NamedTuple):
    """The part of some offerings that lies in one domain."""

    domain: NodeDomains
    requirements: Requirements
    """``domain`` expressed as requirements on node labels."""
    mask: OfferingMask
    relative_price: float = 1.0
    """The price of the reference pod here, divided by that in the cheapest domain."""


def split_by_domain(offerings: OfferingIndex, mask: OfferingMask, topology_keys: tuple[str, ...]) -> list[DomainPart]:
    """Return a part for each domain that has any of the offerings in ``mask``."""
    if not mask:
        return []
    values_of_each_key = [[*sorted(offerings.label_values(mask, key)), None] for key in topology_keys]
    parts = []
    for domain in product(*values_of_each_key):
        requirements = _as_requirements(topology_keys, domain)
        part_mask = offerings.mask_matching(requirements) & mask
        if part_mask:
            parts.append(DomainPart(domain, requirements, part_mask))
    return _with_relative_prices(offerings, parts) if topology_keys else parts


def _as_requirements(topology_keys: tuple[str, ...], domain: NodeDomains) -> Requirements:
    """Return the requirements that select the nodes of one domain."""
    labels = zip(topology_keys, domain, strict=True)
    return Requirements({key: ABSENT if value is None else exactly(value) for key, value in labels})


def _with_relative_prices(offerings: OfferingIndex, parts: Sequence[DomainPart]) -> list[DomainPart]:
    prices = [_reference_pod_price(offerings, part.mask) for part in parts]
    lowest_price = min(prices, default=0.0)
    divisor = lowest_price or 1.0  # avoids a division by zero
    # Prices are rounded, so that a difference of less than a percent does not decide between domains.
    return [part._replace(relative_price=round(price / divisor, 2)) for part, price in zip(parts, prices, strict=True)]


def _reference_pod_price(offerings: OfferingIndex, mask: OfferingMask) -> float:
    """Return the lowest price of the reference pod among the offerings in ``mask``, in nano-dollars per hour.

    The price is that pod's share of a node that is filled with such pods. The scarcest resource decides: on a node with
    4 CPUs and 8 GiB free, it is memory, and the share is 1/2.
    """
    requests = offerings.to_vector(_REFERENCE_POD)
    prices = []
    # This skips each offering for which a cheaper one is at least as large. The cheapest always remains.
    for bit in offerings.non_dominated(mask, requests):
        capacity = offerings.free_capacity[bit]
        share = max(amount / max(capacity[dimension], 1) for dimension, amount in enumerate(requests) if amount)
        prices.append(offerings.by_price[bit].price * share)
    return min(prices)
