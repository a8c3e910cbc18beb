"""Decides whether each node is cordoned, and builds the one write that makes it so.

Several rules cordon nodes: a drain, a database switchover, `joinery replace` and others (see ``CordonReason``). If each
one wrote to the Node itself, it could lift another rule's cordon, or forget to lift its own. So in each cycle, a rule
only makes a *request* (a ``CordonRequest``) for the nodes that it cares about. This module picks the request that wins,
and writes the difference. Each rule is identified by its ``CordonReason``, which is called its *purpose* here, because
``reason`` is the message of a write. The *cordon annotation* (``names.CORDON_REASON``) records for which purpose the
node is cordoned, and whether the cordon is Joinery's. It follows that:

* No rule needs code to undo its cordon: a node that no rule wants cordoned is uncordoned.
* If a rule did not run in this cycle, the nodes that it has cordoned are left as they are.
* A cordon that someone else has set, such as a user or kured, is never lifted.
"""

from collections.abc import Iterator, Mapping
from datetime import datetime
from enum import IntEnum
from typing import Final, NamedTuple

from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import (
    CordonAnnotation,
    CordonReason,
    cordon_reason_of,
    cordon_time_for,
    is_cordoned_by_other,
    is_excluded_by_drain,
    read_cordon_annotation,
)
from agent.model import names
from agent.model.actions import CordonNode, ObjectRef, object_ref
from agent.model.kubernetes import DISRUPTED, DISRUPTING, Node, NodeClaim, Taint
from agent.model.reasons import Reason


class CordonState(IntEnum):
    """The state that a rule can request for a node. If one rule makes several requests, the highest value wins."""

    UNCORDONED = 0
    """The rule does not need the node cordoned."""
    UNCHANGED = 1
    """The rule cannot tell in this cycle, so nothing is written."""
    CORDONED = 2
    """The node takes no new pods, because of ``spec.unschedulable``, a taint or both."""
    EXCLUDED = 3
    """As CORDONED, and the node is also excluded from load balancers."""


class CordonRequest(NamedTuple):
    """One rule's request for one node."""

    state: CordonState
    reason: Reason = Reason("Opened", "")
    """Reported with the write."""
    by_cordon: bool = True
    """Whether CORDONED and EXCLUDED set ``spec.unschedulable``."""
    by_taint: bool = False
    """Whether they set the disruption taint. This has an effect only once the NodeClaim is being deleted."""
    evictions: tuple[ObjectRef, ...] = ()
    """Pods whose eviction is requested once after the write. Their PodDisruptionBudgets are expected to reject it."""


UNCHANGED: Final = CordonRequest(CordonState.UNCHANGED)
_PURPOSES_WITH_TIMESTAMP: Final = frozenset({CordonReason.DRAIN, CordonReason.SWITCHOVER, CordonReason.ROLLBACK})
"""The purposes for which the time of the cordon is stored in the annotation ``names.CORDONED_AT``."""

type CordonRequests = Mapping[CordonReason, Mapping[str, CordonRequest]]
"""The requests of each rule, by node name. A rule that did not run in this cycle has no entry at all.

That differs from an empty entry, which uncordons all nodes that the rule has cordoned.
"""

type _Patch = dict[str, str | None]
"""Changes to labels or annotations. A value of None removes the key."""


def request_uncordon(reason: Reason) -> CordonRequest:
    """Return the request of a rule that no longer needs the node cordoned."""
    return CordonRequest(CordonState.UNCORDONED, reason)


def plan_cordon_writes(cluster: ClusterState, requests: CordonRequests) -> Iterator[CordonNode]:
    """Yield an action for each node that is not in the state that the rules request."""
    requested_nodes: set[str] = set()
    for requests_by_node in requests.values():
        requested_nodes.update(requests_by_node)
    busy_names = set(cluster.snapshot.busy)

    for node in cluster.snapshot.nodes:
        claim = cluster.claim_of(node.name)
        if node.name not in requested_nodes and read_cordon_annotation(node, claim) is None:
            continue  # no rule wants it cordoned, and Joinery has not cordoned it
        if (claim or node).meta.name in busy_names:
            continue  # another action on it is still in progress
        purpose, request = _winning_request(node, claim, requests)
        action = build_cordon_write(node, claim, purpose, request, cluster.snapshot.now)
        if action is not None:
            yield action


def _winning_request(
    node: Node, claim: NodeClaim | None, requests: CordonRequests
) -> tuple[CordonReason, CordonRequest]:
    """Return the first request for the node that does not uncordon it, with its purpose; or else one that does."""
    current_purpose = cordon_reason_of(node, claim)
    uncordon_request = request_uncordon(Reason("Opened", f"node {node.name} no longer needs to be cordoned"))
    for purpose in CordonReason:  # the order of the enum's members is their precedence
        if purpose is current_purpose and purpose not in requests and not _is_purpose_over(node, claim, purpose):
            return purpose, UNCHANGED  # the rule that cordoned the node did not run
        request = requests.get(purpose, {}).get(node.name)
        if request is None:
            continue
        if request.state is not CordonState.UNCORDONED:
            return purpose, request
        uncordon_request = request  # its reason is more specific

    # The purpose of a request to uncordon is never written, so any will do.
    purpose = current_purpose or CordonReason.DRAIN
    if _is_too_early_to_uncordon(node, claim):
        return purpose, UNCHANGED
    return purpose, uncordon_request


def _is_purpose_over(node: Node, claim: NodeClaim | None, purpose: CordonReason) -> bool:
    """Return whether the Node or its NodeClaim shows that the cordon's purpose is over.

    A cordon whose rule did not run is normally kept. These three purposes are ended by an action and not by a request,
    so their cordons would otherwise stay forever.
    """
    match purpose:
        case CordonReason.START:
            return names.STARTUP_CORDON not in node.meta.annotations
        case CordonReason.BOOKING:
            return claim is None or names.BOOKED_FOR not in claim.meta.annotations
        case CordonReason.REPLACE:
            # The label passes the node on to the drain. In the other two cases, the command's cordon has been lifted.
            return (
                names.REPLACE_LABEL in node.meta.labels or not node.unschedulable or is_cordoned_by_other(node, claim)
            )
        case _:
            return False


def _is_too_early_to_uncordon(node: Node, claim: NodeClaim | None) -> bool:
    """Return whether the node is still starting, is waiting for its drain to begin, or lacks its NodeClaim."""
    if claim is None:
        # The finalizer shows that it should have one. A lost NodeClaim is rebuilt, and the watch may just be late.
        return names.TERMINATION_FINALIZER in node.meta.finalizers
    is_awaiting_drain = claim.is_being_removed and claim.meta.deleted_at is None
    return names.STARTUP_CORDON in node.meta.annotations or is_awaiting_drain


def is_in_requested_state(cluster: ClusterState, node: Node, request: CordonRequest) -> bool:
    """Return whether the node is already in the state that its drain requests."""
    return (
        build_cordon_write(node, cluster.claim_of(node.name), CordonReason.DRAIN, request, cluster.snapshot.now) is None
    )


def build_cordon_write(
    node: Node, claim: NodeClaim | None, purpose: CordonReason, request: CordonRequest, now: datetime
) -> CordonNode | None:
    """Return the one write that puts the node into the requested state, or None if nothing has to change.

    Code outside the cycle's plan, such as `joinery replace` and the uninstaller, also calls this.
    """
    if request.state is CordonState.UNCHANGED:
        return None
    should_block_pods = request.state is not CordonState.UNCORDONED
    has_foreign_cordon = is_cordoned_by_other(node, claim)
    should_own_cordon = should_block_pods and request.by_cordon and not has_foreign_cordon
    should_be_cordoned = should_own_cordon or has_foreign_cordon

    if should_block_pods:
        cordon_annotation: CordonAnnotation | None = CordonAnnotation(purpose, should_own_cordon)
    else:
        cordon_annotation = _annotation_after_uncordon(node)

    # From here on, ``labels``, ``annotations`` and ``taints`` are empty or None if the node needs no change to them.
    timestamp = now.isoformat(timespec="seconds")
    labels, exclusion_annotations = _load_balancer_patches(node, request, timestamp)
    desired_annotations = {
        names.LEGACY_CORDONED_FOR_RETURN: None,  # only release 0.12 wrote it
        **_cordon_time_patch(node, claim, purpose, request, timestamp),
        **exclusion_annotations,
    }
    annotations = {key: value for key, value in desired_annotations.items() if node.meta.annotations.get(key) != value}
    taints = _new_taints(node, claim, request)

    has_other_changes = bool(annotations or labels) or taints is not None
    is_annotation_current = _has_annotation(node, claim, cordon_annotation)
    if is_annotation_current and should_be_cordoned == node.unschedulable and not has_other_changes:
        return None
    annotations[names.CORDON_REASON] = cordon_annotation.text if cordon_annotation is not None else None
    return CordonNode(
        reason=request.reason,
        claim=object_ref(claim.meta) if claim is not None else None,
        node=object_ref(node.meta),
        is_cordoned=should_be_cordoned,
        labels=labels,
        annotations=annotations,
        taints=taints,
        pods=request.evictions,
    )


def _annotation_after_uncordon(node: Node) -> CordonAnnotation | None:
    """Return the cordon annotation of a node that no rule wants cordoned, or None if it should have none."""
    if names.REPLACE_LABEL not in node.meta.labels:
        return None
    # Without an annotation, a user's later cordon on this node would count as that of `joinery replace`, and be lifted.
    return CordonAnnotation(CordonReason.REPLACE, has_cordon=False)


def _has_annotation(node: Node, claim: NodeClaim | None, expected: CordonAnnotation | None) -> bool:
    """Return whether the node has this cordon annotation or, if ``expected`` is None, none at all."""
    if expected is None:
        return names.CORDON_REASON not in node.meta.annotations
    return read_cordon_annotation(node, claim) == expected


def _cordon_time_patch(
    node: Node, claim: NodeClaim | None, purpose: CordonReason, request: CordonRequest, timestamp: str
) -> _Patch:
    """Return the change to the annotation that says since when the node has been cordoned."""
    # A drain that uses the taint needs none, because the NodeClaim's conditions say when it began.
    needs_timestamp = (
        request.state is not CordonState.UNCORDONED and purpose in _PURPOSES_WITH_TIMESTAMP and not request.by_taint
    )
    if not needs_timestamp:
        return {names.CORDONED_AT: None}
    if cordon_time_for(node, claim, purpose) is None or not node.unschedulable:
        return {names.CORDONED_AT: timestamp}
    return {}


def _load_balancer_patches(node: Node, request: CordonRequest, timestamp: str) -> tuple[_Patch, _Patch]:
    """Return the changes to labels and annotations that exclude the node from load balancers, or include it again.

    The annotation ``names.EXCLUDED_AT`` marks the label as Joinery's. A label that someone else has set is left alone.
    """
    if request.state is not CordonState.EXCLUDED:
        if is_excluded_by_drain(node):
            return {names.EXCLUDE_FROM_LOAD_BALANCERS: None}, {names.EXCLUDED_AT: None}
        return {}, {}

    label_value = node.meta.labels.get(names.EXCLUDE_FROM_LOAD_BALANCERS)
    if label_value is None:
        return {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}, {names.EXCLUDED_AT: timestamp}
    if label_value == names.EXCLUDED_AS_IDLE:
        # Joinery has already excluded the node for being idle, so the time of the exclusion does not change.
        return {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}, {}
    return {}, {}


def _new_taints(node: Node, claim: NodeClaim | None, request: CordonRequest) -> tuple[Taint, ...] | None:
    """Return the node's complete new list of taints, or None if its taints do not change.

    There are two disruption taints. Karpenter's, ``DISRUPTED``, makes load balancer controllers drop the node. So a
    node that has to stay in its load balancers gets ``DISRUPTING`` instead. ``node.is_disrupted`` covers both.
    """
    if claim is None or claim.meta.deleted_at is None:
        return None  # until the NodeClaim is deleted, the taint belongs to a disruption that may still be canceled
    if request.state is CordonState.UNCORDONED or not request.by_taint:
        return node.undisrupted_taints if node.is_disrupted else None
    if request.state is CordonState.EXCLUDED:
        return None if node.has_taint(DISRUPTED.key) else (*node.undisrupted_taints, DISRUPTED)
    return None if node.is_disrupted else (*node.taints, DISRUPTING)
