"""Registers a node that has joined, in such a way that it gets the pods for which it was launched.

Left alone, kube-scheduler would spread the pending pods differently from the plan, and some would not fit. So Joinery
*nominates* the pods (sets their ``status.nominatedNodeName``) before it removes the node's unregistered taint. A node
that must not get pods yet is also cordoned here; see ``uncordoning``.

Each handler is followed by its ``@effect`` functions, which make one write each. It calls them in an order that is safe
if the daemon crashes between any two.
"""

from collections.abc import Iterable
from contextlib import suppress

from agent import wire
from agent.core.lifecycle.cordoning.cordon_requests import CordonRequest, CordonState
from agent.core.lifecycle.cordoning.cordons import build_cordon_write
from agent.core.state.cordon_annotations import CordonReason
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.act.node_writes import patch_node, set_condition
from agent.daemon.watches import CLAIMS, CLASSES, NODES
from agent.kube import api_paths
from agent.kube import errors as kube
from agent.kube.cordons import cordon_patch
from agent.manifests import ParsedNodeClass
from agent.model import names
from agent.model.actions import (
    InitializeNode,
    ObjectRef,
    RegisterNode,
)
from agent.model.kubernetes import Condition, Node, NodeClaim, Taint

UNREGISTERED = Taint(names.UNREGISTERED_TAINT, "NoExecute")
"""The taint with which a node joins. It keeps pods off until the node has its NodePool's labels and taints."""


def register_node(context: EffectContext, action: RegisterNode) -> None:
    """Register a node: sync it with its NodeClaim, nominate its pods, remove the unregistered taint, set Registered."""
    claim = context.cache.get(CLAIMS, action.claim.name)
    # This comes first, so that the node gets no pods until their traffic can pass.
    if isinstance(claim, NodeClaim) and claim.provider_id and _needs_source_dest_check_off(context, claim):
        _, _, instance_id = claim.provider_id.rpartition("/")
        turn_off_source_dest_check(context, instance_id)

    if not action.is_already_synced:
        node = sync_node(context, action)
        nominate_all(context, action.pods, node)
        lift_unregistered_taint(context, node, action)

    condition = Condition("Registered", "True", "Registered", str(action.reason))
    set_condition(context, action.claim, condition, node_name=action.node.name)


def _needs_source_dest_check_off(context: EffectContext, claim: NodeClaim) -> bool:
    node_class = context.cache.get(CLASSES, claim.node_class)
    if not isinstance(node_class, ParsedNodeClass) or node_class.spec is None:
        return False
    return node_class.spec.source_dest_check is False


@effect
def turn_off_source_dest_check(context: EffectContext, instance_id: str) -> None:
    """Let the instance send and receive packets with pod IPs, which a pod network without tunnels needs."""
    context.ec2.turn_off_source_dest_check(instance_id)


@effect
def sync_node(context: EffectContext, action: RegisterNode) -> ObjectRef:
    """Give the node its labels, annotations, finalizer and taints, and return a reference with its new version.

    The node keeps the unregistered taint until its pods are nominated. It is also cordoned if the action says so.
    """
    node = context.cache.get(NODES, action.node.name)
    finalizers = node.meta.finalizers if isinstance(node, Node) else ()
    annotations: dict[str, str | None] = {**action.annotations}
    spec: dict[str, object] = {"taints": wire.taints((*action.taints, UNREGISTERED))}

    if action.cordon and isinstance(node, Node):
        # The planner marks a starting node with this annotation, and ``uncordoning`` removes it.
        cordon_reason = CordonReason.START if names.STARTUP_CORDON in annotations else CordonReason.BOOKING
        cordon_request = CordonRequest(CordonState.CORDONED, action.reason)
        cordon_change = build_cordon_write(node, None, cordon_reason, cordon_request, context.clock())
        if cordon_change is not None:
            annotations |= cordon_change.annotations
            spec |= cordon_patch(cordon_change)["spec"]

    metadata = {
        "resourceVersion": action.node.resource_version,
        "labels": action.labels,
        "annotations": annotations,
        "finalizers": sorted({names.TERMINATION_FINALIZER, *finalizers}),
    }
    return patch_node(context, action.node.name, {"metadata": metadata, "spec": spec})


def nominate_all(context: EffectContext, pods: Iterable[ObjectRef], node: ObjectRef) -> None:
    """Nominate the pods to the node. Errors from the API server are ignored."""
    for pod in pods:
        # A nomination is only a hint. The pod may have been changed or deleted, which must not hold up the node.
        with suppress(kube.KubeError):
            nominate(context, pod, node)


@effect
def nominate(context: EffectContext, pod: ObjectRef, node: ObjectRef) -> None:
    """Set the pod's nominatedNodeName, so that kube-scheduler tries this node first.

    The patch does not check the pod's resourceVersion. The scheduler changes that version with every failed attempt to
    schedule the pod, and each new node triggers an attempt.

    Up to Kubernetes 1.34, other components were meant to write the field. From 1.35 on, KEP-5278 reserves it for the
    scheduler, which still follows it. If an API server ever rejects the patch, nodes register without nominations.
    """
    patch = {"metadata": {"uid": pod.uid}, "status": {"nominatedNodeName": node.name}}
    context.api.merge_patch(api_paths.status(api_paths.pods(pod.namespace, pod.name)), patch)


@effect
def lift_unregistered_taint(context: EffectContext, node: ObjectRef, action: RegisterNode) -> None:
    """Remove the unregistered taint, by setting the node's taints to exactly those of the action."""
    patch = {"metadata": {"resourceVersion": node.resource_version}, "spec": {"taints": wire.taints(action.taints)}}
    patch_node(context, node.name, patch)


def initialize_node(context: EffectContext, action: InitializeNode) -> None:
    label_initialized(context, action)
    set_condition(context, action.claim, Condition("Initialized", "True", "Initialized", str(action.reason)))


@effect
def label_initialized(context: EffectContext, action: InitializeNode) -> None:
    """Label the node as initialized. Dashboards and other tools that simulate scheduling read this label."""
    patch_node(context, action.node.name, {"metadata": {"labels": {names.INITIALIZED: "true"}}})
