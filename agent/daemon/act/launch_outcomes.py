"""Turns EC2's response to a launch request into what the next decision must know.

Nothing is retried here. ``context.learn`` tells the next decision which offerings (instance type, zone and capacity
type) to avoid, and when the next attempt is due. An error leads to one of three outcomes:

* EC2 has certainly launched nothing: the rejection is recorded, and a later cycle starts a new attempt.
* That is not certain, as after a timeout: a later cycle sends the same request again (``should_resend``).
* That is not certain, but the NodeClaim has waited too long: its offerings are avoided, and it is given up.

``failing_for`` is how long the NodeClaim has waited for an instance, or zero at its first request. A *baked image* is
an AMI that Joinery has prepared from a base image, and a *test node* tries it before pods use it.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta

import structlog

from agent.aws import errors as aws
from agent.aws.create_fleet import FleetError, FleetResponse, LaunchedInstance
from agent.aws.offerings_to_avoid import (
    avoid_after_capacity_error,
    avoid_after_failed_offerings,
    avoid_after_failed_request,
    should_try_other_offerings,
)
from agent.core.state.backoffs import exponential_delay
from agent.daemon.act.effect_registry import EffectContext
from agent.model import names
from agent.model.actions import ObjectRef
from agent.model.ec2 import CapacityError, Instance, LaunchRequest
from agent.model.inputs.action_result import ActionResult
from agent.model.inputs.observations import LastLaunchError
from agent.model.names import PoolName
from agent.model.reasons import Reason, ReasonCode

log = structlog.get_logger(__name__)
FIRST_RETRY_DELAY = timedelta(seconds=5)
"""The wait before a failed launch is retried with the same offerings. It doubles with each attempt."""
MAX_RETRY_DELAY = timedelta(minutes=2)

_DEFINITE_REJECTIONS = (aws.CapacityUnavailable, aws.Gone, aws.Invalid, aws.Denied)
"""After these errors, EC2 has certainly launched nothing."""


def should_resend(error: aws.AwsError, failing_for: timedelta) -> bool:
    """Return whether a later cycle should send the same request again, instead of recording its failure."""
    return not isinstance(error, _DEFINITE_REJECTIONS) and not should_try_other_offerings(error, failing_for)


def record_failed_request(
    context: EffectContext, claim: ObjectRef, request: LaunchRequest, error: aws.AwsError, failing_for: timedelta
) -> None:
    """Record that CreateFleet has raised an error, and that the request will not be sent again."""
    if isinstance(error, aws.CapacityUnavailable):
        _avoid_offerings(context, _unavailable_offerings(context, request, [FleetError(error.code, str(error))]))
        _record_rejection(context, claim, request, error, retry_at_once=True)
        return

    has_failed_too_long = should_try_other_offerings(error, failing_for)
    if has_failed_too_long:
        offerings = avoid_after_failed_request(request, error, context.clock(), _avoid_until(context))
        _avoid_offerings(context, offerings)

    if isinstance(error, _DEFINITE_REJECTIONS):
        retry_at_once = has_failed_too_long or _changes_next_request(request, error)
        _record_rejection(context, claim, request, error, retry_at_once=retry_at_once)
    else:
        _report_rejection(context, claim, request, error)  # the next decision deletes the NodeClaim


def record_response(
    context: EffectContext,
    claim: ObjectRef,
    request: LaunchRequest,
    response: FleetResponse,
    sent_at: datetime,
    failing_for: timedelta,
) -> None:
    """Record CreateFleet's response, which may list errors for some offerings even if it has an instance."""
    # A capacity reservation that no longer exists counts as a lack of capacity.
    capacity_kinds = (aws.CapacityUnavailable, aws.Gone) if request.reservation else (aws.CapacityUnavailable,)
    until = _avoid_until(context)
    capacity_errors = [error for error in response.errors if error.kind in capacity_kinds]
    _avoid_offerings(context, _unavailable_offerings(context, request, capacity_errors))

    if response.instance is not None:
        context.instance_poller.record_launch(as_pending_instance(response.instance, request, sent_at))
    elif response.failure is not None:
        other_errors = (error for error in response.errors if error.kind not in capacity_kinds)
        persistent = [error for error in other_errors if should_try_other_offerings(error.error, failing_for)]
        _avoid_offerings(context, avoid_after_failed_offerings(request, persistent, context.clock(), until))
        retry_at_once = bool(persistent) or _changes_next_request(request, response.failure)
        _record_rejection(context, claim, request, response.failure, retry_at_once=retry_at_once)


def avoid_pool(context: EffectContext, pool: PoolName, reservation: str, error: aws.AwsError) -> None:
    """Avoid the NodePool's offerings for a while, because its launch template keeps failing."""
    pool_error = CapacityError(
        "",  # any capacity type
        _avoid_until(context),
        reservation=reservation,
        code=error.code,
        pool=pool,
        message=str(error),
    )
    _avoid_offerings(context, [pool_error])


def _unavailable_offerings(
    context: EffectContext, request: LaunchRequest, errors: Iterable[FleetError]
) -> list[CapacityError]:
    """Return the offerings to avoid after EC2 has responded to the request with these capacity errors."""
    tests_baked_image = request.tags.get(names.TAG_CLAIM, "").endswith(names.TEST_NODE_SUFFIX)
    offerings: list[CapacityError] = []
    for error in errors:
        # A quota that is exhausted for a test node may be available again by the time that a pod needs it.
        if tests_baked_image and error.code in aws.QUOTA_CODES:
            continue
        offerings.extend(avoid_after_capacity_error(request, error, _avoid_until(context)))
    return offerings


def _avoid_until(context: EffectContext) -> datetime:
    """Return the time until which to avoid an offering that has just failed."""
    return context.clock() + timedelta(seconds=context.capacity_error_seconds)


def _avoid_offerings(context: EffectContext, errors: Iterable[CapacityError]) -> None:
    """Tell later decisions not to launch the offerings that these errors name."""
    distinct_errors = tuple(dict.fromkeys(errors))
    if distinct_errors:
        context.learn(ActionResult(capacity_errors=distinct_errors))


def _changes_next_request(request: LaunchRequest, error: aws.AwsError) -> bool:
    """Return whether this error alone makes the next request differ from this one, so that backing off is useless."""
    lacks_capacity = isinstance(error, aws.CapacityUnavailable)
    needs_new_token_or_template = isinstance(error, aws.TokenSpent) or error.code.startswith("InvalidLaunchTemplate")
    # After a failure with a baked image, the next request falls back to the base image.
    used_baked_image = any(override.base_image_id for override in request.overrides)
    lost_reservation = isinstance(error, aws.Gone) and bool(request.reservation)
    return lacks_capacity or needs_new_token_or_template or used_baked_image or lost_reservation


def _record_rejection(
    context: EffectContext, claim: ObjectRef, request: LaunchRequest, error: aws.AwsError, *, retry_at_once: bool
) -> None:
    """Record and report that EC2 rejected the request, and set the time of the next attempt."""
    now = context.clock()
    backoff = exponential_delay(FIRST_RETRY_DELAY, MAX_RETRY_DELAY, request.attempt) * context.random.uniform(0.5, 1.0)
    launch_error = LastLaunchError(
        attempt=request.attempt,
        code=error.code,
        message=str(error),
        capacity=isinstance(error, aws.CapacityUnavailable),
        at=now,
        retry_at=None if retry_at_once else now + backoff,
    )
    context.learn(ActionResult(launch_error=(names.ClaimUid(claim.uid), launch_error)))
    _report_rejection(context, claim, request, error)


def _report_rejection(context: EffectContext, claim: ObjectRef, request: LaunchRequest, error: aws.AwsError) -> None:
    code: ReasonCode = "InsufficientCapacity" if isinstance(error, aws.CapacityUnavailable) else "LaunchFailed"
    context.events.publish("NodeClaim", claim.name, Reason(code, str(error)), uid=claim.uid, warning=True)
    log.warning("launch.refused", claim=claim.name, attempt=request.attempt, code=error.code, error=str(error))


def as_pending_instance(instance: LaunchedInstance, request: LaunchRequest, now: datetime) -> Instance:
    """Return the cache entry for an instance that was just launched, which DescribeInstances may not list yet."""
    return Instance(
        id=instance.id,
        instance_type=instance.instance_type,
        zone=instance.zone,
        state="pending",
        launched_at=now,
        capacity_type=instance.capacity_type,
        image_id=instance.image_id,
        subnet_id=instance.subnet_id,
        tags=request.tags,
    )
