"""Makes the writes for *baking*: preparing an AMI for an EC2NodeClass, so that its nodes start faster.

One bake spans several cycles, each of which plans the next action:

1. The bake is recorded in an annotation on the EC2NodeClass, and a temporary *builder* instance is launched from the
   base image. The builder prepares its disk and powers itself off.
2. An AMI is created from the stopped builder.
3. The builder is terminated. Once the AMI is no longer needed, it is deregistered and its EBS snapshot is deleted.

If EC2 rejects step 1 or 2, the error is stored in the bake's record rather than raised. Each ``@effect`` function makes
one write. ``HANDLERS`` at the end lists the entry points.
"""

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Final

import msgspec
import structlog

from agent import wire
from agent.aws import errors as aws
from agent.aws.create_fleet import FleetResponse
from agent.aws.offerings_to_avoid import avoid_after_capacity_error
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.act.launch_outcomes import as_pending_instance
from agent.daemon.act.launching import ensure_template
from agent.daemon.watches import CLASSES
from agent.join.errors import UserDataRenderError
from agent.kube import api_paths
from agent.manifests import ParsedNodeClass
from agent.model import actions as a
from agent.model import names
from agent.model.actions import object_ref
from agent.model.baking.condition import BAKED_CONDITION
from agent.model.baking.inventory import BakedImage
from agent.model.baking.records import BakeRecord, read_bake_records
from agent.model.ec2 import CapacityError, LaunchRequest
from agent.model.inputs.action_result import ActionResult
from agent.model.kubernetes import Condition

log = structlog.get_logger(__name__)

_REJECTIONS: Final = (aws.Denied, aws.Invalid, aws.Gone, aws.CapacityUnavailable)
"""The errors after which it is certain that EC2 has done nothing, and that repeating the request will not help."""


class RemovalRefused(aws.Retryable):
    """EC2 has rejected the deletion of an AMI or an EBS snapshot, for example because a user has protected it."""

    retry_after_seconds = 3600.0


@effect
def write_bake_records(context: EffectContext, node_class: a.ObjectRef, records: dict[str, BakeRecord]) -> None:
    """Store the records, by architecture, on the EC2NodeClass. Raises ``Conflict`` if it has changed meanwhile."""
    annotation = msgspec.json.encode(records, order="deterministic").decode() if records else None
    patch = {"metadata": {"resourceVersion": node_class.resource_version, "annotations": {names.BAKES: annotation}}}
    response = context.api.merge_patch(api_paths.node_classes(node_class.name), patch)
    context.cache.wrote(CLASSES, response)


@effect
def write_baked_condition(
    context: EffectContext, node_class: ParsedNodeClass, conditions: tuple[Condition, ...]
) -> None:
    """Replace all conditions of the EC2NodeClass. Raises ``Conflict`` if it has changed meanwhile."""
    patch = {
        "metadata": {"resourceVersion": node_class.meta.resource_version},
        "status": {"conditions": wire.conditions(conditions)},
    }
    path = api_paths.status(api_paths.node_classes(node_class.meta.name))
    response = context.api.merge_patch(path, patch)
    context.cache.wrote(CLASSES, response)


@effect
def create_builder(context: EffectContext, request: LaunchRequest) -> FleetResponse:
    """Launch a builder, and return EC2's response.

    The client token depends only on the cluster and the bake's ID, so one bake cannot launch two builders.
    """
    bake_id = request.tags[names.TAG_BAKE]
    client_token = hashlib.sha256(f"joinery/{context.cluster.uid}/{bake_id}".encode()).hexdigest()
    return context.ec2.create_fleet(request, client_token)


@effect
def create_image(context: EffectContext, action: a.CreateImage) -> None:
    """Create an AMI from the builder, unless it exists already, and add it to the cache as pending."""
    node_class = context.cache.get(CLASSES, action.node_class)
    tags: dict[str, str] = {}
    if isinstance(node_class, ParsedNodeClass) and node_class.spec is not None:
        tags = dict(node_class.spec.tags)
    tags[names.TAG_CLASS] = action.node_class

    image_id = ""  # remains unknown if an earlier attempt has created the AMI
    with suppress(aws.AlreadyExists):
        version = context.baked_images.kubernetes_version()
        image_id = context.baked_images.client.create(action.name, action.bake, action.base_image_id, version, tags)
    context.baked_images.record_creation(
        BakedImage(image_id, action.bake, action.node_class, "pending", context.clock())
    )


@effect
def terminate_builder(context: EffectContext, action: a.TerminateBuilder) -> None:
    """Terminate the builder with the instance ID ``action.name``, if its tags show that this cluster launched it."""
    context.ec2.terminate(action.name)
    context.instance_poller.record_termination(names.InstanceId(action.name))


@effect
def deregister_image(context: EffectContext, action: a.DeregisterImage) -> None:
    """Deregister the baked AMI with the ID ``action.name``. A later cycle deletes its EBS snapshot."""
    with _recording_removal(context, action.name):
        context.baked_images.client.deregister(action.name)


@effect
def delete_snapshot(context: EffectContext, action: a.DeleteSnapshot) -> None:
    """Delete the EBS snapshot with the ID ``action.name``, whose AMI has been deregistered."""
    with _recording_removal(context, action.name):
        context.baked_images.client.delete_snapshot(action.name)


@contextmanager
def _recording_removal(context: EffectContext, resource_id: str) -> Iterator[None]:
    """Drop an AMI or EBS snapshot from the cache if the block succeeds. If EC2 rejects it, retry in an hour."""
    try:
        yield
    except aws.NoCredentials:
        raise  # a kind of Denied that says nothing about this resource, so the usual back-off applies
    except (aws.Denied, aws.Invalid) as error:
        raise RemovalRefused(str(error), code=error.code, operation=error.operation) from error
    context.baked_images.record_removal(resource_id)


def launch_builder(context: EffectContext, action: a.LaunchBuilder) -> None:
    """Record the new bake on its EC2NodeClass, then launch the builder.

    The request is never repeated, so even throttling fails the bake. If the response is lost, either the builder is
    found by its tags or the bake fails. ``action.name`` is the name of the EC2NodeClass.
    """
    class_name = names.ClassName(action.name)
    bake_id = action.records[action.architecture].bake
    write_bake_records(context, action.node_class, action.records)

    builder_tags = {
        names.TAG_NAME: f"{context.cluster.name}-{class_name}-builder",
        names.TAG_CLUSTER: context.cluster.name,
        names.TAG_CLUSTER_UID: context.cluster.uid,
        names.TAG_MANAGED: "true",
        names.TAG_CLASS: class_name,
        names.TAG_BAKE: bake_id,
    }
    try:
        content = context.baked_images.builder_template(class_name, action.architecture, action.containers)
        template_id, template_version = ensure_template(context, content)
        request = LaunchRequest(
            attempt=1,
            template_id=template_id,
            template_version=template_version,
            capacity_type="on-demand",
            overrides=action.candidates,
            tags=content.tags | builder_tags,
        )
        response = create_builder(context, request)
    except (*_REJECTIONS, aws.Throttled, UserDataRenderError) as error:
        _record_bake_failure(context, class_name, bake_id, f"no builder could be launched: {error}")
        return

    if response.instance is not None:
        context.instance_poller.record_launch(as_pending_instance(response.instance, request, context.clock()))
        return
    _avoid_unavailable_offerings(context, request, response)
    _record_bake_failure(context, class_name, bake_id, f"no builder could be launched: {response.failure}")


def _avoid_unavailable_offerings(context: EffectContext, request: LaunchRequest, response: FleetResponse) -> None:
    """Tell the next decision for which of the builder's offerings EC2 has no capacity."""
    until = context.clock() + timedelta(seconds=context.capacity_error_seconds)
    capacity_errors: list[CapacityError] = []
    for error in response.errors:
        # An exhausted quota is not passed on. The decision would take it for a node's failed launch, and terminate
        # other builders to free the quota.
        if error.kind is aws.CapacityUnavailable and error.code not in aws.QUOTA_CODES:
            capacity_errors.extend(avoid_after_capacity_error(request, error, until))
    context.learn(ActionResult(capacity_errors=tuple(dict.fromkeys(capacity_errors))))


def handle_create_image(context: EffectContext, action: a.CreateImage) -> None:
    """Create an AMI from the builder. If EC2 rejects that for good, record the bake as failed."""
    try:
        create_image(context, action)
    except aws.NoCredentials:
        raise  # a kind of Denied that says nothing about this bake, so a later cycle tries again
    except _REJECTIONS as error:
        # EC2 is eventually consistent: CreateImage may not know yet that the builder has stopped.
        is_about_builder_state = error.code == "IncorrectInstanceState" or "Instance is not in state" in str(error)
        if is_about_builder_state:
            raise aws.Retryable(str(error), code=error.code, operation=error.operation) from error
        _record_bake_failure(context, action.node_class, action.bake, str(error))


def _record_bake_failure(context: EffectContext, class_name: str, bake_id: str, failure: str) -> None:
    """Store the failure message in the bake's record. Does nothing if the EC2NodeClass has been deleted."""
    log.info("bake.refused", node_class=class_name, why=failure)
    node_class = context.cache.get(CLASSES, class_name)
    if not isinstance(node_class, ParsedNodeClass):
        return

    records = dict(read_bake_records(node_class.meta.annotations))
    for architecture, record in records.items():
        if record.bake == bake_id:
            records[architecture] = msgspec.structs.replace(record, failure=failure, began_or_failed_at=context.clock())
    write_bake_records(context, object_ref(node_class.meta), records)


def handle_write_bake_records(context: EffectContext, action: a.WriteBakeRecords) -> None:
    write_bake_records(context, action.node_class, action.records)


def set_baked_condition(context: EffectContext, action: a.WriteBakedCondition) -> None:
    """Set or remove an EC2NodeClass's condition Baked. A new reason is also logged and published as an Event."""
    node_class = context.cache.get(CLASSES, action.name)
    if not isinstance(node_class, ParsedNodeClass):
        return
    old_conditions = node_class.conditions
    if action.condition is None:
        other_conditions = tuple(condition for condition in old_conditions if condition.type != BAKED_CONDITION)
        write_baked_condition(context, node_class, other_conditions)
        return

    new_conditions = wire.with_condition(old_conditions, action.condition, context.clock())
    write_baked_condition(context, node_class, new_conditions)
    had_same_reason = any(old.type == BAKED_CONDITION and old.reason == action.reason.code for old in old_conditions)
    if not had_same_reason:
        log.info("baking", node_class=action.name, code=action.reason.code, why=action.reason.message)
        context.events.publish("EC2NodeClass", action.name, action.reason, uid=node_class.meta.uid, warning=False)


HANDLERS: Final[dict[type, Callable[..., None]]] = {
    a.LaunchBuilder: launch_builder,
    a.WriteBakeRecords: handle_write_bake_records,
    a.WriteBakedCondition: set_baked_condition,
    a.CreateImage: handle_create_image,
    a.TerminateBuilder: terminate_builder,
    a.DeregisterImage: deregister_image,
    a.DeleteSnapshot: delete_snapshot,
}
"""The function that the executor calls for each type of baking action."""
