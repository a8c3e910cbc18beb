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

    Earlier launches take precedence. While the first one that lacks fallbacks cannot get them, the last one that lacks
    them is canceled, to free its part of the limits. In the end, that may be the first one itself.
    """
    lacking = [launch for launch in launches if _why_below_min_values(adder, launch) is not None]
    while lacking:
        first_lacking = lacking[0]
        _add_required_fallbacks(adder, first_lacking)
        reason = _why_below_min_values(adder, first_lacking)
        if reason is None:
            lacking.pop(0)
            continue
        # It may be in another pool. Then only maxPricePerHour is freed, and that pool gets the first one's reason.
        last_lacking = lacking.pop()
        adder.tracker.record_rejection(last_lacking.pool, reason)
        adder.tracker.cancel_launch(last_lacking)
        launches = [launch for launch in launches if launch is not last_lacking]
    return launches


def _add_required_fallbacks(adder: FallbackAdder, launch: AllowedLaunch) -> None:
    """Add to ``launch.mask`` the cheapest fallbacks that meet the pool's minValues, as far as the limits allow."""
    pool = adder.tracker.pools[launch.pool]
    candidates = adder.candidates(launch)
    # The fewest are tried first. If the limits reject some of those, more expensive ones may take their place.
    for mask in (_fewest_for_min_values(adder.offerings, pool, candidates), candidates):
        if find_unmet_min_values(adder.offerings, pool, launch.mask) is None:
            return
        adder.add(launch, mask, may_grow=True)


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
