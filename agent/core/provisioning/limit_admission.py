"""Decides which of the packed nodes the limits allow, and counts a launch for each.

A launch counts against the limits as the largest and most expensive offering that it lists (see ``limits``). Fallback
offerings must not use up a limit that another pod needs, however. So there are two passes:

1. ``admit_nodes`` counts each launch as its cheapest offering, plus the fallbacks that its pool's minValues require.
2. Once all pods have been considered, the caller adds further offerings from what is left (``add_fallbacks``).

For example, a pool has 10 CPUs left, and two nodes of 4 CPUs are planned. Both are allowed. Neither may fall back to a
type with 8 CPUs, because the total could then be 12.

A *mask* is a set of offerings, as the bits of an int, in which lower bits are cheaper.
"""

from collections.abc import Iterable

from agent.core.provisioning.bin_packing.launch_offerings import narrow_to_one_launch
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit
from agent.core.provisioning.bin_packing.problem import NewNode
from agent.core.provisioning.fallbacks.adder import FallbackAdder
from agent.core.provisioning.fallbacks.required_by_min_values import enforce_min_values
from agent.core.provisioning.limit_usage import amounts_of_type
from agent.core.provisioning.limits import AllowedLaunch, LimitTracker
from agent.model.names import PoolName


def admit_nodes(tracker: LimitTracker, offerings: OfferingIndex, nodes: Iterable[NewNode]) -> list[AllowedLaunch]:
    """Count as many of the nodes in ``tracker`` as the limits allow, and return a launch for each of those.

    The launches have only the fallback offerings that minValues require, until ``add_fallbacks`` is called. If a
    node is rejected by a limit, the reason is stored in ``tracker.rejection_by_pool``.
    """
    launches = []
    blocked_pools: set[PoolName] = set()
    for node in tracker.reservations.sort_for_launch(offerings, nodes):
        mask = _launchable_offerings(tracker, offerings, node)
        if not mask:
            continue
        pool = _pool_of_cheapest(offerings, mask)
        # After a rejection, the pool's other nodes are skipped. Their pods are packed again on what is allowed.
        if pool in blocked_pools:
            continue
        if (reason := tracker.why_forbidden(offerings, pool, mask)) is not None:
            tracker.record_rejection(pool, reason)
            blocked_pools.add(pool)
            continue

        launch = _cheapest_launch(tracker, offerings, node, pool, mask)
        launches.append(launch)
        tracker.count_launch(launch)
    return enforce_min_values(FallbackAdder(tracker, offerings), launches)


def _launchable_offerings(tracker: LimitTracker, offerings: OfferingIndex, node: NewNode) -> OfferingMask:
    """Return the node's offerings that reservations and placement groups allow, and one launch can list. May be 0."""
    allowed_by_reservations = tracker.reservations.usable_mask(offerings, node)
    if not allowed_by_reservations:
        return 0  # no rejection of the pool: the node's pods are packed again without the full reservation
    if allowed := allowed_by_reservations & ~tracker.placement_groups.blocked_mask(offerings):
        return narrow_to_one_launch(offerings, allowed)

    pool = _pool_of_cheapest(offerings, allowed_by_reservations)
    blocked = allowed_by_reservations & offerings.mask_of_pool(pool)
    if (reason := tracker.placement_groups.why_blocked(pool, offerings, blocked)) is not None:
        tracker.record_rejection(pool, reason)
    return 0


def _cheapest_launch(
    tracker: LimitTracker, offerings: OfferingIndex, node: NewNode, pool: PoolName, mask: OfferingMask
) -> AllowedLaunch:
    """Return a launch of only the cheapest offering in ``mask`` that the pool's limits allow. One must exist."""
    bit = tracker.cheapest_within_limits(offerings, pool, mask)
    assert bit is not None
    entry = offerings.by_price[bit]
    return AllowedLaunch(
        node=node,
        pool=pool,
        mask=1 << bit,
        counted_amounts=amounts_of_type(entry.type, tracker.pools[pool].limits),
        counted_price=entry.price,
        reservation_id=entry.offering.reservation,
        placement_group_zone=entry.offering.zone if pool in tracker.placement_groups.group_by_pool else "",
    )


def _pool_of_cheapest(offerings: OfferingIndex, mask: OfferingMask) -> PoolName:
    return offerings.templates[offerings.by_price[lowest_bit(mask)].template_index].pool.name
