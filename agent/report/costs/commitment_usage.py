"""Computes how much of each commitment (Reserved Instances or a Savings Plan) a set of running instances uses.

`joinery cost` must know that for instances that do not exist yet, so this module repeats what AWS's billing does in one
hour. The rules are at docs.aws.amazon.com/AWSEC2/latest/UserGuide/apply_ri.html and
docs.aws.amazon.com/savingsplans/latest/userguide/sp-applying.html.

A Compute Savings Plan also covers other regions, Fargate and Lambda. Joinery does not see those, so the plan's real
usage may be higher than is computed here.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Final

import msgspec

from agent.aws.commitments import LINUX, ReservedInstances, RunningInstance, SavingsPlan

Rates = Callable[[SavingsPlan], Mapping[str, int]]
"""Returns a Savings Plan's rates in nano-dollars per hour, by instance type."""
_SMALL_SIZES: Final = ("nano", "micro", "small", "medium", "large", "xlarge")
"""Each of these sizes counts twice as much as the one before."""
_FAMILIES_WITHOUT_SIZE_FLEXIBILITY: Final = re.compile(r"g4|g5|g6|gr6|hpc7a|p5|inf")
"""The families whose regional Reserved Instances cover only their own size."""


class CommitmentUsage(msgspec.Struct, frozen=True):
    """What commitments pay for in one hour."""

    used: Mapping[str, float] = {}
    """The used share of each commitment, from 0 to 1, by its ID."""
    covered_nano_usd: float = 0
    """The on-demand price of the usage that the commitments cover."""


def with_usage(
    reserved: Sequence[ReservedInstances],
    plans: Sequence[SavingsPlan],
    running: Sequence[RunningInstance],
    rates: Rates,
) -> list[ReservedInstances | SavingsPlan]:
    """Return copies of the commitments, in the same order, whose field ``used`` is set for these instances."""
    used_share_by_id = apply_commitments(reserved, plans, Counter(running), rates).used
    commitments: list[ReservedInstances | SavingsPlan] = [*reserved, *plans]
    return [msgspec.structs.replace(commitment, used=used_share_by_id[commitment.id]) for commitment in commitments]


def apply_commitments(
    reserved: Sequence[ReservedInstances],
    plans: Sequence[SavingsPlan],
    running: Mapping[RunningInstance, int],
    rates: Rates,
) -> CommitmentUsage:
    """Return what the commitments pay for. ``running`` has the number of instances of each kind.

    As at AWS, zonal Reserved Instances are applied first, then regional ones, then EC2 Instance Savings Plans, and
    then Compute Savings Plans.
    """
    # The number of instances that are not paid for yet. A commitment may pay for a part of an instance.
    uncovered = {instance: Fraction(number) for instance, number in running.items()}
    used_share_by_id: dict[str, float] = {}

    zonal_first = sorted(reserved, key=lambda reservation: not reservation.zone)
    for reservation in zonal_first:
        reservations_needed = ((instance, _reservations_needed(reservation, instance)) for instance in running)
        used_share_by_id[reservation.id] = _spend(Fraction(reservation.count), reservations_needed, uncovered)

    instance_plans_first = sorted(plans, key=lambda plan: not plan.family)
    for plan in instance_plans_first:
        # ``rates`` may have to ask AWS, which is unnecessary if everything is covered.
        rate_by_type = rates(plan) if any(uncovered.values()) else {}
        instance_rates = _highest_discount_first(running, rate_by_type)
        used_share_by_id[plan.id] = _spend(Fraction(plan.commitment_nano_usd), instance_rates, uncovered)

    covered_price = sum(
        (running[instance] - number) * instance.price_nano_usd for instance, number in uncovered.items()
    )
    return CommitmentUsage(used_share_by_id, float(covered_price))


def _highest_discount_first(
    instances: Iterable[RunningInstance], rate_by_type: Mapping[str, int]
) -> list[tuple[RunningInstance, int]]:
    """Return the instances that a Savings Plan covers, each with its rate, in the order in which the plan pays."""

    # The highest ratio of list price to rate is the highest discount. Among equals, the lowest rate is first.
    def order(instance_and_rate: tuple[RunningInstance, int]) -> tuple[float, int]:
        instance, rate = instance_and_rate
        return -instance.price_nano_usd / rate, rate

    covered = (instance for instance in instances if rate_by_type.get(instance.instance_type))
    return sorted(((instance, rate_by_type[instance.instance_type]) for instance in covered), key=order)


def _spend(
    amount: Fraction,
    costs: Iterable[tuple[RunningInstance, Fraction | int]],
    uncovered: dict[RunningInstance, Fraction],
) -> float:
    """Spend a commitment on instances, subtract them from ``uncovered``, and return the spent share, from 0 to 1.

    ``costs`` says how much of ``amount`` one instance of each kind takes, in the order of payment. The unit is
    reservations or nano-dollars. A cost of 0 means that the commitment does not cover that kind.
    """
    remaining = amount
    for instance, cost in costs:
        if cost:
            paid = min(remaining, uncovered[instance] * cost)
            remaining -= paid
            uncovered[instance] -= paid / cost
    return float(1 - remaining / amount) if amount else 0


def _reservations_needed(reserved: ReservedInstances, instance: RunningInstance) -> Fraction:
    """Return how many of these Reserved Instances the running instance takes, or 0 if they do not cover it.

    For example, an m5.xlarge takes two regional reservations for m5.large.
    """
    if (reserved.platform, reserved.tenancy) != (instance.platform, instance.tenancy):
        return Fraction(0)
    if reserved.instance_type == instance.instance_type:
        covers_zone = reserved.zone in {"", instance.zone}
        return Fraction(1 if covers_zone else 0)

    reserved_family, _, reserved_size = reserved.instance_type.partition(".")
    running_family, _, running_size = instance.instance_type.partition(".")
    is_size_flexible = (
        not reserved.zone
        and (reserved.platform, reserved.tenancy) == (LINUX, "default")
        and not _FAMILIES_WITHOUT_SIZE_FLEXIBILITY.match(reserved_family)
    )
    if not is_size_flexible or reserved_family != running_family or not _size_in_nanos(reserved_size):
        return Fraction(0)
    return Fraction(_size_in_nanos(running_size), _size_in_nanos(reserved_size))


def _size_in_nanos(size: str) -> int:
    """Return how many instances of the size nano a size counts as (large: 16), or 0 for bare metal.

    The size of a bare metal instance depends on its family.
    """
    if multiple := re.fullmatch(r"([0-9]+)xlarge", size):
        return int(multiple[1]) * _size_in_nanos("xlarge")
    return 1 << _SMALL_SIZES.index(size) if size in _SMALL_SIZES else 0
