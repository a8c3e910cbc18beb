"""Gives launches the fallback offerings that their NodePool's minValues require, or cancels them.

With ``minValues: 3`` on the instance type, a launch must list three types for EC2 to pick from. It counts against the
limits as the largest of them, so the limits may allow its cheapest type, but not all three.

A *mask* is a set of offerings, as the bits of an int, in which lower bits are cheaper.
"""

from bisect import bisect_left

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.fallbacks.adder import FallbackAdder
from agent.core.provisioning.limits import AllowedLaunch
from agent.core.scheduling.requirements import normalize_label_key
from agent.model.kubernetes import NodePool
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement


def enforce_min_values(adder: FallbackAdder, launches: list[AllowedLaunch]) -> list[AllowedLaunch]:
    """Add the required fallbacks to each launch's ``mask``, and return the launches that were not canceled.

    Earlier launches take precedence. Suppose that A, B and C lack fallbacks, and the limits leave no room for A's. Then
    C is canceled to make room. If that is not enough, B is canceled, and finally A itself.
    """
    lacking = [launch for launch in launches if _why_below_min_values(adder, launch) is not None]
    while lacking:
        earliest = lacking[0]
        _add_required_fallbacks(adder, earliest)
        reason = _why_below_min_values(adder, earliest)
        if reason is None:
            lacking.pop(0)
        else:
            # This launch may be in another pool than ``earliest``, with which it still shares maxPricePerHour.
            canceled = lacking.pop()
            adder.tracker.record_rejection(canceled.pool, reason)
            adder.tracker.cancel_launch(canceled)
            launches = [launch for launch in launches if launch is not canceled]
    return launches


def _add_required_fallbacks(adder: FallbackAdder, launch: AllowedLaunch) -> None:
    """Give a launch that is below its pool's minValues the cheapest fallbacks that meet them, within the limits."""
    pool = adder.tracker.pools[launch.pool]
    candidates = adder.candidates(launch)
    adder.add(launch, _fewest_for_min_values(adder.offerings, pool, candidates), may_grow=True)
    if find_unmet_min_values(adder.offerings, pool, launch.mask) is not None:
        # The limits may have rejected some of those, so let more expensive ones take their place.
        adder.add(launch, candidates, may_grow=True)


def _fewest_for_min_values(offerings: OfferingIndex, pool: NodePool, mask: OfferingMask) -> OfferingMask:
    """Return as few of the cheapest offerings in ``mask`` as meet the pool's minValues, or all if they are too few."""

    def is_enough(last_bit: int) -> bool:
        return find_unmet_min_values(offerings, pool, _up_to_bit(mask, last_bit)) is None

    first_enough_bit = bisect_left(range(mask.bit_length()), True, key=is_enough)  # past the end if none is
    return _up_to_bit(mask, first_enough_bit)


def _up_to_bit(mask: OfferingMask, last_bit: int) -> OfferingMask:
    """Return ``mask`` without the offerings that come after ``last_bit`` in the order of prices."""
    return mask & ((1 << (last_bit + 1)) - 1)


def _why_below_min_values(adder: FallbackAdder, launch: AllowedLaunch) -> Reason | None:
    """Return a reason if the launch has too few offerings for its pool's minValues, or else None."""
    tracker, offerings = adder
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
