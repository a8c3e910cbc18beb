"""Adds *fallbacks* to a launch: further offerings that EC2 may pick if it has no capacity for the cheapest one.

A launch counts against the limits as the largest and most expensive offering that it lists, so a fallback can use up
more of a limit. A *mask* is a set of offerings, as the bits of an int, in which lower bits are cheaper.
"""

from typing import NamedTuple

from agent.core.provisioning.bin_packing.launch_offerings import cheapest_types, narrow_to_one_launch
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, iter_bits, lowest_bit
from agent.core.provisioning.limit_usage import amount_of_type, amounts_of_type
from agent.core.provisioning.limits import AllowedLaunch, LimitTracker
from agent.core.scheduling.requirements import Requirements
from agent.model import names


def add_fallbacks(tracker: LimitTracker, offerings: OfferingIndex, launch: AllowedLaunch) -> None:
    """Add to ``launch.mask`` all fallbacks that its pool's limits and maxPricePerHour allow, and count them.

    Call this once all launches are counted, so that the fallbacks take only what no pod needs.
    """
    adder = FallbackAdder(tracker, offerings)
    adder.add(launch, adder.candidates(launch), may_grow=not tracker.inputs.restricts_fallbacks)


class FallbackAdder(NamedTuple):
    """Adds fallbacks from ``offerings`` to launches that ``tracker`` has counted."""

    tracker: LimitTracker
    offerings: OfferingIndex

    def candidates(self, launch: AllowedLaunch) -> OfferingMask:
        """Return the offerings that the launch could list if there were no limits. There is at least one."""
        offerings = self.offerings
        # EC2's choice must not change the node's template, or where a placement group or reservation counts it.
        planned_bit = lowest_bit(launch.mask)
        mask = launch.node.mask & offerings.mask_of_template(offerings.by_price[planned_bit].template_index)
        if launch.placement_group_zone:
            mask &= offerings.mask_matching(zone_requirements(self.tracker, launch))
        mask = self.tracker.reservations.narrow_fallbacks(offerings, planned_bit, mask)

        # If nothing is left, the launch keeps the offerings that it has.
        for_one_request = narrow_to_one_launch(offerings, mask) if mask else launch.mask
        _, mask_of_listed_types = cheapest_types(offerings, for_one_request)  # a request lists only so many types
        return mask_of_listed_types

    def add(self, launch: AllowedLaunch, mask: OfferingMask, *, may_grow: bool) -> None:
        """Add these offerings to ``launch.mask``, cheapest first, as far as the limits allow, and count them.

        Without ``may_grow``, only those are added that use no more of any limit than the launch already does.
        """
        tracker, offerings = self
        limits = tracker.pools[launch.pool].limits

        # Try all offerings at once, which succeeds unless a limit is near.
        instance_types, _ = cheapest_types(offerings, mask)
        largest_amounts = {name: max(amount_of_type(each, name) for each in instance_types) for name in limits}
        highest_price = offerings.by_price[mask.bit_length() - 1].price
        if tracker.try_add_offerings(launch, mask, largest_amounts, highest_price, may_grow=may_grow):
            return

        for bit in iter_bits(mask):
            entry = offerings.by_price[bit]
            amounts = amounts_of_type(entry.type, limits)
            tracker.try_add_offerings(launch, 1 << bit, amounts, entry.price, may_grow=may_grow)


def zone_requirements(tracker: LimitTracker, launch: AllowedLaunch) -> Requirements:
    """Return requirements that pin the launch to the zone in which its placement group counts it.

    They are empty if no placement group counts the launch, or if the pool's minValues ask for several zones.
    """
    pool_zones = Requirements.of(tracker.pools[launch.pool].requirements).get(names.ZONE)
    allows_single_zone = (pool_zones.min_values or 1) == 1
    is_pinned = launch.placement_group_zone and allows_single_zone
    return Requirements.from_labels({names.ZONE: launch.placement_group_zone} if is_pinned else {})
