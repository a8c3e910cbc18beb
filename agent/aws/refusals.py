"""Decides which offerings to leave out when EC2 keeps refusing launches for a reason other than a lack of capacity.

The error code does not matter: EC2 has errors that nobody knows yet, and known ones can affect only spot for hours.
The cause may lie in the NodePool or its class, so the offerings are left out for that pool only.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.aws.errors import AwsError, NoCredentials, Throttled, TokenSpent, came_from_aws
from agent.aws.fleet import FleetError
from agent.model import names
from agent.model.ec2 import CapacityError, LaunchRequest, Override

PATIENCE: Final = timedelta(seconds=10)
"""How long a NodeClaim's request is repeated before its offerings are left out."""
LONG_PATIENCE: Final = timedelta(minutes=2)
"""Like ``PATIENCE``, for throttling and timeouts, which usually affect all requests alike and soon pass."""
PAUSE: Final = timedelta(minutes=1)
"""How long a pool leaves a capacity type out when none of the requested offerings worked.

Without it, the pool would move on to ever more expensive types, and launch one of those when the fault ends.
"""


def should_try_other_offerings(error: AwsError, waited: timedelta) -> bool:
    """Return whether a NodeClaim should try other offerings after this error, given how long it has waited."""
    if isinstance(error, Throttled) or error.code == "ReadTimeoutError":
        return waited >= LONG_PATIENCE
    return waited >= PATIENCE and came_from_aws(error) and not isinstance(error, NoCredentials | TokenSpent)


def after_failed_request(
    request: LaunchRequest, error: AwsError, now: datetime, until: datetime
) -> tuple[CapacityError, ...]:
    """Return the offerings that launches should avoid after a launch request failed as a whole.

    The pool briefly stops using the request's capacity type. The cheapest offering is exempt, so that it is tried alone
    next: a single bad offering may have failed the whole request. If the request had only one offering, there is no
    exemption, and that offering is avoided until ``until``.
    """
    pause, cheapest = _pause_capacity_type(request, error, now, until), request.overrides[0]
    if len(request.overrides) > 1:
        return (msgspec.structs.replace(pause, spared=(cheapest.instance_type, cheapest.zone)),)
    return (_narrow_to_offering(pause, cheapest, until), pause)


def after_failed_offerings(
    request: LaunchRequest, errors: Sequence[FleetError], now: datetime, until: datetime
) -> tuple[CapacityError, ...]:
    """Return the offerings to avoid until ``until``, because EC2 refused to launch them with these errors.

    If EC2 refused the whole request, the result also pauses the pool's use of that capacity type (spot or on-demand)
    for a short time.
    """
    refused: dict[Override, CapacityError] = {}
    for one in errors:
        pause = _pause_capacity_type(request, one.error, now, until)
        if not one.instance_type:
            return after_failed_request(request, one.error, now, until)
        refused |= {
            o: _narrow_to_offering(pause, o, until) for o in request.overrides if one.concerns(o, request.capacity_type)
        }
    if len(refused) < len(set(request.overrides)):
        return tuple(refused.values())
    return (*refused.values(), _pause_capacity_type(request, errors[0].error, now, until))


def _pause_capacity_type(request: LaunchRequest, error: AwsError, now: datetime, until: datetime) -> CapacityError:
    """Return an entry that stops the request's pool from using the request's capacity type, for at most ``PAUSE``."""
    return CapacityError(
        capacity_type=request.capacity_type,
        until=min(now + PAUSE, until),
        reservation=request.reservation,
        code=error.code,
        pool=request.tags.get(names.TAG_POOL, ""),
        message=str(error),
    )


def _narrow_to_offering(pause: CapacityError, offering: Override, until: datetime) -> CapacityError:
    return msgspec.structs.replace(pause, instance_type=offering.instance_type, zone=offering.zone, until=until)
