"""Works out how much of each Reserved Instance and Savings Plan the running instances use, in the order that AWS bills.

Rules: docs.aws.amazon.com/AWSEC2/latest/UserGuide/apply_ri.html and
docs.aws.amazon.com/savingsplans/latest/userguide/sp-applying.html.

A Compute Savings Plan also covers other regions, Fargate and Lambda. Those are not seen, so less of it may be unused
than is worked out here.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Final

import msgspec

from agent.aws.commitments import LINUX, ReservedInstances, RunningInstance, SavingsPlan

Rates = Callable[[SavingsPlan], Mapping[str, int]]
"""Returns a plan's hourly rates in nano-dollars, by instance type."""
_SMALL_SIZES: Final = ("nano", "micro", "small", "medium", "large", "xlarge")
"""Each counts twice as much as the one before."""
_FIXED_SIZE: Final = re.compile(r"g4|g5|g6|gr6|hpc7a|p5|inf")
"""Families whose regional Reserved Instances cover only their own size."""


class Applied(msgspec.Struct, frozen=True):
    """What commitments pay for in one hour."""

    used: Mapping[str, float] = {}
    """By the ID of a commitment, the part of it that is used, from 0 to 1."""
    covered_nano_usd: float = 0
    """What the usage that they cover would cost without them."""


def with_usage(
    reserved: Sequence[ReservedInstances],
    plans: Sequence[SavingsPlan],
    running: Sequence[RunningInstance],
    rates: Rates,
) -> list[ReservedInstances | SavingsPlan]:
    """Return the commitments in their order, each with the part of it that the running instances use."""
    used = apply_commitments(reserved, plans, Counter(running), rates).used
    every: list[ReservedInstances | SavingsPlan] = [*reserved, *plans]
    return [msgspec.structs.replace(one, used=used[one.id]) for one in every]


def apply_commitments(
    reserved: Sequence[ReservedInstances],
    plans: Sequence[SavingsPlan],
    running: Mapping[RunningInstance, int],
    rates: Rates,
) -> Applied:
    """Return what the commitments pay for if so many of each instance run.

    Zonal Reserved Instances are used first, then regional ones, EC2 Instance Savings Plans and Compute Savings Plans.
    A plan pays first for the instances with the highest discount.
    """
    unpaid = {instance: Fraction(number) for instance, number in running.items()}
    used = dict[str, float]()

    def spend(amount: Fraction, costs: Iterable[tuple[RunningInstance, Fraction | int]]) -> float:
        """Pay for instances until the amount is spent, and return the part spent. A cost of 0 means: not covered."""
        left = amount
        for instance, cost in costs:
            if cost:
                paid = min(left, unpaid[instance] * cost)
                left, unpaid[instance] = left - paid, unpaid[instance] - paid / cost
        return float(1 - left / amount) if amount else 0

    for one in sorted(reserved, key=lambda one: not one.zone):
        used[one.id] = spend(Fraction(one.count), ((each, _reservations_taken(one, each)) for each in running))
    for plan in sorted(plans, key=lambda plan: not plan.family):
        listed = rates(plan) if any(unpaid.values()) else {}
        costs = [(each, listed[each.instance_type]) for each in running if listed.get(each.instance_type)]
        costs.sort(key=lambda pair: (-pair[0].price_nano_usd / pair[1], pair[1]))
        used[plan.id] = spend(Fraction(plan.commitment_nano_usd), costs)
    return Applied(used, float(sum((running[each] - left) * each.price_nano_usd for each, left in unpaid.items())))


def _reservations_taken(reserved: ReservedInstances, instance: RunningInstance) -> Fraction:
    """Return how many of the Reserved Instances the running one takes, or 0 if they do not cover it."""
    if (reserved.platform, reserved.tenancy) != (instance.platform, instance.tenancy):
        return Fraction(0)
    if reserved.instance_type == instance.instance_type:
        return Fraction(reserved.zone in {"", instance.zone})
    (family, size), (its_family, its_size) = (one.instance_type.partition(".")[::2] for one in (reserved, instance))
    is_flexible = not reserved.zone and (reserved.platform, reserved.tenancy) == (LINUX, "default")
    if not is_flexible or family != its_family or _FIXED_SIZE.match(family) or not _units(size):
        return Fraction(0)
    return Fraction(_units(its_size), _units(size))


def _units(size: str) -> int:
    """Return how many of the smallest instances a size counts as; 0 for bare metal, where that varies."""
    if multiple := re.fullmatch(r"([0-9]+)xlarge", size):
        return int(multiple[1]) * _units("xlarge")
    return 1 << _SMALL_SIZES.index(size) if size in _SMALL_SIZES else 0
