"""The reads and writes of a Node and its NodeClaim that every stage of a node's life needs, such as conditions.

Each ``@effect`` function makes one write. A patch with a resourceVersion raises ``Conflict`` if the object has changed
since it was read. A later cycle then decides again, unless the caller uses ``retry_on_conflict``.
"""

from collections.abc import Callable

from agent import wire
from agent.core.lifecycle.nodeclaim_ready_condition import with_ready_condition
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.watches import CLAIMS, NODES
from agent.kube import api_paths
from agent.kube import errors as kube
from agent.model import names
from agent.model.actions import (
    ObjectRef,
    RecordPodEvent,
    RelabelNode,
    SetCondition,
)
from agent.model.kubernetes import Condition, Node, NodeClaim
from agent.model.times import rfc3339

MAX_WRITE_ATTEMPTS = 5
"""How often to try a write to a node that conflicts with other writers, above all the kubelet."""


def cached_node(context: EffectContext, reference: ObjectRef) -> Node | None:
    """Return the node from the cache, or None if it is gone or another node has taken its name."""
    node = context.cache.get(NODES, reference.name)
    return node if isinstance(node, Node) and node.meta.uid == reference.uid else None


def cached_claim(context: EffectContext, reference: ObjectRef) -> NodeClaim | None:
    """Return the NodeClaim from the cache, or None if it is gone or another one has taken its name."""
    claim = context.cache.get(CLAIMS, reference.name)
    return claim if isinstance(claim, NodeClaim) and claim.uid == reference.uid else None


def patch_node(context: EffectContext, name: str, patch: object) -> ObjectRef:
    """Patch the node, and return a reference with its new resourceVersion. Call this only from an effect."""
    response = context.api.merge_patch(api_paths.nodes(name), patch)
    context.cache.wrote(NODES, response)
    meta = wire.node(response).meta
    return ObjectRef(name=meta.name, uid=meta.uid, resource_version=meta.resource_version)


def retry_on_conflict(context: EffectContext, node: Node, write: Callable[[Node], None]) -> None:
    """Call ``write`` with the node. After a conflict, read the node again and retry. The last conflict is raised."""
    latest = node
    for attempt in range(1, MAX_WRITE_ATTEMPTS + 1):
        if latest.meta.uid != node.meta.uid:
            return  # another node has taken the name
        try:
            write(latest)
        except kube.Conflict:
            if attempt == MAX_WRITE_ATTEMPTS:
                raise
            response = context.api.get(api_paths.nodes(node.name))
            context.cache.wrote(NODES, response)
            latest = wire.node(response)
        else:
            return


def handle_set_condition(context: EffectContext, action: SetCondition) -> None:
    set_condition(context, action.claim, action.condition)


@effect
def set_condition(context: EffectContext, claim: ObjectRef, condition: Condition, node_name: str = "") -> None:
    """Set one condition of a NodeClaim, and update Ready to match. Also set status.nodeName if it is given."""
    cached = cached_claim(context, claim)
    now = context.clock()
    if cached is None:
        return
    conditions = wire.with_condition(cached.conditions, condition, now)
    conditions = with_ready_condition(conditions, cached.meta.generation, now)

    status: dict[str, object] = {"conditions": wire.conditions(conditions)}
    if node_name:
        status["nodeName"] = node_name
    patch = {"metadata": {"resourceVersion": cached.meta.resource_version}, "status": status}
    response = context.api.merge_patch(api_paths.status(api_paths.node_claims(claim.name)), patch)
    context.cache.wrote(CLAIMS, response)


@effect
def write_pod_event(context: EffectContext, action: RecordPodEvent) -> None:
    """Write the NodeClaim's status.lastPodEventTime, from which consolidateAfter is counted."""
    path = api_paths.status(api_paths.node_claims(action.claim.name))
    patch = {"metadata": {"uid": action.claim.uid}, "status": {"lastPodEventTime": rfc3339(action.at)}}
    response = context.api.merge_patch(path, patch)
    context.cache.wrote(CLAIMS, response)


def relabel_node_and_claim(context: EffectContext, action: RelabelNode) -> None:
    relabel_node(context, action)
    if action.claim is not None:
        relabel_claim(context, action)


@effect
def relabel_node(context: EffectContext, action: RelabelNode) -> None:
    """Change the node's labels, and its annotations if the action has any."""
    metadata: dict[str, object] = {"uid": action.node.uid, "labels": action.labels}
    # The label of `joinery replace` starts a drain. A late write must not restart one that the user has just undone.
    if names.REPLACE_LABEL in action.labels:
        metadata["resourceVersion"] = action.node.resource_version
    if action.annotations:
        metadata["annotations"] = action.annotations
    patch_node(context, action.node.name, {"metadata": metadata})


@effect
def relabel_claim(context: EffectContext, action: RelabelNode) -> None:
    """Apply the node's label changes to its NodeClaim."""
    assert action.claim is not None
    patch = {"metadata": {"uid": action.claim.uid, "labels": action.labels}}
    response = context.api.merge_patch(api_paths.node_claims(action.claim.name), patch)
    context.cache.wrote(CLAIMS, response)
