"""Decides which offerings (an instance type in one zone) launches should avoid after CreateFleet has failed.

After a failure, the next attempt must not ask for the same thing again. Three functions return ``CapacityError``
records, each of which rules out some offerings for a while. In such a record, a field that is ``_ANY`` matches every
value.

* ``avoid_after_capacity_error``: EC2 lacks capacity, or the account has reached a quota.
* ``avoid_after_failed_offerings``: EC2 rejected individual offerings for another reason.
* ``avoid_after_failed_request``: the request failed as a whole.

``act.launch_outcomes`` calls the first at once, and the other two only when ``should_try_other_offerings`` says so.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.aws.capacity_error_codes import PLACEMENT_GROUP_FULL, PLACEMENT_GROUP_IN_OTHER_ZONE, SPOT_ROLE_MISSING
from agent.aws.create_fleet import FleetError
from agent.aws.errors import (
    ACCOUNT_RESTRICTIONS,
    FREE_PLAN,
    QUOTA_CODES,
    SUBNET_FULL,
    AwsError,
    NoCredentials,
    Throttled,
    TokenSpent,
    came_from_aws,
)
from agent.model.ec2 import CapacityError, CapacityType, FleetOverride, LaunchRequest
from agent.model.names import TAG_POOL
from agent.model.vcpu_quotas import quota_group

_PLACEMENT_GROUP_CODES: Final = frozenset({PLACEMENT_GROUP_FULL, PLACEMENT_GROUP_IN_OTHER_ZONE})
"""Errors of a placement group. They apply to every launch into that group in the zone."""
_GROUP_INDEPENDENT_CODES: Final = QUOTA_CODES | {FREE_PLAN, SPOT_ROLE_MISSING}
"""Errors that apply inside and outside placement groups alike."""

_ANY: Final = ""
"""As a field of a ``CapacityError``, this matches every value. It is also the default of the fields that match."""

RETRY_TIMEOUT: Final = timedelta(seconds=10)
"""How long a NodeClaim's failing request is repeated before other offerings are tried."""
THROTTLED_RETRY_TIMEOUT: Final = timedelta(minutes=2)
"""The same for throttling and timeouts. It is longer, because these usually affect all requests alike and soon pass."""
CAPACITY_TYPE_PAUSE: Final = timedelta(minutes=1)
"""How long a NodePool stops using a capacity type when none of the requested offerings worked.

Without the pause, the pool would move on to ever more expensive types, and launch one of those when the problem ends.
"""
FREE_PLAN_EXTRA_BACKOFF: Final = timedelta(hours=1)
"""How much longer than usual a type is avoided if AWS's Free plan excludes it. Only the user can change the plan."""


def avoid_after_capacity_error(request: LaunchRequest, error: FleetError, until: datetime) -> tuple[CapacityError, ...]:
    """Return the offerings to avoid until ``until``, after EC2 reported a lack of capacity.

    Normally these are the rejected instance types in the rejected zones. There are five special cases:

    * A full subnet is avoided for every type, and nothing else is.
    * An exceeded quota applies in every zone.
    * If the account lacks the service-linked role for spot, all spot offerings are avoided.
    * If AWS's Free plan excludes a type, it is avoided as spot and on-demand, and for a longer time.
    * A shortage within a placement group applies only to that group.
    """
    if error.code == SUBNET_FULL:
        return _avoid_full_subnets(request, error, until)

    capacity_type: str = request.capacity_type
    reservation = request.reservation
    if error.code in _PLACEMENT_GROUP_CODES:
        capacity_type = _ANY
        reservation = _ANY
    elif error.code == FREE_PLAN:
        capacity_type = _ANY
        until += FREE_PLAN_EXTRA_BACKOFF
    placement_group = _ANY if error.code in _GROUP_INDEPENDENT_CODES else request.placement_group
    # If dedicated hardware has run out, other NodePools may still find capacity on shared hardware.
    pool = request.tags.get(TAG_POOL, "") if request.dedicated else _ANY

    return tuple(
        CapacityError(
            capacity_type=capacity_type,
            until=until,
            instance_type=instance_type,
            zone=zone,
            reservation=reservation,
            code=error.code,
            placement_group=placement_group,
            pool=pool,
        )
        for instance_type, zone in sorted(_affected_types_and_zones(request, error))
    )


def _affected_types_and_zones(request: LaunchRequest, error: FleetError) -> set[tuple[str, str]]:
    """Return the (instance type, zone) pairs to avoid. Either may be ``_ANY``, which reaches beyond the request."""
    if error.code == SPOT_ROLE_MISSING:
        return {(_ANY, _ANY)}
    if error.code in _PLACEMENT_GROUP_CODES:
        return {(_ANY, error.zone)}
    offerings = _affected_offerings(request, error)
    if error.code in QUOTA_CODES or error.code == FREE_PLAN:
        return {(offering.instance_type, _ANY) for offering in offerings}
    return {(offering.instance_type, offering.zone) for offering in offerings}


def _affected_offerings(request: LaunchRequest, error: FleetError) -> list[FleetOverride]:
    return [offering for offering in request.overrides if _applies_to(error, offering, request.capacity_type)]


def _applies_to(error: FleetError, offering: FleetOverride, capacity_type: CapacityType) -> bool:
    """Return whether the error also applies to this offering of the request, for example because both share a quota."""
    if not error.instance_type:
        return True
    if error.code in QUOTA_CODES:
        return quota_group(offering.instance_type, capacity_type) == quota_group(error.instance_type, capacity_type)
    if error.code == FREE_PLAN:
        return offering.instance_type == error.instance_type
    if error.code in _PLACEMENT_GROUP_CODES:
        return offering.zone == error.zone
    if error.code == SUBNET_FULL:
        return offering.subnet_id == error.subnet_id
    return (offering.instance_type, offering.zone) == (error.instance_type, error.zone)


def _avoid_full_subnets(request: LaunchRequest, error: FleetError, until: datetime) -> tuple[CapacityError, ...]:
    full_subnets = {(offering.zone, offering.subnet_id) for offering in _affected_offerings(request, error)}
    return tuple(
        CapacityError(capacity_type=_ANY, until=until, zone=zone, code=error.code, subnet=subnet_id)
        for zone, subnet_id in sorted(full_subnets)
    )


def should_try_other_offerings(error: AwsError, waited: timedelta) -> bool:
    """Return whether a NodeClaim should try other offerings after this error, given how long it has waited."""
    # If AWS did not respond, ``code`` is the name of botocore's exception class.
    if isinstance(error, Throttled) or error.code == "ReadTimeoutError":
        return waited >= THROTTLED_RETRY_TIMEOUT
    # Network failures, missing credentials and a spent client token have nothing to do with the offerings.
    may_depend_on_offerings = came_from_aws(error) and not isinstance(error, NoCredentials | TokenSpent)
    return may_depend_on_offerings and waited >= RETRY_TIMEOUT


def avoid_after_failed_request(
    request: LaunchRequest, error: AwsError, now: datetime, until: datetime
) -> tuple[CapacityError, ...]:
    """Return the offerings that launches should avoid after a launch request failed as a whole.

    The pool briefly stops using the request's capacity type. The cheapest offering is exempt, so that it is tried alone
    next: a single bad offering may have failed the whole request. If the request had only one offering, there is no
    exemption, and that offering is avoided until ``until``.
    """
    pause = _pause_capacity_type(request, error, now, until)
    cheapest = request.overrides[0]  # they are sorted by price
    if len(request.overrides) > 1:
        return (msgspec.structs.replace(pause, exempt_offering=(cheapest.instance_type, cheapest.zone)),)
    return (_narrow_to_offering(pause, cheapest, until), pause)


def avoid_after_failed_offerings(
    request: LaunchRequest, errors: Sequence[FleetError], now: datetime, until: datetime
) -> tuple[CapacityError, ...]:
    """Return the offerings to avoid until ``until``, because EC2 rejected them with these errors.

    If EC2 rejected all offerings, the result also pauses the pool's use of that capacity type (spot or on-demand)
    for a short time. An error that names no offering, or affects the whole account, counts as a failed request.
    """
    rejected: dict[FleetOverride, CapacityError] = {}
    for fleet_error in errors:
        # EC2 may report a cause that affects the whole account for only one offering.
        is_account_wide = len(errors) == 1 and (
            fleet_error.kind is Throttled or fleet_error.code in ACCOUNT_RESTRICTIONS
        )
        if not fleet_error.instance_type or is_account_wide:
            return avoid_after_failed_request(request, fleet_error.error, now, until)

        pause = _pause_capacity_type(request, fleet_error.error, now, until)
        for offering in _affected_offerings(request, fleet_error):
            rejected[offering] = _narrow_to_offering(pause, offering, until)

    has_offerings_left = len(rejected) < len(set(request.overrides))
    if has_offerings_left:
        return tuple(rejected.values())
    return (*rejected.values(), _pause_capacity_type(request, errors[0].error, now, until))


def _pause_capacity_type(request: LaunchRequest, error: AwsError, now: datetime, until: datetime) -> CapacityError:
    """Return a record that briefly stops the request's NodePool from using the request's capacity type."""
    return CapacityError(
        capacity_type=request.capacity_type,
        until=min(now + CAPACITY_TYPE_PAUSE, until),
        reservation=request.reservation,
        code=error.code,
        pool=request.tags.get(TAG_POOL, ""),
        message=str(error),
    )


def _narrow_to_offering(pause: CapacityError, offering: FleetOverride, until: datetime) -> CapacityError:
    """Return a copy of ``pause`` that applies only to this offering, and lasts until ``until``."""
    return msgspec.structs.replace(pause, instance_type=offering.instance_type, zone=offering.zone, until=until)
