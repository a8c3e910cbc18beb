"""Computes a proven lower bound on the price of any set of nodes for some pods."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from operator import add
from typing import Final

from agent.core.provisioning.bin_packing.cheapest_nodes import exact_nodes
from agent.core.provisioning.bin_packing.linear_programme import dual_prices, worth_of
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex, Vector, union
from agent.core.provisioning.bin_packing.problem import Demand, Packing

KINDS: Final = 12
"""At most this many of the pods' offering masks are used to split the offerings into kinds."""


def lower_bound(offerings: OfferingIndex, demands: Sequence[Demand]) -> int:
    """Return a lower bound on the price of nodes for these pods, in nano-dollars per hour.

    Pods that fit no offering are ignored. For a few pods, the result is the exact optimum.

    For more pods, each instance type's price is split into unit prices for its resources. Each pod is charged for its
    requests on the type that is cheapest for it. A node's pods never pay more than the node costs, so the sum of the
    charges is a lower bound. The unit prices come from the linear programme, which makes the bound tight.
    """
    packing = Packing(offerings, demands)
    if (exact := exact_nodes(packing)) is not None:
        return packing.price(exact)
    served = [(d, mask) for d in demands if (mask := packing.with_room_for(d))]
    if not served:
        return 0
    masks = sorted({mask for _, mask in served}, key=lambda m: (m.bit_count(), m))
    every = union(masks)
    kinds = [every]
    for mask in masks[:: -(-len(masks) // KINDS)]:
        kinds = [part for kind in kinds for part in (kind & mask, kind & ~mask) if part]
    paid = max(_total_charge(packing, served, [every]), _total_charge(packing, served, kinds))
    return max(int(paid * (1 - 1e-9)), *map(offerings.price, masks))


def _total_charge(packing: Packing, served: Sequence[tuple[Demand, int]], kinds: Iterable[int]) -> float:
    """Charge each pod for its requests at the lowest possible unit prices, and return the sum.

    ``lower_bound`` explains why this is a lower bound. ``served`` pairs each set of identical pods with the mask of the
    offerings that fit. Unit prices are computed separately for each mask in ``kinds``.
    """
    offerings, nothing = packing.offerings, (0,) * len(packing.offerings.resources)
    totals, rates = dict[int, Vector](), defaultdict[int, list[list[float]]](list)
    for demand, mask in served:
        amounts = (amount * demand.count for amount in demand.amounts)
        totals[mask] = tuple(map(add, totals.get(mask, nothing), amounts))
    for kind in kinds:
        held = [mask for mask in totals if mask & kind]
        total = tuple(map(sum, zip(*(totals[mask] for mask in held), strict=True)))
        best = [(offerings.listed[n].price, packing.usable(n)) for n in offerings.efficient(kind, total)]
        prices = dual_prices(total, best).prices
        for mask in held:
            efficient = offerings.efficient(mask & kind, total)
            cheapest = min(offerings.listed[n].price / (worth_of(packing.usable(n), prices) or 1.0) for n in efficient)
            rates[mask].append([price * cheapest for price in prices])
    return sum(min(worth_of(d.amounts, price) for price in rates[mask]) * d.count for d, mask in served)
