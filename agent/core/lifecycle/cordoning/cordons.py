"""Builds the one write that puts a node into the state that a rule has requested (see ``cordon_requests``).

A request is first turned into a ``_DesiredState``, which is then compared with the Node. The *cordon annotation*
(``names.CORDON_REASON``) records the *purpose*, which is the rule that wants the cordon, and whether the cordon is
Joinery's. A cordon that someone else has set, such as a user or kured, is never lifted.

    requested state   unschedulable       cordon annotation   load balancer label   disruption taint
    UNCHANGED         (nothing is written)
    UNCORDONED        no                  none (see below)    removed               removed
    CORDONED          if wants_cordon     the purpose         removed               DISRUPTING, if wants_taint
    EXCLUDED          if wants_cordon     the purpose         set                   DISRUPTED, if wants_taint

Taints are only changed once the node's NodeClaim is deleted. An uncordoned node that has the label of `joinery replace`
keeps an annotation, with the purpose REPLACE.
"""

from collections.abc import Iterator
from datetime import datetime
from typing import Final, NamedTuple

from agent.core.lifecycle.cordoning.cordon_requests import (
    CordonRequest,
    CordonRequests,
    CordonState,
    uncordon_request_for,
    winning_request,
)
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import (
    CordonAnnotation,
    CordonReason,
    cordon_time_for,
    is_cordoned_by_other,
    is_excluded_by_drain,
    read_cordon_annotation,
)
from agent.model import names
from agent.model.actions import CordonNode, object_ref
from agent.model.kubernetes import DISRUPTED, DISRUPTING, Node, NodeClaim, Taint

_PURPOSES_WITH_TIMESTAMP: Final = frozenset({CordonReason.DRAIN, CordonReason.SWITCHOVER, CordonReason.ROLLBACK})
"""The purposes for which the time of the cordon is stored in the annotation ``names.CORDONED_AT``."""
_EXCLUDED_BY_DRAIN: Final = "karpenter"
"""The value of the label ``names.EXCLUDE_FROM_LOAD_BALANCERS`` on a node that Joinery excludes in order to drain it."""

type _Patch = dict[str, str | None]
"""Changes to labels or annotations. A value of None removes the key."""


class _DesiredState(NamedTuple):
    is_cordoned: bool
    cordon_annotation: CordonAnnotation | None
    cordoned_at: str | None = None
    """The value of the annotation ``names.CORDONED_AT``, if the node should have it."""
    is_excluded: bool = False
    """Whether Joinery should keep the node out of load balancers."""
    wants_taint: bool = False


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
        action = _plan_write(node, claim, requests, cluster.snapshot.now)
        if action is not None:
            yield action


def _plan_write(node: Node, claim: NodeClaim | None, requests: CordonRequests, now: datetime) -> CordonNode | None:
    if (winner := winning_request(node, claim, requests)) is not None:
        return build_cordon_write(node, claim, winner.purpose, winner.request, now)
    if (request := uncordon_request_for(node, claim, requests)) is not None:
        return _write_difference(node, claim, _uncordoned_state(node, claim), request, now)
    return None


def is_drain_request_applied(cluster: ClusterState, node: Node, request: CordonRequest) -> bool:
    """Return whether the node is already in the state that its drain requests."""
    claim = cluster.claim_of(node.name)
    return build_cordon_write(node, claim, CordonReason.DRAIN, request, cluster.snapshot.now) is None


def build_cordon_write(
    node: Node, claim: NodeClaim | None, purpose: CordonReason, request: CordonRequest, now: datetime
) -> CordonNode | None:
    """Return the one write that puts the node into the requested state, or None if nothing has to change.

    Code outside the cycle's plan, such as `joinery replace` and the uninstaller, also calls this.
    """
    if request.state is CordonState.UNCHANGED:
        return None
    if request.state is CordonState.UNCORDONED:
        desired = _uncordoned_state(node, claim)
    else:
        desired = _cordoned_state(node, claim, purpose, request, now)
    return _write_difference(node, claim, desired, request, now)


def _uncordoned_state(node: Node, claim: NodeClaim | None) -> _DesiredState:
    annotation = None
    if names.REPLACE_LABEL in node.meta.labels:
        # Releases up to 0.12 marked their cordon only with this label, so without an annotation, a cordon on such a
        # node may be read as Joinery's. The annotation says that it is not, so that a user's later cordon is kept.
        annotation = CordonAnnotation(CordonReason.REPLACE, is_joinerys_cordon=False)
    return _DesiredState(is_cordoned=is_cordoned_by_other(node, claim), cordon_annotation=annotation)


def _cordoned_state(
    node: Node, claim: NodeClaim | None, purpose: CordonReason, request: CordonRequest, now: datetime
) -> _DesiredState:
    has_foreign_cordon = is_cordoned_by_other(node, claim)
    # A drain that uses the taint needs no timestamp, because the NodeClaim's conditions say when it began.
    needs_timestamp = purpose in _PURPOSES_WITH_TIMESTAMP and not request.wants_taint
    return _DesiredState(
        is_cordoned=request.wants_cordon or has_foreign_cordon,
        cordon_annotation=CordonAnnotation(purpose, is_joinerys_cordon=request.wants_cordon and not has_foreign_cordon),
        cordoned_at=_cordon_timestamp(node, claim, purpose, now) if needs_timestamp else None,
        is_excluded=request.state is CordonState.EXCLUDED,
        wants_taint=request.wants_taint,
    )


def _cordon_timestamp(node: Node, claim: NodeClaim | None, purpose: CordonReason, now: datetime) -> str:
    """Return the stored time if the node is still cordoned for this purpose, and otherwise the present time."""
    if node.unschedulable and cordon_time_for(node, claim, purpose) is not None:
        return node.meta.annotations[names.CORDONED_AT]
    return now.isoformat(timespec="seconds")


def _write_difference(
    node: Node, claim: NodeClaim | None, desired: _DesiredState, request: CordonRequest, now: datetime
) -> CordonNode | None:
    """Return the write that gives the node the desired state, or None if it has that state."""
    exclusion = _exclusion_patch(node, desired, now)
    desired_annotations = {
        names.LEGACY_CORDONED_FOR_RETURN: None,  # only release 0.12 wrote it
        names.CORDONED_AT: desired.cordoned_at,
        **exclusion.annotations,
    }
    annotations = {key: value for key, value in desired_annotations.items() if node.meta.annotations.get(key) != value}
    taints = _new_taints(node, claim, desired)

    has_cordon_state = node.unschedulable == desired.is_cordoned
    has_annotation = _has_annotation(node, claim, desired.cordon_annotation)
    if has_cordon_state and has_annotation and not annotations and not exclusion.labels and taints is None:
        return None
    # Every write includes the cordon annotation, because it may remove the marks from which that was inferred.
    annotations[names.CORDON_REASON] = desired.cordon_annotation.text if desired.cordon_annotation is not None else None
    return CordonNode(
        reason=request.reason,
        claim=object_ref(claim.meta) if claim is not None else None,
        node=object_ref(node.meta),
        is_cordoned=desired.is_cordoned,
        labels=exclusion.labels,
        annotations=annotations,
        taints=taints,
        pods=request.evictions,
    )


def _has_annotation(node: Node, claim: NodeClaim | None, expected: CordonAnnotation | None) -> bool:
    """Return whether the node has this cordon annotation or, if ``expected`` is None, none at all.

    Unlike the other annotations, it is not compared as text. On a node that an old release has cordoned, it is inferred
    from other labels and annotations, and such a node needs no write.
    """
    if expected is None:
        return names.CORDON_REASON not in node.meta.annotations
    return read_cordon_annotation(node, claim) == expected


class _ExclusionPatch(NamedTuple):
    labels: _Patch
    annotations: _Patch


def _exclusion_patch(node: Node, desired: _DesiredState, now: datetime) -> _ExclusionPatch:
    """Return the changes that exclude the node from load balancers, or include it again.

    The annotation ``names.EXCLUDED_AT`` marks the label as Joinery's. A label that someone else has set is left alone.
    """
    label = names.EXCLUDE_FROM_LOAD_BALANCERS
    if desired.is_excluded and label not in node.meta.labels:
        return _ExclusionPatch({label: _EXCLUDED_BY_DRAIN}, {names.EXCLUDED_AT: now.isoformat(timespec="seconds")})
    if desired.is_excluded and node.meta.labels[label] == names.EXCLUDED_AS_IDLE:
        # Joinery has already excluded the node for being idle, so the time of the exclusion does not change.
        return _ExclusionPatch({label: _EXCLUDED_BY_DRAIN}, {})
    if not desired.is_excluded and is_excluded_by_drain(node):
        return _ExclusionPatch({label: None}, {names.EXCLUDED_AT: None})
    return _ExclusionPatch({}, {})


def _new_taints(node: Node, claim: NodeClaim | None, desired: _DesiredState) -> tuple[Taint, ...] | None:
    """Return the node's complete new list of taints, or None if its taints do not change.

    There are two disruption taints. Karpenter's, ``DISRUPTED``, makes load balancer controllers drop the node. So a
    node that has to stay in its load balancers gets ``DISRUPTING`` instead. ``node.is_disrupted`` covers both.
    """
    if claim is None or claim.meta.deleted_at is None:
        # Before deletion, the taint is set by ``daemon/act/marking_for_removal.py``, for a disruption that may
        # still be canceled.
        return None
    if not desired.wants_taint:
        return node.undisrupted_taints if node.is_disrupted else None
    if desired.is_excluded:
        return None if node.has_taint(DISRUPTED.key) else (*node.undisrupted_taints, DISRUPTED)
    return None if node.is_disrupted else (*node.taints, DISRUPTING)
