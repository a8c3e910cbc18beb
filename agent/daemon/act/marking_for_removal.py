"""Marks a node for removal, or takes the mark back. Start reading at ``disrupt_immediately``.

A node that is to be removed gets the disrupted taint, which keeps new pods away. Its NodeClaim gets the condition
DisruptionReason, and is deleted. That starts the drain, which ``terminating`` carries out.

Each ``@effect`` function makes one write, and the daemon may crash between any two. A patch with a resourceVersion
raises ``Conflict`` if the object has changed since it was read, and a later cycle then decides again.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

from agent import wire
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.act.node_writes import cached_node, patch_node, retry_on_conflict, set_condition
from agent.daemon.watches import CLAIMS, NODES
from agent.kube import api_paths
from agent.kube import errors as kube
from agent.model import names
from agent.model.actions import (
    DeleteClaim,
    DisruptNode,
    ObjectRef,
    UndisruptNode,
)
from agent.model.kubernetes import DISRUPTED, DISRUPTING, Condition, Node, NodeClaim, Pod, Taint
from agent.model.reasons import Reason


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


def _unexpected_pod(context: EffectContext, node_name: str, expendable: tuple[names.PodKey, ...]) -> Pod | None:
    """Return a pod on the node that would have to be rescheduled, or None if there is none.

    The pods named in ``expendable`` are ignored, because the decision has already taken them into account.
    """
    for pod in fetch_pods_on_node(context, node_name):
        if is_reschedulable(pod) and pod.key not in expendable:
            return pod
    return None


def fetch_pods_on_node(context: EffectContext, node_name: str) -> Iterator[Pod]:
    """Yield the pods of a node, read from the API server and not from the cache."""
    for page in context.api.pages(api_paths.pods(), {"fieldSelector": f"spec.nodeName={node_name}"}):
        yield from wire.pods(page)


def _keep_node_for_pod(context: EffectContext, node_name: str, new_pod: Pod) -> None:
    """Remove the disrupted taint from a node that is no longer empty, and publish an Event that says why."""
    node = context.cache.get(NODES, node_name)
    if not isinstance(node, Node):
        return
    lift_disrupted_taint(context, node)
    message = (
        f"the removal of node {node_name} is canceled, because pod {new_pod.key} was scheduled on the node after "
        "Joinery had found it empty. No action is needed"
    )
    context.events.publish("Node", node_name, Reason("DisruptionBlocked", message), uid=node.meta.uid)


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


def ensure_disrupted_taint(context: EffectContext, node: Node, *, stays_in_load_balancers: bool = False) -> None:
    """Taint the node as in ``taint_disrupted``, unless it has the taint already. Retries on conflicts."""

    def taint_if_needed(latest: Node) -> None:
        if _needs_disrupted_taint(latest, stays_in_load_balancers=stays_in_load_balancers):
            taint_disrupted(context, latest, stays_in_load_balancers=stays_in_load_balancers)

    retry_on_conflict(context, node, taint_if_needed)


def _needs_disrupted_taint(node: Node, *, stays_in_load_balancers: bool) -> bool:
    if stays_in_load_balancers:
        # ``is_disrupted`` accepts either taint, so a node that has Karpenter's is never switched back to Joinery's.
        return not node.is_disrupted
    return not node.has_taint(names.DISRUPTED_TAINT)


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
    patch_node(context, node.name, patch)


@effect
def lift_disrupted_taint(context: EffectContext, node: Node) -> None:
    """Remove the disrupted taint, Karpenter's or Joinery's, so that pods can be scheduled on the node again."""
    spec = {"taints": wire.taints(node.undisrupted_taints)}
    patch_node(context, node.name, {"metadata": {"resourceVersion": node.meta.resource_version}, "spec": spec})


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
