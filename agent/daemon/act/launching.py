"""Launches the instance of a NodeClaim, in such a way that a crash or a lost response never launches a second one.

The steps, in an order that must not change:

1. Create the NodeClaim, so that it exists before money is spent.
2. Create the launch template, if it is missing.
3. Store the exact CreateFleet request, called the *intent*, in an annotation on the NodeClaim.
4. Send the request, with a client token made from the NodeClaim's UID and the attempt number. If the response is lost,
   a later cycle resends the intent with the same token, and EC2 returns the same instance.
5. In a later cycle, write the instance to the NodeClaim's status.

Nothing is retried here. If EC2 rejects a request, ``context.learn`` tells the next decision which offerings (instance
type, zone and capacity type) to avoid, and when the next attempt is due. Each ``@effect`` function makes one write.

A *baked image* is an AMI that Joinery has prepared from a base image. A *test node* runs no workloads: it either tries
a baked image before pods use it, or is launched by `joinery try`.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta

import msgspec
import structlog

from agent import wire
from agent.aws import create_fleet as fleet
from agent.aws import errors as aws
from agent.aws.create_fleet import FleetError, FleetResponse, LaunchedInstance, avoid_after_capacity_error, client_token
from agent.aws.launch_templates import TemplateContent, interfaces_with_efa, with_shutdown_behavior
from agent.core.lifecycle.nodeclaim_ready_condition import with_ready_condition
from agent.core.state.backoffs import exponential_delay
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.watches import CLAIMS
from agent.join.userdata import includes_identity_proof
from agent.kube import api_paths
from agent.kube import errors as kube
from agent.model import names
from agent.model.actions import AdoptMachine, ContinueLaunch, Launch, NodeClaimDraft, ObjectRef, RecordLaunch
from agent.model.ec2 import DEDICATED, CapacityError, CapacityType, FleetOverride, Instance, LaunchRequest
from agent.model.kubernetes import Condition, NodeClaim
from agent.model.names import ClassName, PoolName
from agent.model.plan import ActionResult, LastLaunchError
from agent.model.reasons import Reason, ReasonCode
from agent.model.scheduling_constraints import single_required_value

log = structlog.get_logger(__name__)

ENCLAVE_RESOURCE = "eks.amazonaws.com/nitro-sandbox"
"""As in Karpenter, a node for pods that request this resource has Nitro Enclaves enabled."""
FIRST_RETRY_DELAY = timedelta(seconds=5)
"""The wait before a failed launch is retried with the same offerings. It doubles with each attempt."""
MAX_RETRY_DELAY = timedelta(minutes=2)


@effect
def create_claim(context: EffectContext, draft: NodeClaimDraft) -> NodeClaim:
    """Create the NodeClaim and return it.

    The draft fixes its name, so a second call fails with a conflict instead of creating a duplicate.
    """
    try:
        response = context.api.create(api_paths.node_claims(), wire.claim_manifest(draft))
    except kube.Retryable:
        # The NodeClaim may have been created although the response was lost, so the cache must list them again.
        context.cache.relist(CLAIMS)
        raise
    context.cache.wrote(CLAIMS, response)
    return wire.node_claim(response)


@effect
def ensure_template(context: EffectContext, content: TemplateContent) -> tuple[str, str]:
    """Return the ID and version of the launch template with this content. Create the template if it is missing.

    An existing template is recognized by the hash of its content.
    """
    return context.templates.ensure(content)


@effect
def write_intent(context: EffectContext, claim: ObjectRef, request: LaunchRequest) -> None:
    """Store the exact launch request in an annotation on the NodeClaim.

    Also add the termination finalizer, which a NodeClaim that a user has created lacks. The patch carries the
    resourceVersion, so only one of two concurrent writers succeeds.
    """
    request_json = msgspec.json.encode(request).decode()
    cached = context.cache.get(CLAIMS, claim.name)
    finalizers = cached.meta.finalizers if isinstance(cached, NodeClaim) else ()
    patch = {
        "metadata": {
            "resourceVersion": claim.resource_version,
            "uid": claim.uid,
            "annotations": {names.LAUNCH_INTENT: request_json},
            "finalizers": list(dict.fromkeys((*finalizers, names.TERMINATION_FINALIZER))),
        }
    }
    response = context.api.merge_patch(api_paths.node_claims(claim.name), patch)
    context.cache.wrote(CLAIMS, response)


@effect
def create_fleet(context: EffectContext, claim: ObjectRef, request: LaunchRequest) -> FleetResponse:
    """Ask EC2 for one instance, and return its response. The client token makes the request safe to repeat."""
    claim_uid = names.ClaimUid(claim.uid)
    context.learn(ActionResult(launch_sent=(claim_uid, context.clock())))
    return context.ec2.create_fleet(request, client_token(claim_uid, request.attempt))


@effect
def label_claim(context: EffectContext, action: RecordLaunch) -> ObjectRef:
    """Label the NodeClaim with its instance's properties, and return a reference with the new resourceVersion.

    The node gets these labels when it registers.
    """
    patch = {"metadata": {"resourceVersion": action.claim.resource_version, "labels": action.labels}}
    response = context.api.merge_patch(api_paths.node_claims(action.claim.name), patch)
    context.cache.wrote(CLAIMS, response)
    meta = wire.node_claim(response).meta
    return ObjectRef(name=meta.name, uid=meta.uid, resource_version=meta.resource_version)


@effect
def record_launch(
    context: EffectContext, claim: ObjectRef, action: RecordLaunch, conditions: tuple[Condition, ...]
) -> None:
    """Write the launched instance and the conditions to the NodeClaim's status."""
    status = {
        "providerID": f"aws:///{action.zone}/{action.instance}",
        "imageID": action.image_id,
        "capacity": wire.quantities(action.capacity),
        "allocatable": wire.quantities(action.allocatable),
        "conditions": wire.conditions(conditions),
    }
    patch = {"metadata": {"resourceVersion": claim.resource_version}, "status": status}
    response = context.api.merge_patch(api_paths.status(api_paths.node_claims(claim.name)), patch)
    context.cache.wrote(CLAIMS, response)


def launch(context: EffectContext, action: Launch) -> None:
    """Create the NodeClaim, then make the first attempt to launch its instance."""
    claim = create_claim(context, action.draft)
    # A baked image's test node does not count toward the launch rate limit, so it cannot use up a pod's launch.
    if not claim.tested_image:
        context.learn(ActionResult(claim_created_at=context.clock()))

    attempt = _Attempt(
        claim=ObjectRef(name=claim.name, uid=claim.uid, resource_version=claim.meta.resource_version),
        pool=action.draft.pool,
        node_class=action.draft.node_class,
        number=1,
        reservation=single_required_value(action.draft.requirements, names.RESERVATION) or "",
    )
    _start_attempt(context, attempt, action.capacity_type, action.candidates)


def continue_launch(context: EffectContext, action: ContinueLaunch) -> None:
    """Resend the stored request of an existing NodeClaim, or start its next attempt."""
    if action.request is not None:
        _send_request(context, action.claim, action.request, is_retry=True)
    else:
        attempt = _Attempt(action.claim, action.pool, action.node_class, action.attempt, action.reservation)
        _start_attempt(context, attempt, action.capacity_type, action.candidates)


def record_launched_instance(context: EffectContext, action: RecordLaunch) -> None:
    """Write the labels, the status and Launched=True to a NodeClaim whose instance was found by its tags."""
    claim = context.cache.get(CLAIMS, action.claim.name)
    if not isinstance(claim, NodeClaim):
        return  # deleted since the decision
    labeled_claim = label_claim(context, action)

    launched = Condition("Launched", "True", "Launched", str(action.reason), context.clock())
    conditions = wire.with_condition(claim.conditions, launched, context.clock())
    conditions = with_ready_condition(conditions, claim.meta.generation, context.clock())
    record_launch(context, labeled_claim, action, conditions)


def adopt_instance(context: EffectContext, action: AdoptMachine) -> None:
    """Recreate the NodeClaim of an instance that has lost it.

    An annotation on the new NodeClaim names the instance. The next cycle writes the instance to the status.
    """
    create_claim(context, action.draft)


class _Attempt(msgspec.Struct, frozen=True):
    """One attempt to launch a NodeClaim's instance. Each attempt has its own request and client token."""

    claim: ObjectRef
    pool: PoolName
    node_class: ClassName
    number: int
    """Starts at 1."""
    reservation: str = ""
    """The ID of the capacity reservation to launch into, or ""."""


def _start_attempt(
    context: EffectContext, attempt: _Attempt, capacity_type: CapacityType, candidates: tuple[FleetOverride, ...]
) -> None:
    """Create the launch template if needed, store the request on the NodeClaim, and send it (steps 2 to 4).

    ``candidates`` are the offerings that EC2 may choose from, cheapest first.
    """
    claim = context.cache.get(CLAIMS, attempt.claim.name)
    if not isinstance(claim, NodeClaim):
        return  # deleted since the decision

    # The kubelet settings are part of the userData, and a request has only one. So candidates that need other settings
    # than the cheapest one are left for later attempts.
    kubelet = candidates[0].kubelet if candidates else ()
    compatible = (candidate for candidate in candidates if candidate.kubelet == kubelet)
    overrides = tuple(msgspec.structs.replace(candidate, kubelet=()) for candidate in compatible)

    content = context.launch_template(attempt.node_class, attempt.reservation, kubelet)
    content = _with_claim_settings(content, claim)
    content = with_shutdown_behavior(content, capacity_type)
    try:
        template_id, template_version = ensure_template(context, content)
    except aws.AwsError as error:
        if fleet.should_try_other_offerings(error, _time_waited(context, attempt.claim)):
            _avoid_pool(context, attempt, error)
        raise

    request = LaunchRequest(
        attempt=attempt.number,
        template_id=template_id,
        template_version=template_version,
        capacity_type=capacity_type,
        overrides=overrides,
        tags=_instance_tags(context, attempt, content, overrides),
        reservation=attempt.reservation,
        market=content.market or "",
        placement_group=content.placement_group or "",
        context=content.context or "",
        dedicated=bool(content.dedicated),
    )
    write_intent(context, attempt.claim, request)
    _send_request(context, attempt.claim, request, is_retry=attempt.number > 1)


def _avoid_pool(context: EffectContext, attempt: _Attempt, error: aws.AwsError) -> None:
    """Avoid the NodePool's offerings for a while, because its launch template keeps failing."""
    pool_error = CapacityError(
        "",  # any capacity type
        _avoid_until(context),
        reservation=attempt.reservation,
        code=error.code,
        pool=attempt.pool,
        message=str(error),
    )
    _avoid_offerings(context, [pool_error])


def _with_claim_settings(content: TemplateContent, claim: NodeClaim) -> TemplateContent:
    """Return the template content with what this NodeClaim needs: partition, tenancy, enclaves and EFA adapters."""
    partition = claim.meta.labels.get(names.PARTITION, "")
    if partition.isascii() and partition.isdigit():
        content = msgspec.structs.replace(content, partition=int(partition))

    tenancies = {claim.meta.labels.get(names.TENANCY), single_required_value(claim.requirements, names.TENANCY)}
    if DEDICATED in tenancies:
        content = msgspec.structs.replace(content, dedicated=True)

    if claim.requests.amount(ENCLAVE_RESOURCE):
        content = msgspec.structs.replace(content, enclaves=True)

    efa_adapters = claim.efa_count
    if efa_adapters and not content.network_interfaces:
        content = msgspec.structs.replace(content, network_interfaces=interfaces_with_efa(efa_adapters))
    return content


def _instance_tags(
    context: EffectContext, attempt: _Attempt, content: TemplateContent, overrides: tuple[FleetOverride, ...]
) -> dict[str, str]:
    """Return the EC2NodeClass's tags, plus those by which Joinery later recognizes the instance."""
    tags = content.tags | {
        names.TAG_NAME: attempt.claim.name,
        names.TAG_CLUSTER: context.cluster.name,
        names.TAG_CLUSTER_UID: context.cluster.uid,
        names.TAG_MANAGED: "true",
        names.TAG_CLAIM: attempt.claim.name,
        names.TAG_CLAIM_UID: attempt.claim.uid,
        names.TAG_ATTEMPT: str(attempt.number),
        names.TAG_POOL: attempt.pool,
        names.TAG_CLASS: attempt.node_class,
    }
    # With this tag, the instance's certificate request is approved only with a proof of its EC2 identity.
    if includes_identity_proof(content.user_data):
        tags[names.TAG_ATTESTED] = "true"

    baked_overrides = (override for override in overrides if override.base_image_id)
    baked_and_base_images = {f"{override.image_id}={override.base_image_id}" for override in baked_overrides}
    if baked_and_base_images:
        tags[names.TAG_BAKED_FROM] = " ".join(sorted(baked_and_base_images))
    return tags


def _send_request(context: EffectContext, claim: ObjectRef, request: LaunchRequest, *, is_retry: bool) -> None:
    """Send a launch request to EC2, and record the new instance or the rejection.

    ``is_retry`` means that an earlier request for this NodeClaim has failed. An error leads to one of three outcomes:
    * EC2 has certainly launched nothing: the rejection is recorded, and a later cycle starts a new attempt.
    * That is not certain, as after a timeout: the error is raised, and a later cycle sends the same request again.
    * That is not certain, but the NodeClaim has waited too long: its offerings are avoided, and it is given up.
    """
    sent_at = context.clock()
    failing_for = _time_waited(context, claim) if is_retry else timedelta(0)
    try:
        response = create_fleet(context, claim, request)
    except aws.CapacityUnavailable as error:
        _avoid_offerings(context, _unavailable_offerings(context, request, [FleetError(error.code, str(error))]))
        _record_rejection(context, claim, request, error)
    except aws.AwsError as error:
        has_failed_too_long = fleet.should_try_other_offerings(error, failing_for)
        if has_failed_too_long:
            offerings = fleet.avoid_after_failed_request(request, error, context.clock(), _avoid_until(context))
            _avoid_offerings(context, offerings)

        is_definite_rejection = isinstance(error, aws.Gone | aws.Invalid | aws.Denied)
        if is_definite_rejection:
            _record_rejection(context, claim, request, error, has_avoided_offerings=has_failed_too_long)
        elif has_failed_too_long:
            _report_rejection(context, claim, request, error)  # the next decision deletes the NodeClaim
        else:
            raise
    else:
        _record_response(context, claim, request, response, sent_at, failing_for)


def _record_response(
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
        persistent = [error for error in other_errors if fleet.should_try_other_offerings(error.error, failing_for)]
        _avoid_offerings(context, fleet.avoid_after_failed_offerings(request, persistent, context.clock(), until))
        _record_rejection(context, claim, request, response.failure, has_avoided_offerings=bool(persistent))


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


def _time_waited(context: EffectContext, claim: ObjectRef) -> timedelta:
    """Return how long the NodeClaim has waited for an instance, which is its age. Zero if that is unknown.

    The NodeClaim of a test node also gets zero, so that its failures never stop the NodePool from launching nodes.
    """
    cached = context.cache.get(CLAIMS, claim.name)
    if not isinstance(cached, NodeClaim) or cached.is_test_node or cached.meta.created_at is None:
        return timedelta(0)
    return context.clock() - cached.meta.created_at


def _avoid_until(context: EffectContext) -> datetime:
    """Return the time until which to avoid an offering that has just failed."""
    return context.clock() + timedelta(seconds=context.capacity_error_seconds)


def _avoid_offerings(context: EffectContext, errors: Iterable[CapacityError]) -> None:
    """Tell later decisions not to launch the offerings that these errors name."""
    distinct_errors = tuple(dict.fromkeys(errors))
    if distinct_errors:
        context.learn(ActionResult(capacity_errors=distinct_errors))


def _record_rejection(
    context: EffectContext,
    claim: ObjectRef,
    request: LaunchRequest,
    error: aws.AwsError,
    *,
    has_avoided_offerings: bool = False,
) -> None:
    """Record and report that EC2 rejected the request, and set the time of the next attempt (None means at once).

    ``has_avoided_offerings`` means that the caller has ruled out offerings for a reason other than a lack of capacity.
    """
    now = context.clock()
    lacks_capacity = isinstance(error, aws.CapacityUnavailable)
    needs_new_token_or_template = isinstance(error, aws.TokenSpent) or error.code.startswith("InvalidLaunchTemplate")
    # After a failure with a baked image, the next request falls back to the base image.
    used_baked_image = any(override.base_image_id for override in request.overrides)
    lost_reservation = isinstance(error, aws.Gone) and bool(request.reservation)
    # Backing off only helps if the next request will be the same as this one.
    next_request_differs = (
        has_avoided_offerings or lacks_capacity or needs_new_token_or_template or used_baked_image or lost_reservation
    )

    backoff = exponential_delay(FIRST_RETRY_DELAY, MAX_RETRY_DELAY, request.attempt) * context.random.uniform(0.5, 1.0)
    launch_error = LastLaunchError(
        attempt=request.attempt,
        code=error.code,
        message=str(error),
        capacity=lacks_capacity,
        at=now,
        retry_at=None if next_request_differs else now + backoff,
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
