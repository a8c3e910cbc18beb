"""Keeps the node to which a pod is rolled back, and later lets it be drained again.

A *rollback* sends a pod back to its *old node*, because its replacement cannot start elsewhere. One write records the
rollback and cancels that node's drain. ``lifecycle.cordoning`` then uncordons the node, since no drain asks for the
cordon any more. The write depends on the kind of node:

* A *fixed worker*, which Joinery did not launch, loses the label by which `joinery replace` has it drained.
* A live NodeClaim is annotated with do-not-disrupt.
* A deleted NodeClaim is annotated with joinery.sh/undo. ``disruption.returning_nodes`` then gives the node a new
  NodeClaim, which inherits the record of the rollback.
"""

from collections.abc import Collection, Iterable, Mapping
from datetime import timedelta
from typing import Final, NamedTuple, Protocol

from agent.core.draining.rollbacks.phases import ROLLBACK_ANNOTATIONS, Phase, phase_of
from agent.core.draining.undoable_deletions import can_undo_deletion
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import is_cordoned_by_other
from agent.core.state.removals import disruption_of
from agent.model import names
from agent.model.actions import Action, RelabelNode, StampClaim, object_ref
from agent.model.commands import annotate
from agent.model.kubernetes import Node, NodeClaim
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import Reason

MIN_EMPTY_TIME: Final = timedelta(minutes=15)
"""How long the old node must be empty before it loses its protection. Its pod may only be restarting."""


class OldNodeOperations(Protocol):
    """The operations of a rollback that depend on the kind of node."""

    def may_cancel_drain(self) -> bool:
        """Return whether Joinery may keep the node unasked. It never overrules the user, or keeps a faulty node."""

    def cancel_drain(self, reason: Reason, annotations: Mapping[str, str]) -> Action:
        """Return the action that ends the node's drain, and adds the annotations."""

    def clean_up(self, reason: Reason, changed_claims: Collection[str]) -> Action | None:
        """Return the action that removes the ``ROLLBACK_ANNOTATIONS``, or None if the node still needs them.

        ``changed_claims`` names the NodeClaims whose nodes have gained or lost a pod in this cycle.
        """

    def retry_advice(self) -> str | None:
        """Return how the user can have the node drained again, or None if that is not known yet."""


def old_node_operations(cluster: ClusterState, node: Node) -> OldNodeOperations:
    claim = cluster.claim_of(node.name)
    return _FixedWorker(node) if claim is None else _NodeWithClaim(cluster, node, claim)


class _FixedWorker(NamedTuple):
    node: Node

    def may_cancel_drain(self) -> bool:
        if is_cordoned_by_other(self.node, None):
            return False
        replace_state = self.node.meta.labels.get(names.REPLACE_LABEL)
        if replace_state is None:
            return not self.node.unschedulable
        return replace_state != names.REPLACE_DRAINED  # that label tells the user that the instance may be terminated

    def cancel_drain(self, reason: Reason, annotations: Mapping[str, str]) -> Action:
        node = object_ref(self.node.meta)
        return RelabelNode(reason, None, node, {names.REPLACE_LABEL: None}, added_annotations=dict(annotations))

    def clean_up(self, reason: Reason, changed_claims: Collection[str]) -> Action | None:  # noqa: ARG002
        has_user_retried = names.REPLACE_LABEL in self.node.meta.labels
        if not has_user_retried:
            return None
        return RelabelNode(reason, None, object_ref(self.node.meta), removed_annotations=ROLLBACK_ANNOTATIONS)

    def retry_advice(self) -> str | None:
        return (
            f"`joinery replace {shell_quote(self.node.name)}`; "
            f"or cancel the replacement and keep the node: `joinery replace --undo {shell_quote(self.node.name)}`"
        )


class _NodeWithClaim(NamedTuple):
    cluster: ClusterState
    node: Node
    claim: NodeClaim

    def may_cancel_drain(self) -> bool:
        if is_cordoned_by_other(self.node, self.claim):
            return False
        disruption = disruption_of(self.cluster, self.claim)
        if disruption is None:
            return not self.node.unschedulable
        is_ordered_by_user = disruption.may_leave_pods_pending
        is_faulty = disruption.skips_graceful_drain or node_health.is_under_repair(self.claim)
        return can_undo_deletion(self.cluster, self.claim) and not (is_ordered_by_user or is_faulty)

    def cancel_drain(self, reason: Reason, annotations: Mapping[str, str]) -> Action:
        return StampClaim(reason, object_ref(self.claim.meta), {**annotations, self._protecting_annotation: "true"})

    def clean_up(self, reason: Reason, changed_claims: Collection[str]) -> Action | None:
        # The user retries by removing the annotation that ``cancel_drain`` has added.
        has_user_retried = self.claim.meta.annotations.get(self._protecting_annotation) != "true"
        if has_user_retried:
            return self._remove_annotations(reason, ROLLBACK_ANNOTATIONS)
        if self._is_settled() and self._is_long_empty(changed_claims):
            return self._remove_annotations(reason, (*ROLLBACK_ANNOTATIONS, self._protecting_annotation))
        return None

    def retry_advice(self) -> str | None:
        if self._is_deleted:
            return None  # the node is about to get a new NodeClaim, whose name the command needs
        return str(annotate("nodeclaim", self.claim.name, f"{names.DO_NOT_DISRUPT}-"))

    @property
    def _is_deleted(self) -> bool:
        return self.claim.meta.deleted_at is not None

    @property
    def _protecting_annotation(self) -> str:
        return names.UNDO_DELETION if self._is_deleted else names.DO_NOT_DISRUPT

    def _remove_annotations(self, reason: Reason, keys: Iterable[str]) -> Action:
        return StampClaim(reason, object_ref(self.claim.meta), dict.fromkeys(keys, ""))  # "" clears an annotation

    def _is_settled(self) -> bool:
        """Return whether no pod is on its way back to the node, and nothing is about to change its NodeClaim."""
        has_action_in_progress = self.claim.name in self.cluster.snapshot.busy
        is_returning = phase_of(self.cluster, self.node) is Phase.RETURNING
        return not (self._is_deleted or has_action_in_progress or is_returning)

    def _is_long_empty(self, changed_claims: Collection[str]) -> bool:
        """Return whether no pod has run on the node for ``MIN_EMPTY_TIME``."""
        if self.claim.name in changed_claims:
            return False  # ``last_pod_event_at`` does not show that change yet
        last_pod_event_at = self.claim.last_pod_event_at
        if last_pod_event_at is not None and self.cluster.snapshot.now - last_pod_event_at < MIN_EMPTY_TIME:
            return False
        return not any(is_reschedulable(pod) for pod in self.cluster.pods_by_node.get(self.node.name, ()))
