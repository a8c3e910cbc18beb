"""Decides which of the packed nodes the limits allow, and which fallback offerings each of their launches may list.

A launch counts against the limits as the largest and most expensive offering that it lists (see ``limits``). Fallback
offerings must not use up a limit that another pod needs, however. So there are two passes:

1. ``admit_nodes`` counts each launch as its cheapest offering, plus the fallbacks that its pool's minValues require.
2. Once all pods have been considered, ``add_fallbacks`` adds further offerings from what is left of the limits.

For example, a pool has 10 CPUs left, and two nodes of 4 CPUs are planned. Both are allowed. Neither may fall back to a
type with 8 CPUs, because the total could then be 12.

A *mask* is a set of offerings, as the bits of an int, in which lower bits are cheaper.
"""

from bisect import bisect_left
from collections.abc import Iterable

from agent.core.provisioning.bin_packing.launch_offerings import cheapest_types, narrow_to_one_launch
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, iter_bits, lowest_bit
from agent.core.provisioning.bin_packing.problem import NewNode
from agent.core.provisioning.limit_usage import amount_of_type, amounts_of_type
from agent.core.provisioning.limits import AllowedLaunch, LimitTracker
from agent.core.scheduling.requirements import Requirements, normalize_label_key
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement

# The first pass: counting launches


def admit_nodes(tracker: LimitTracker, offerings: OfferingIndex, nodes: Iterable[NewNode]) -> list[AllowedLaunch]:
    """Count as many of the nodes against the limits as they allow, and return a launch for each of those.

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
    return _enforce_min_values(tracker, offerings, launches)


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


def _enforce_min_values(
    tracker: LimitTracker, offerings: OfferingIndex, launches: list[AllowedLaunch]
) -> list[AllowedLaunch]:
    """Give each launch the fallbacks that its pool's minValues require, and return the launches that have them.

    If the limits do not allow that, launches are canceled, the last one first. Each cancellation frees part of the
    limits, so that the earlier launches can get more fallbacks.
    """
    lacking = [launch for launch in launches if _why_below_min_values(tracker, offerings, launch) is not None]
    while lacking:
        _add_fallbacks_for_min_values(tracker, offerings, lacking[0])
        reason = _why_below_min_values(tracker, offerings, lacking[0])
        if reason is None:
            lacking.pop(0)
            continue
        # Cancel the last launch, not the one that failed. That one is tried again with what has become free.
        canceled = lacking.pop()
        tracker.record_rejection(canceled.pool, reason)
        tracker.cancel_launch(canceled)
        launches = [launch for launch in launches if launch is not canceled]
    return launches


def _add_fallbacks_for_min_values(tracker: LimitTracker, offerings: OfferingIndex, launch: AllowedLaunch) -> None:
    """Add the cheapest fallback offerings that meet the pool's minValues, as far as the limits allow."""
    pool = tracker.pools[launch.pool]
    all_fallbacks = _possible_fallbacks(tracker, offerings, launch)
    if find_unmet_min_values(offerings, pool, launch.mask) is not None:
        _add_offerings(
            tracker, offerings, launch, _fewest_for_min_values(offerings, pool, all_fallbacks), may_grow=True
        )
    # If the limits have rejected some of those, more expensive ones may take their place.
    if find_unmet_min_values(offerings, pool, launch.mask) is not None:
        _add_offerings(tracker, offerings, launch, all_fallbacks, may_grow=True)


def _fewest_for_min_values(offerings: OfferingIndex, pool: NodePool, mask: OfferingMask) -> OfferingMask:
    """Return as few of the cheapest offerings in ``mask`` as meet the pool's minValues, or all if they are too few."""

    def is_enough(last_bit: int) -> bool:
        return find_unmet_min_values(offerings, pool, _up_to_bit(mask, last_bit)) is None

    first_enough_bit = bisect_left(range(mask.bit_length()), True, key=is_enough)  # past the end if none is
    return _up_to_bit(mask, first_enough_bit)


# The second pass: adding fallbacks


def add_fallbacks(tracker: LimitTracker, offerings: OfferingIndex, launch: AllowedLaunch) -> None:
    """Add fallback offerings to the launch, cheapest first, as far as its pool's limits and maxPricePerHour allow.

    With ``inputs.restricts_fallbacks``, only those are added that use no more of any limit than the launch already
    does. Call this only after the last ``admit_nodes``, since the fallbacks use up the limits.
    """
    fallbacks = _possible_fallbacks(tracker, offerings, launch)
    _add_offerings(tracker, offerings, launch, fallbacks, may_grow=not tracker.inputs.restricts_fallbacks)


def zone_requirements(tracker: LimitTracker, launch: AllowedLaunch) -> Requirements:
    """Return requirements that pin the launch to the zone in which its placement group counts it.

    They are empty if no placement group counts the launch, or if the pool's minValues ask for several zones.
    """
    pool_zones = Requirements.of(tracker.pools[launch.pool].requirements).get(names.ZONE)
    allows_single_zone = (pool_zones.min_values or 1) == 1
    is_pinned = launch.placement_group_zone and allows_single_zone
    return Requirements.from_labels({names.ZONE: launch.placement_group_zone} if is_pinned else {})


def _possible_fallbacks(tracker: LimitTracker, offerings: OfferingIndex, launch: AllowedLaunch) -> OfferingMask:
    """Return the offerings that the launch could list if there were no limits. There is at least one."""
    # EC2's choice must not change the node's template, or where a placement group or reservation counts it.
    planned_bit = lowest_bit(launch.mask)
    mask = launch.node.mask & offerings.mask_of_template(offerings.by_price[planned_bit].template_index)
    if launch.placement_group_zone:
        mask &= offerings.mask_matching(zone_requirements(tracker, launch))
    mask = tracker.reservations.narrow_fallbacks(offerings, planned_bit, mask)

    # One request lists only so many types. If nothing is left, the launch keeps the offerings that it has.
    _, listable_mask = cheapest_types(offerings, narrow_to_one_launch(offerings, mask) if mask else launch.mask)
    return listable_mask


def _add_offerings(
    tracker: LimitTracker, offerings: OfferingIndex, launch: AllowedLaunch, mask: OfferingMask, *, may_grow: bool
) -> None:
    """Add the offerings in ``mask`` to the launch, cheapest first, as far as the limits allow."""
    limits = tracker.pools[launch.pool].limits

    # Try all offerings at once, which succeeds unless a limit is near.
    instance_types, _ = cheapest_types(offerings, mask)
    largest_amounts = {name: max(amount_of_type(each, name) for each in instance_types) for name in limits}
    highest_price = _highest_price(offerings, mask)
    if tracker.try_add_offerings(launch, mask, largest_amounts, highest_price, may_grow=may_grow):
        return

    for bit in iter_bits(mask):
        entry = offerings.by_price[bit]
        amounts = amounts_of_type(entry.type, limits)
        tracker.try_add_offerings(launch, 1 << bit, amounts, entry.price, may_grow=may_grow)


def _why_below_min_values(tracker: LimitTracker, offerings: OfferingIndex, launch: AllowedLaunch) -> Reason | None:
    """Return a reason if the launch has too few offerings for its pool's minValues, or else None."""
    if tracker.inputs.settings.min_values_policy == "BestEffort":
        return None
    unmet = find_unmet_min_values(offerings, tracker.pools[launch.pool], launch.mask)
    if unmet is None:
        return None
    requirement, value_count = unmet
    message = (
        f"NodePool {launch.pool} requires {requirement.min_values} different values of {requirement.key} (minValues), "
        f"but the instance types that fit within the limits have only {value_count}; raise {tracker.limit_names}, or "
        "lower minValues"
    )
    return Reason("LimitExceeded", message)


def find_unmet_min_values(
    offerings: OfferingIndex, pool: NodePool, mask: OfferingMask
) -> tuple[Requirement, int] | None:
    """Return the pool's first requirement whose minValues the offerings in ``mask`` do not meet, or None.

    It comes with the number of distinct values that the offerings do have for its label.
    """
    for requirement in pool.requirements:
        if requirement.min_values is not None:
            value_count = len(offerings.label_values(mask, normalize_label_key(requirement.key)))
            if value_count < requirement.min_values:
                return requirement, value_count
    return None


def _pool_of_cheapest(offerings: OfferingIndex, mask: OfferingMask) -> PoolName:
    return offerings.templates[offerings.by_price[lowest_bit(mask)].template_index].pool.name


def _highest_price(offerings: OfferingIndex, mask: OfferingMask) -> int:
    return offerings.by_price[mask.bit_length() - 1].price


def _up_to_bit(mask: OfferingMask, last_bit: int) -> OfferingMask:
    """Return ``mask`` without the offerings that come after ``last_bit`` in the order of prices."""
    return mask & ((1 << (last_bit + 1)) - 1)
