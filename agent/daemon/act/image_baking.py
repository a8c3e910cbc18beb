"""Carries out baking: records a bake, launches its builder, makes the image, and removes what is no longer needed."""

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Final

import msgspec
import structlog

from agent import wire
from agent.aws import errors as aws
from agent.aws.create_fleet import FleetAnswer, offerings_to_leave_out
from agent.core.state.cluster import target
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.act.launching import ensure_template, pending_machine
from agent.daemon.watches import CLASSES
from agent.join.errors import TemplateFault
from agent.kube import api_paths
from agent.manifests import ParsedNodeClass
from agent.model import actions as a
from agent.model import names
from agent.model.baking import BAKED, BakedImage, BakeRecord, bake_records
from agent.model.ec2 import LaunchRequest
from agent.model.kubernetes import Condition
from agent.model.plan import Lesson

log = structlog.get_logger(__name__)

_REFUSALS: Final = (aws.Denied, aws.Invalid, aws.Gone, aws.CapacityUnavailable)
"""The errors after which it is certain that EC2 has done nothing, and that repeating the request will not help."""


class RemovalRefused(aws.Retryable):
    """EC2 refuses to remove an image or snapshot, for example because somebody has protected it."""

    retry_after_seconds = 3600.0


@effect
def write_bake_records(context: EffectContext, node_class: a.Target, records: dict[str, BakeRecord]) -> None:
    """Store the bake records in an annotation of the class. The write fails if the class has changed meanwhile."""
    text = msgspec.json.encode(records, order="deterministic").decode() if records else None
    body = {"metadata": {"resourceVersion": node_class.resource_version, "annotations": {names.BAKES: text}}}
    context.cache.wrote(CLASSES, context.api.merge_patch(api_paths.node_classes(node_class.name), body))


@effect
def write_baked_condition(context: EffectContext, held: ParsedNodeClass, conditions: tuple[Condition, ...]) -> None:
    """Write the class's conditions. The write fails if the class has changed meanwhile."""
    body = {
        "metadata": {"resourceVersion": held.meta.resource_version},
        "status": {"conditions": wire.conditions(conditions)},
    }
    context.cache.wrote(
        CLASSES, context.api.merge_patch(api_paths.status(api_paths.node_classes(held.meta.name)), body)
    )


@effect
def create_builder(context: EffectContext, request: LaunchRequest) -> FleetAnswer:
    """Buy a builder, and return EC2's answer. The client token depends only on the cluster and the bake."""
    token = hashlib.sha256(f"joinery/{context.cluster.uid}/{request.tags[names.TAG_BAKE]}".encode()).hexdigest()
    return context.ec2.create_fleet(request, token)


@effect
def create_image(context: EffectContext, action: a.CreateImage) -> None:
    """Make the image of a builder. Does nothing if it has been made already."""
    held = context.cache.get(CLASSES, action.node_class)
    tags = dict(held.spec.tags) if isinstance(held, ParsedNodeClass) and held.spec is not None else {}
    image_id = ""
    with suppress(aws.AlreadyExists):
        tags[names.TAG_CLASS] = action.node_class
        version = context.bakery.kubernetes_version()
        image_id = context.bakery.images.create(action.name, action.bake, action.plain_image_id, version, tags)
    context.bakery.created(BakedImage(image_id, action.bake, action.node_class, "pending", context.clock()))


@effect
def terminate_builder(context: EffectContext, action: a.TerminateBuilder) -> None:
    """Terminate a builder, provided that its tags still mark it as ours."""
    context.ec2.terminate(action.name)
    context.machines.terminated(names.InstanceId(action.name))


@effect
def deregister_image(context: EffectContext, action: a.DeregisterImage) -> None:
    """Deregister a baked image. A later cycle deletes its snapshot."""
    with _removing(context, action.name):
        context.bakery.images.deregister(action.name)


@effect
def delete_snapshot(context: EffectContext, action: a.DeleteSnapshot) -> None:
    """Delete the snapshot of a baked image that is gone."""
    with _removing(context, action.name):
        context.bakery.images.delete_snapshot(action.name)


@contextmanager
def _removing(context: EffectContext, resource_id: str) -> Iterator[None]:
    """Record the removal of an image or snapshot if the block succeeds. If EC2 refuses, try again in an hour."""
    try:
        yield
    except aws.NoCredentials:
        raise
    except (aws.Denied, aws.Invalid) as error:
        raise RemovalRefused(str(error), code=error.code, operation=error.operation) from error
    context.bakery.removed(resource_id)


def launch_builder(context: EffectContext, action: a.LaunchBuilder) -> None:
    """Record the new bake on its class, then launch the builder. A refusal is recorded as the bake's failure.

    The request is never repeated. If its answer is lost, the builder is found by its tags, or the bake fails.
    """
    node_class, bake = names.ClassName(action.name), action.records[action.architecture].bake
    write_bake_records(context, action.node_class, action.records)
    own = {
        names.TAG_NAME: f"{context.cluster.name}-{node_class}-builder",
        names.TAG_CLUSTER: context.cluster.name,
        names.TAG_CLUSTER_UID: context.cluster.uid,
        names.TAG_MANAGED: "true",
        names.TAG_CLASS: node_class,
        names.TAG_BAKE: bake,
    }
    try:
        content = context.bakery.builder_template(node_class, action.architecture, action.containers)
        request = LaunchRequest(
            1, *ensure_template(context, content), "on-demand", action.candidates, content.tags | own
        )
        answer = create_builder(context, request)
    except (*_REFUSALS, aws.Throttled, TemplateFault) as error:
        _record_failure(context, node_class, bake, f"no builder could be launched: {error}")
        return
    if answer.instance is not None:
        context.machines.add(pending_machine(answer.instance, request, context.clock()))
        return
    until = context.clock() + timedelta(seconds=context.capacity_error_seconds)
    # A full quota is not remembered: it would pass for the refusal of a node, for which other builders are ended.
    short = (error for error in answer.errors if error.kind is aws.CapacityUnavailable and error.code not in aws.QUOTAS)
    context.learn(
        Lesson(capacity_errors=tuple({x: 0 for e in short for x in offerings_to_leave_out(request, e, until)}))
    )
    _record_failure(context, node_class, bake, f"no builder could be launched: {answer.failure}")


def make_image(context: EffectContext, action: a.CreateImage) -> None:
    """Make the image of a builder. A refusal is recorded as the bake's failure.

    One that is about the builder's state is repeated instead, because EC2's parts learn of a stop at different times.
    """
    try:
        create_image(context, action)
    except aws.NoCredentials:
        raise
    except _REFUSALS as error:
        if error.code == "IncorrectInstanceState" or "Instance is not in state" in str(error):
            raise aws.Retryable(str(error), code=error.code, operation=error.operation) from error
        _record_failure(context, action.node_class, action.bake, str(error))


def _record_failure(context: EffectContext, node_class: str, bake: str, failure: str) -> None:
    """Store on the class that a bake has failed. Does nothing if the class is gone."""
    log.info("bake.refused", node_class=node_class, why=failure)
    held = context.cache.get(CLASSES, node_class)
    if isinstance(held, ParsedNodeClass):
        records = {
            architecture: msgspec.structs.replace(one, failure=failure, at=context.clock()) if one.bake == bake else one
            for architecture, one in bake_records(held.meta.annotations).items()
        }
        write_bake_records(context, target(held.meta), records)


def store_records(context: EffectContext, action: a.WriteBakeRecords) -> None:
    """Store on a class how its bakes have ended."""
    write_bake_records(context, action.node_class, action.records)


def set_condition(context: EffectContext, action: a.WriteBakedCondition) -> None:
    """Set or remove the condition Baked. A new reason is also logged and published as an Event."""
    held = context.cache.get(CLASSES, action.name)
    if not isinstance(held, ParsedNodeClass):
        return
    if action.condition is None:
        write_baked_condition(context, held, tuple(c for c in held.conditions if c.type != BAKED))
        return
    write_baked_condition(context, held, wire.with_condition(held.conditions, action.condition, context.clock()))
    if not any(c.type == BAKED and c.reason == action.reason.code for c in held.conditions):
        log.info("baking", node_class=action.name, code=action.reason.code, why=action.reason.message)
        context.events.publish("EC2NodeClass", action.name, action.reason, uid=held.meta.uid, warning=False)


CARRIERS: Final[dict[type, Callable[..., None]]] = {
    a.LaunchBuilder: launch_builder,
    a.WriteBakeRecords: store_records,
    a.WriteBakedCondition: set_condition,
    a.CreateImage: make_image,
    a.TerminateBuilder: terminate_builder,
    a.DeregisterImage: deregister_image,
    a.DeleteSnapshot: delete_snapshot,
}
"""The function that carries out each action of baking."""
