"""Uncordons a new node, without letting other pods take the room that was planned for its own.

``registering`` cordons a node if

* it is still *starting*, and cannot run its pods yet, or
* it is *booked*: reserved for the pods of a ProvisioningRequest.

Before the cordon is lifted, the node's pods are *nominated*: their ``status.nominatedNodeName`` is set, so that
kube-scheduler tries this node first. Each ``@effect`` function makes one write, and the daemon may crash between any
two.
"""

from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from agent.core.lifecycle.cordoning.cordon_requests import request_uncordon
from agent.core.lifecycle.cordoning.cordons import build_cordon_write
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.scheduling.taints import UNSCHEDULABLE
from agent.core.state.cordon_annotations import CordonReason
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.act.node_writes import cached_node, patch_node, retry_on_conflict
from agent.daemon.act.registering import nominate_all
from agent.daemon.watches import CLAIMS
from agent.kube import api_paths
from agent.kube import errors as kube
from agent.kube.cordons import cordon_patch
from agent.model import names
from agent.model.actions import (
    BookedNode,
    ObjectRef,
    OpenNode,
    OpenNodes,
)
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import Reason

NOMINATION_PAUSE_SECONDS = 0.5
"""How long a booked node stays cordoned after its pods are nominated, if other pods are pending too.

kube-scheduler watches pods and nodes separately. Without a pause, it may see the uncordon before the nominations.
"""


def nominate_pods(context: EffectContext, action: OpenNode) -> None:
    """Nominate the pods of a node that is about to be uncordoned. Errors from the API server are ignored."""
    claim = context.cache.get(CLAIMS, action.claim.name)
    recorded_pod_keys = pods_launched_for(claim) if isinstance(claim, NodeClaim) else ()
    has_unrecorded_pods = any(f"{pod.namespace}/{pod.name}" not in recorded_pod_keys for pod in action.pods)
    with suppress(kube.KubeError):
        # Pods for which the node was not launched are first recorded on the NodeClaim, as at the end of a booking.
        # Otherwise their nominations would look like those that kube-scheduler makes for a preemption.
        if has_unrecorded_pods:
            end_booking(context, BookedNode(action.claim, action.node, action.pods))
        nominate_all(context, action.pods, action.node)


def uncordon_started_node(context: EffectContext, action: OpenNode) -> None:
    """Uncordon a node that has finished starting. The executor has already called ``nominate_pods`` for it."""
    _uncordon_with_retries(context, action.node, action.claim, action.reason, is_booked=False)


def uncordon_booked_nodes(context: EffectContext, action: OpenNodes) -> None:
    """For each booked node in turn: nominate its pods, uncordon it, and end the booking on its NodeClaim."""
    for booked in action.nodes:
        # Other pending pods could take the node if kube-scheduler saw the uncordon before the nominations.
        if action.has_competing_pods and booked.pods:
            nominate_all(context, booked.pods, booked.node)
            context.sleep(NOMINATION_PAUSE_SECONDS)
        # After a pause, this restores the nominations that kube-scheduler has dropped meanwhile.
        nominate_all(context, booked.pods, booked.node)
        _uncordon_with_retries(context, booked.node, booked.claim, action.reason, is_booked=True)
        end_booking(context, booked)


def _uncordon_with_retries(
    context: EffectContext, node_ref: ObjectRef, claim_ref: ObjectRef, reason: Reason, *, is_booked: bool
) -> None:
    """Uncordon a booked or starting node.

    A conflict is retried at once, because the pods are already nominated, and kube-scheduler drops nominations to a
    cordoned node. Each drop makes it retry all pending pods, which drops the nominations to the next node too.
    """
    cached = context.cache.get(CLAIMS, claim_ref.name)
    claim = cached if isinstance(cached, NodeClaim) else None

    def uncordon_if_ours(latest: Node) -> None:
        # A user who removes the annotation from a starting node takes over the cordon.
        if is_booked or names.STARTUP_CORDON in latest.meta.annotations:
            uncordon(context, latest, claim, reason)

    node = cached_node(context, node_ref)
    if node is not None:
        retry_on_conflict(context, node, uncordon_if_ours)


@effect
def uncordon(context: EffectContext, node: Node, claim: NodeClaim | None, reason: Reason) -> None:
    """Lift Joinery's cordon from a starting or booked node, and remove the annotation that says it is starting."""
    patch: dict[str, Any] = {"metadata": {"resourceVersion": node.meta.resource_version, "annotations": {}}}
    # START also does for a booked node: an uncordon ignores the CordonReason. None means that nothing has to change.
    cordon_change = build_cordon_write(node, claim, CordonReason.START, request_uncordon(reason), context.clock())
    if cordon_change is not None:
        taints = node.taints
        # The node remains cordoned if someone else has cordoned it too.
        if not cordon_change.is_cordoned:
            # Remove the cordon's taint in the same write. Otherwise kube-scheduler could try the nominated pods before
            # kube-controller-manager has removed it, and would drop their nominations.
            taints = tuple(taint for taint in taints if taint.key != UNSCHEDULABLE.key)
        patch = cordon_patch(replace(cordon_change, taints=taints))
    patch["metadata"]["annotations"] |= {names.STARTUP_CORDON: None}
    patch_node(context, node.name, patch)


@effect
def end_booking(context: EffectContext, booked: BookedNode) -> None:
    """Record on the NodeClaim which pods are nominated to its node, and remove its booking if it has one."""
    pod_keys = [f"{pod.namespace}/{pod.name}" for pod in booked.pods]
    annotations = {names.BOOKED_FOR: None, names.LAUNCHED_FOR_PODS: msgspec.json.encode(pod_keys).decode()}
    patch = {"metadata": {"uid": booked.claim.uid, "annotations": annotations}}
    response = context.api.merge_patch(api_paths.node_claims(booked.claim.name), patch)
    context.cache.wrote(CLAIMS, response)
