"""Makes the writes to a Node and its NodeClaim, from the node's registration to the start of its disruption.

Each ``@effect`` function makes one write. The handlers in the second half of the file call them in an order that is
safe if the daemon crashes between any two. A patch with a resourceVersion raises ``Conflict`` if the object has changed
since it was read, and a later cycle then decides again.

A new node is launched for particular pods. Left alone, kube-scheduler would spread the pending pods differently from
the plan, and some would not fit. So Joinery *nominates* the pods (sets their ``status.nominatedNodeName``) before it
lets the node become schedulable. Until then, the node has the unregistered taint, or is cordoned because

* it is still *starting*, and cannot run its pods yet, or
* it is *booked*: reserved for the pods of a ProvisioningRequest.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from agent import wire
from agent.core.lifecycle.cordons import CordonRequest, CordonState, build_cordon_write, request_uncordon
from agent.core.lifecycle.nodeclaim_ready_condition import with_ready_condition
from agent.core.scheduling.pod_classification import is_reschedulable, pods_launched_for
from agent.core.scheduling.taints import UNSCHEDULABLE
from agent.core.state.cordon_annotations import CordonReason
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.watches import CLAIMS, CLASSES, NODES
from agent.kube import api_paths
from agent.kube import errors as kube
from agent.kube.cordons import cordon_patch
from agent.manifests import ParsedNodeClass
from agent.model import names
from agent.model.actions import (
    BookedNode,
    DeleteClaim,
    DisruptNode,
    InitializeNode,
    ObjectRef,
    OpenNode,
    OpenNodes,
    RecordPodEvent,
    RegisterNode,
    RelabelNode,
    SetCondition,
    UndisruptNode,
)
from agent.model.kubernetes import DISRUPTED, DISRUPTING, Condition, Node, NodeClaim, Pod, Taint
from agent.model.reasons import Reason
from agent.model.times import rfc3339

UNREGISTERED = Taint(names.UNREGISTERED_TAINT, "NoExecute")
"""The taint with which a node joins. It keeps pods off until the node has its NodePool's labels and taints."""
MAX_WRITE_ATTEMPTS = 5
"""How often to try a write to a node that conflicts with other writers, above all the kubelet."""
NOMINATION_PAUSE_SECONDS = 0.5
"""How long a booked node stays cordoned after its pods are nominated, if other pods are pending too.

kube-scheduler watches pods and nodes separately. Without a pause, it may see the uncordon before the nominations.
"""


def cached_node(context: EffectContext, reference: ObjectRef) -> Node | None:
    """Return the node from the cache, or None if it is gone or another node has taken its name."""
    node = context.cache.get(NODES, reference.name)
    return node if isinstance(node, Node) and node.meta.uid == reference.uid else None


def cached_claim(context: EffectContext, reference: ObjectRef) -> NodeClaim | None:
    """Return the NodeClaim from the cache, or None if it is gone or another one has taken its name."""
    claim = context.cache.get(CLAIMS, reference.name)
    return claim if isinstance(claim, NodeClaim) and claim.uid == reference.uid else None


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
        # The planner marks a starting node with this annotation, and ``uncordon`` removes it.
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
    return _patch_node(context, action.node.name, {"metadata": metadata, "spec": spec})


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
    _patch_node(context, node.name, patch)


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
    _patch_node(context, node.name, patch)


@effect
def end_booking(context: EffectContext, booked: BookedNode) -> None:
    """Record on the NodeClaim which pods are nominated to its node, and remove its booking if it has one."""
    pod_keys = [f"{pod.namespace}/{pod.name}" for pod in booked.pods]
    annotations = {names.BOOKED_FOR: None, names.LAUNCHED_FOR_PODS: msgspec.json.encode(pod_keys).decode()}
    patch = {"metadata": {"uid": booked.claim.uid, "annotations": annotations}}
    response = context.api.merge_patch(api_paths.node_claims(booked.claim.name), patch)
    context.cache.wrote(CLAIMS, response)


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


def set_disruption_reason(context: EffectContext, action: DisruptNode) -> None:
    """Set the NodeClaim's condition DisruptionReason.

    A conflict is retried once right away, because the node is already tainted at this point.
    """
    condition = Condition("DisruptionReason", "True", action.reason.code, str(action.reason))
    try:
        set_condition(context, action.claim, condition)
    except kube.Conflict:
        latest = context.api.get(api_paths.node_claims(action.claim.name))
        context.cache.wrote(CLAIMS, latest)
        set_condition(context, action.claim, condition)


@effect
def write_pod_event(context: EffectContext, action: RecordPodEvent) -> None:
    """Write the NodeClaim's status.lastPodEventTime, from which consolidateAfter is counted."""
    path = api_paths.status(api_paths.node_claims(action.claim.name))
    patch = {"metadata": {"uid": action.claim.uid}, "status": {"lastPodEventTime": rfc3339(action.at)}}
    response = context.api.merge_patch(path, patch)
    context.cache.wrote(CLAIMS, response)


@effect
def label_initialized(context: EffectContext, action: InitializeNode) -> None:
    """Label the node as initialized. Dashboards and other tools that simulate scheduling read this label."""
    _patch_node(context, action.node.name, {"metadata": {"labels": {names.INITIALIZED: "true"}}})


@effect
def relabel_node(context: EffectContext, action: RelabelNode) -> None:
    """Change the node's labels, and its annotations if the action has any."""
    metadata: dict[str, object] = {"uid": action.node.uid, "labels": action.labels}
    # The label of `joinery replace` starts a drain. A late write must not restart one that the user has just undone.
    if names.REPLACE_LABEL in action.labels:
        metadata["resourceVersion"] = action.node.resource_version
    if action.annotations:
        metadata["annotations"] = action.annotations
    _patch_node(context, action.node.name, {"metadata": metadata})


@effect
def relabel_claim(context: EffectContext, action: RelabelNode) -> None:
    """Apply the node's label changes to its NodeClaim."""
    assert action.claim is not None
    patch = {"metadata": {"uid": action.claim.uid, "labels": action.labels}}
    response = context.api.merge_patch(api_paths.node_claims(action.claim.name), patch)
    context.cache.wrote(CLAIMS, response)


@effect
def taint_disrupted(
    context: EffectContext, node: Node, *extra_taints: Taint, stays_in_load_balancers: bool = False
) -> None:
    """Add Karpenter's disrupted taint and the ``extra_taints`` to the node.

    The load balancer controller deregisters a node that has Karpenter's taint. So with ``stays_in_load_balancers``,
    the node gets Joinery's own taint ``DISRUPTING`` instead.
    """
    disruption_taint = DISRUPTING if stays_in_load_balancers else DISRUPTED
    new_taints = (disruption_taint, *extra_taints)
    new_keys = {taint.key for taint in new_taints}
    other_taints = tuple(taint for taint in node.undisrupted_taints if taint.key not in new_keys)
    patch = {
        "metadata": {"resourceVersion": node.meta.resource_version},
        "spec": {"taints": wire.taints((*other_taints, *new_taints))},
    }
    _patch_node(context, node.name, patch)


def _needs_disrupted_taint(node: Node, *, stays_in_load_balancers: bool) -> bool:
    if stays_in_load_balancers:
        # ``is_disrupted`` accepts either taint, so a node that has Karpenter's is never switched back to Joinery's.
        return not node.is_disrupted
    return not node.has_taint(names.DISRUPTED_TAINT)


def ensure_disrupted_taint(context: EffectContext, node: Node, *, stays_in_load_balancers: bool = False) -> None:
    """Taint the node as in ``taint_disrupted``, unless it has the taint already. Retries on conflicts."""

    def taint_if_needed(latest: Node) -> None:
        if _needs_disrupted_taint(latest, stays_in_load_balancers=stays_in_load_balancers):
            taint_disrupted(context, latest, stays_in_load_balancers=stays_in_load_balancers)

    _retry_on_conflict(context, node, taint_if_needed)


def _retry_on_conflict(context: EffectContext, node: Node, write: Callable[[Node], None]) -> None:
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


@effect
def lift_disrupted_taint(context: EffectContext, node: Node) -> None:
    """Remove the disrupted taint, Karpenter's or Joinery's, so that pods can be scheduled on the node again."""
    spec = {"taints": wire.taints(node.undisrupted_taints)}
    _patch_node(context, node.name, {"metadata": {"resourceVersion": node.meta.resource_version}, "spec": spec})


@effect
def delete_claim(context: EffectContext, claim: ObjectRef) -> None:
    """Delete the NodeClaim. Its finalizer keeps the object until the node is drained and the instance terminated."""
    with suppress(kube.NotFound):
        response = context.api.delete(api_paths.node_claims(claim.name), uid=claim.uid)
        # The response is the NodeClaim if a finalizer keeps it. Otherwise it may be a Status.
        if wire.uid(response) == claim.uid:
            context.cache.wrote(CLAIMS, response)


@effect
def date_deadline(context: EffectContext, claim: ObjectRef, deadline: datetime) -> None:
    """Annotate the NodeClaim with its drain deadline, after which PodDisruptionBudgets are ignored.

    Storing the deadline ensures that a later edit of the NodePool does not move it.
    """
    patch = {"metadata": {"uid": claim.uid, "annotations": {names.TERMINATION_TIMESTAMP: deadline.isoformat()}}}
    response = context.api.merge_patch(api_paths.node_claims(claim.name), patch)
    context.cache.wrote(CLAIMS, response)


# The handlers, which ``executor`` calls for the plan's actions.
def register_node(context: EffectContext, action: RegisterNode) -> None:
    """Register a node: sync it with its NodeClaim, nominate its pods, remove the unregistered taint, set Registered."""
    claim = context.cache.get(CLAIMS, action.claim.name)
    # This comes first, so that the node gets no pods until their traffic can pass.
    if isinstance(claim, NodeClaim) and claim.provider_id and _needs_source_dest_check_off(context, claim):
        _, _, instance_id = claim.provider_id.rpartition("/")
        turn_off_source_dest_check(context, instance_id)

    if not action.is_already_synced:
        node = sync_node(context, action)
        _nominate_all(context, action.pods, node)
        lift_unregistered_taint(context, node, action)

    condition = Condition("Registered", "True", "Registered", str(action.reason))
    set_condition(context, action.claim, condition, node_name=action.node.name)


def _needs_source_dest_check_off(context: EffectContext, claim: NodeClaim) -> bool:
    node_class = context.cache.get(CLASSES, claim.node_class)
    if not isinstance(node_class, ParsedNodeClass) or node_class.spec is None:
        return False
    return node_class.spec.source_dest_check is False


def _nominate_all(context: EffectContext, pods: Iterable[ObjectRef], node: ObjectRef) -> None:
    for pod in pods:
        # A nomination is only a hint. The pod may have been changed or deleted, which must not hold up the node.
        with suppress(kube.KubeError):
            nominate(context, pod, node)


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
        _nominate_all(context, action.pods, action.node)


def uncordon_started_node(context: EffectContext, action: OpenNode) -> None:
    """Uncordon a node that has finished starting. The executor has already called ``nominate_pods`` for it."""
    _uncordon_with_retries(context, action.node, action.claim, action.reason, is_booked=False)


def uncordon_booked_nodes(context: EffectContext, action: OpenNodes) -> None:
    """For each booked node in turn: nominate its pods, uncordon it, and end the booking on its NodeClaim."""
    for booked in action.nodes:
        # Other pending pods could take the node if kube-scheduler saw the uncordon before the nominations.
        if action.has_competing_pods and booked.pods:
            _nominate_all(context, booked.pods, booked.node)
            context.sleep(NOMINATION_PAUSE_SECONDS)
        # After a pause, this restores the nominations that kube-scheduler has dropped meanwhile.
        _nominate_all(context, booked.pods, booked.node)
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
        _retry_on_conflict(context, node, uncordon_if_ours)


def initialize_node(context: EffectContext, action: InitializeNode) -> None:
    label_initialized(context, action)
    set_condition(context, action.claim, Condition("Initialized", "True", "Initialized", str(action.reason)))


def relabel_node_and_claim(context: EffectContext, action: RelabelNode) -> None:
    relabel_node(context, action)
    if action.claim is not None:
        relabel_claim(context, action)


def disrupt_immediately(context: EffectContext, action: DisruptNode) -> None:
    """Taint the node, record the reason on its NodeClaim, and delete the NodeClaim, without waiting for replacements.

    If the node is being removed because it is unused, but a pod has arrived since the decision, the node is kept.
    """
    if action.node is not None:
        node = cached_node(context, action.node)
        if node is None:
            return
        if _needs_disrupted_taint(node, stays_in_load_balancers=action.stays_in_load_balancers):
            taint_disrupted(context, node, stays_in_load_balancers=action.stays_in_load_balancers)

        # The pods are listed only after tainting, because another one could be scheduled until then.
        is_unused = action.reason.code in {"Empty", "GangIncomplete"}
        new_pod = _unexpected_pod(context, node.name, action.expendable) if is_unused else None
        if new_pod is not None:
            _keep_node_for_pod(context, node.name, new_pod)
            return

    set_disruption_reason(context, action)
    delete_claim(context, action.claim)
    if action.deadline is not None:
        date_deadline(context, action.claim, action.deadline)


def cancel_disruption(context: EffectContext, action: UndisruptNode) -> None:
    """Remove the node's disrupted taint, and set the NodeClaim's condition DisruptionReason to False."""
    node = cached_node(context, action.node)
    if node is not None and node.is_disrupted:
        lift_disrupted_taint(context, node)

    claim = context.cache.get(CLAIMS, action.claim.name)
    if isinstance(claim, NodeClaim) and claim.is_true("DisruptionReason"):
        condition = Condition("DisruptionReason", "False", action.reason.code, str(action.reason))
        set_condition(context, action.claim, condition)


def handle_delete_claim(context: EffectContext, action: DeleteClaim) -> None:
    delete_claim(context, action.claim)


def handle_set_condition(context: EffectContext, action: SetCondition) -> None:
    set_condition(context, action.claim, action.condition)


def fetch_pods_on_node(context: EffectContext, node_name: str) -> Iterator[Pod]:
    """Yield the pods of a node, read from the API server and not from the cache."""
    for page in context.api.pages(api_paths.pods(), {"fieldSelector": f"spec.nodeName={node_name}"}):
        yield from wire.pods(page)


def _unexpected_pod(context: EffectContext, node_name: str, expendable: tuple[names.PodKey, ...]) -> Pod | None:
    """Return a pod on the node that would have to be rescheduled, or None if there is none.

    The pods named in ``expendable`` are ignored, because the decision has already taken them into account.
    """
    for pod in fetch_pods_on_node(context, node_name):
        if is_reschedulable(pod) and pod.key not in expendable:
            return pod
    return None


def _keep_node_for_pod(context: EffectContext, node_name: str, new_pod: Pod) -> None:
    """Remove the disrupted taint from a node that is no longer empty, and publish an Event that says why."""
    node = context.cache.get(NODES, node_name)
    if not isinstance(node, Node):
        return
    lift_disrupted_taint(context, node)
    message = f"pod {new_pod.key} was scheduled on node {node_name} in the meantime, so the node is not removed"
    context.events.publish("Node", node_name, Reason("DisruptionBlocked", message), uid=node.meta.uid)


def _patch_node(context: EffectContext, name: str, patch: object) -> ObjectRef:
    """Patch the node, and return a reference with its new resourceVersion. Call this only from an effect."""
    response = context.api.merge_patch(api_paths.nodes(name), patch)
    context.cache.wrote(NODES, response)
    meta = wire.node(response).meta
    return ObjectRef(name=meta.name, uid=meta.uid, resource_version=meta.resource_version)
