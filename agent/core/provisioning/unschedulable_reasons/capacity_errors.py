"""Words the reason for a NodePool whose suitable offerings EC2 has recently failed to launch.

An *offering* is an instance type in one zone with one capacity type. A *mask* is a set of offerings, as the bits of an
int, in which lower bits are cheaper.
"""

from collections.abc import Sequence

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.model.ec2 import CapacityError
from agent.model.names import PoolName
from agent.model.reasons import Reason
from agent.model.vcpu_quotas import QUOTA_ERRORS, quota_name


def explain_capacity_errors(
    inputs: SchedulingInput, offerings: OfferingIndex, pool: PoolName, rejected: OfferingMask
) -> Reason:
    """Return the reason for a pool all of whose suitable offerings, ``rejected``, have a current capacity error."""
    return _explain(inputs, offerings, pool, rejected, lacking_types="any suitable type")


def explain_capacity_errors_within_limits(
    inputs: SchedulingInput, offerings: OfferingIndex, pool: PoolName, rejected: OfferingMask
) -> Reason:
    """Return the reason for a pool that has other offerings than the ``rejected`` ones, but not within its limits."""
    return _explain(inputs, offerings, pool, rejected, lacking_types="any suitable type that the limits allow")


def _explain(
    inputs: SchedulingInput, offerings: OfferingIndex, pool: PoolName, rejected: OfferingMask, lacking_types: str
) -> Reason:
    # An error whose ``pool`` is empty applies to all pools.
    pool_errors = [error for error in inputs.current_capacity_errors if error.pool in {"", pool}]
    errors = _errors_affecting(offerings, rejected, pool_errors) or pool_errors

    quota_errors = tuple(error for error in errors if error.code in QUOTA_ERRORS)
    over_quota = rejected & offerings.mask_of_capacity_errors(quota_errors)
    errors_with_message = [error for error in errors if error.message]

    # A full vCPU quota takes precedence over other causes, because only the user can fix it.
    if over_quota:
        cheapest = offerings.by_price[lowest_bit(over_quota)]
        quota = quota_name(cheapest.type.name, cheapest.offering.capacity_type)
        brief = f"NodePool {pool}: the account's vCPU quota is used up ({_join_codes(quota_errors)})"
        advice = f'raise "{quota}" in the AWS console, under Service Quotas, Amazon EC2'
    elif errors_with_message:
        last_error = errors_with_message[-1]
        brief = f"NodePool {pool}: EC2 rejects its launches: {last_error.message}"
        advice = f"Joinery tries again after {last_error.until:%H:%M:%S} UTC"
    else:
        codes = _join_codes(errors) or "no capacity"  # there are errors, but their codes may be empty
        brief = f"NodePool {pool}: EC2 has no capacity for {lacking_types} ({codes})"
        retry_at = max(error.until for error in errors)
        advice = f"Joinery retries them after {retry_at:%H:%M:%S} UTC"
    return Reason("InsufficientCapacity", f"{brief}; {advice}", brief=brief)


def _join_codes(errors: Sequence[CapacityError]) -> str:
    return ", ".join(sorted({error.code for error in errors if error.code}))


def _errors_affecting(offerings: OfferingIndex, mask: OfferingMask, errors: list[CapacityError]) -> list[CapacityError]:
    """Return the errors with a code that rules out any of the offerings in ``mask``.

    For example, a spot interruption is no reason why an on-demand pool gets no node.
    """
    relevant_codes: set[str] = set()
    for code in {error.code for error in errors}:
        if mask & offerings.mask_of_capacity_errors(tuple(error for error in errors if error.code == code)):
            relevant_codes.add(code)
    return [error for error in errors if error.code in relevant_codes]
