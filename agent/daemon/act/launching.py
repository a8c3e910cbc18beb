"""Launches the instance of a NodeClaim, in such a way that a crash or a lost response never launches a second one.

The steps, in an order that must not change:

1. Create the NodeClaim, so that it exists before money is spent.
2. Create the launch template, if it is missing.
3. Store the exact CreateFleet request, called the *intent*, in an annotation on the NodeClaim.
4. Send the request, with a client token made from the NodeClaim's UID and the attempt number. If the response is lost,
   a later cycle resends the intent with the same token, and EC2 returns the same instance.
5. In a later cycle, write the instance to the NodeClaim's status.

Nothing is retried here. ``launch_outcomes`` passes EC2's response on to the next decision. Each ``@effect`` function
makes one write.

A *baked image* is an AMI that Joinery has prepared from a base image. A *test node* runs no workloads: it either tries
a baked image before pods use it, or is launched by `joinery try`.
"""

from datetime import timedelta

import msgspec

from agent import wire
from agent.aws import errors as aws
from agent.aws.create_fleet import FleetResponse, client_token
from agent.aws.launch_templates import TemplateContent, interfaces_with_efa, with_shutdown_behavior
from agent.aws.offerings_to_avoid import should_try_other_offerings
from agent.core.lifecycle.nodeclaim_ready_condition import with_ready_condition
from agent.daemon.act import launch_outcomes
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.watches import CLAIMS
from agent.join.userdata import includes_identity_proof
from agent.kube import api_paths
from agent.kube import errors as kube
from agent.model import names
from agent.model.actions import AdoptMachine, ContinueLaunch, Launch, NodeClaimDraft, ObjectRef, RecordLaunch
from agent.model.ec2 import DEDICATED, CapacityType, FleetOverride, LaunchRequest
from agent.model.inputs.action_result import ActionResult
from agent.model.kubernetes import Condition, NodeClaim
from agent.model.names import ClassName, PoolName
from agent.model.scheduling_constraints import single_required_value

ENCLAVE_RESOURCE = "eks.amazonaws.com/nitro-sandbox"
"""As in Karpenter, a node for pods that request this resource has Nitro Enclaves enabled."""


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
        if should_try_other_offerings(error, _time_waited(context, attempt.claim)):
            launch_outcomes.avoid_pool(context, attempt.pool, attempt.reservation, error)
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
    """Send a launch request to EC2, and record the outcome. Raises the error if the same request must be sent again.

    ``is_retry`` means that an earlier request for this NodeClaim has failed.
    """
    sent_at = context.clock()
    failing_for = _time_waited(context, claim) if is_retry else timedelta(0)
    try:
        response = create_fleet(context, claim, request)
    except aws.AwsError as error:
        if launch_outcomes.should_resend(error, failing_for):
            raise
        launch_outcomes.record_failed_request(context, claim, request, error, failing_for)
    else:
        launch_outcomes.record_response(context, claim, request, response, sent_at, failing_for)


def _time_waited(context: EffectContext, claim: ObjectRef) -> timedelta:
    """Return how long the NodeClaim has waited for an instance, which is its age. Zero if that is unknown.

    The NodeClaim of a test node also gets zero, so that its failures never stop the NodePool from launching nodes.
    """
    cached = context.cache.get(CLAIMS, claim.name)
    if not isinstance(cached, NodeClaim) or cached.is_test_node or cached.meta.created_at is None:
        return timedelta(0)
    return context.clock() - cached.meta.created_at
