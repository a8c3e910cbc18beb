"""Finds the launches and removals that the history records, by comparing each snapshot with the nodes known so far.

A removal shows only once the NodeClaim is gone, so what its record needs is saved beforehand. The stored action
"bought" means launched. A *builder* is an instance that prepares an AMI, and has no NodeClaim. A *cause* is what a
node's price is charged to, such as ``Deployment shop/cart``. *Placeholder* pods stand for spare capacity in a plan.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from agent.core.explanations.instances_without_pods import describe_test_node
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.state.cluster import ClusterState
from agent.core.state.replacement_progress import replacement_names_of
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodeClaim, Placeholder
from agent.model.names import ClaimName, PodKey
from agent.model.reasons import Reason
from agent.report.plans.plan_text import describe_pods
from agent.report.records.claim_reasons import ClaimReasons
from agent.report.records.cost_causes import CostCauses, Shares
from agent.report.status_document import (
    BUILDERS,
    TEST_NODES,
    FleetNode,
    NodeChange,
    StatusDocument,
)

_MAX_PODS_PER_LAUNCH: Final = 10
"""The most pod names that are recorded for a launched node."""


class RunningNodes:
    """The nodes and builders whose launch is recorded, and whose removal is not."""

    def __init__(self) -> None:
        self._disruption_messages: dict[str, str] = {}
        """The message of each NodeClaim's DisruptionReason condition. Another daemon may have set it."""
        self._node_names: dict[str, str] = {}
        """The names of the running nodes, by NodeClaim."""
        self._running_nodes: dict[str, NodeChange] = {}
        """The launch records of nodes that have not been removed, by NodeClaim, and of builders by instance ID."""

    def restore(self, changes: Iterable[NodeChange]) -> None:
        """Update the set of running nodes with launches and removals read from the file."""
        for change in changes:
            if change.action == "bought":
                self._running_nodes[change.node] = change
            else:
                self._running_nodes.pop(change.node, None)

    def update(
        self, snapshot: Snapshot, status: StatusDocument, reasons: ClaimReasons, causes: CostCauses
    ) -> tuple[NodeChange, ...]:
        """Return the launches and removals since the last call. ``status`` is built from the snapshot."""
        return (
            *self._record_launches(snapshot, status, reasons, causes),
            *self._record_removals(snapshot, reasons),
            *self._record_builders(snapshot, status),
        )

    def launch_shares_by_claim(self) -> dict[str, Shares]:
        """Return what each running node was launched for, by NodeClaim: the fraction of its price for each cause."""
        running_nodes = self._running_nodes.copy()  # another thread may be changing it
        return {name: launch.launched_for for name, launch in running_nodes.items()}

    def _record_launches(
        self, snapshot: Snapshot, status: StatusDocument, reasons: ClaimReasons, causes: CostCauses
    ) -> list[NodeChange]:
        """Add the NodeClaims that have got an instance to the running nodes, and return their launches."""
        new_claims = {
            claim.name: claim
            for claim in snapshot.claims
            if claim.provider_id is not None and claim.name not in self._running_nodes
        }
        launches = []
        for node in status.nodes:
            claim = new_claims.get(ClaimName(node.node_claim))
            if claim is not None:
                launch = _launch_change(snapshot, node, claim, reasons, causes)
                self._running_nodes[claim.name] = launch
                launches.append(launch)
        return launches

    def _remember_removal_details(self, snapshot: Snapshot) -> None:
        """Save what the record of a removal will need. A removal is noticed only once the NodeClaim is gone."""
        for claim in snapshot.claims:
            if claim.node_name:
                self._node_names[claim.name] = claim.node_name
            condition = claim.condition("DisruptionReason")
            if condition is not None and condition.status == "True":
                self._disruption_messages[claim.name] = condition.message

    def _record_removals(self, snapshot: Snapshot, reasons: ClaimReasons) -> list[NodeChange]:
        """Drop the NodeClaims that no longer exist from the running nodes, and return their removals."""
        self._remember_removal_details(snapshot)
        existing_claims = {claim.name for claim in snapshot.claims}
        removals = []
        for claim_name, launch in list(self._running_nodes.items()):
            if claim_name in existing_claims or launch.is_builder:
                continue
            own_reason = reasons.removal_reason_of(ClaimName(claim_name))
            condition_message = self._disruption_messages.pop(claim_name, "")
            del self._running_nodes[claim_name]
            removal = msgspec.structs.replace(
                launch,
                at=snapshot.now,
                action="removed",
                reason=_removal_reason(launch, own_reason, condition_message),
                launched_at=launch.at,
                pods=(),
                node_name=self._node_names.pop(claim_name, ""),
            )
            removals.append(removal)
        return removals

    def _record_builders(self, snapshot: Snapshot, status: StatusDocument) -> list[NodeChange]:
        """Update the running nodes with the builders that have appeared or disappeared, and return those changes."""
        if snapshot.instances is None:
            return []  # EC2 cannot be read, so a missing builder may still be running
        builders = {node.name: node for node in status.nodes if node.node_pool == BUILDERS}
        changes = []
        for instance_id, builder in builders.items():
            if instance_id not in self._running_nodes:
                launch = _builder_launch_change(snapshot, builder)
                self._running_nodes[instance_id] = launch
                changes.append(launch)
        for instance_id, launch in list(self._running_nodes.items()):
            if launch.is_builder and instance_id not in builders:
                del self._running_nodes[instance_id]
                removal = msgspec.structs.replace(
                    launch, at=snapshot.now, action="removed", reason="its bake has ended", launched_at=launch.at
                )
                changes.append(removal)
        return changes


def _launch_change(
    snapshot: Snapshot, node: FleetNode, claim: NodeClaim, reasons: ClaimReasons, causes: CostCauses
) -> NodeChange:
    """Return the record of a NodeClaim's launch."""
    launch_cause = reasons.launch_cause_of(claim.name)
    if launch_cause is not None:
        planned_reason = launch_cause.reason
        placeholders = launch_cause.placeholders
        price_shares = launch_cause.shares
    else:
        # Another process has launched the node, so this snapshot is the only source.
        planned_reason = None
        placeholders = causes.requester_by_placeholder
        price_shares = causes.launch_shares_of(claim)

    real_pods = [key for key in pods_launched_for(claim) if key not in placeholders]
    return NodeChange(
        at=claim.changed_at("Launched") or claim.meta.created_at or snapshot.now,
        action="bought",
        node=claim.name,
        node_pool=node.node_pool,
        instance_type=node.instance_type,
        capacity_type=node.capacity_type,
        price_per_hour=node.price_per_hour or 0,
        reason=_launch_reason(snapshot, claim, planned_reason, placeholders),
        pods=tuple(real_pods[:_MAX_PODS_PER_LAUNCH]),
        launched_for=price_shares,
        # The provider ID is aws:///ZONE/INSTANCE_ID.
        instance=(claim.provider_id or "").rpartition("/")[2],
        is_estimate=bool(snapshot.fallback_price_region),
    )


def _builder_launch_change(snapshot: Snapshot, builder: FleetNode) -> NodeChange:
    """Return the record of a builder's launch. A builder's name is its instance ID."""
    return NodeChange(
        at=builder.created_at or snapshot.now,
        action="bought",
        node=builder.name,
        node_pool=BUILDERS,
        instance_type=builder.instance_type,
        capacity_type=builder.capacity_type,
        price_per_hour=builder.price_per_hour or 0,
        reason=builder.reason,
        instance=builder.name,
        is_estimate=bool(snapshot.fallback_price_region),
    )


def _removal_reason(launch: NodeChange, own_reason: Reason | None, condition_message: str) -> str:
    """Return why a NodeClaim was removed: this process's reason, or else that of its DisruptionReason condition."""
    if own_reason is not None:
        return own_reason.message
    if condition_message:
        return condition_message
    return "its test has ended" if launch.node_pool == TEST_NODES else "its NodeClaim was deleted"


def _launch_reason(
    snapshot: Snapshot, claim: NodeClaim, planned_reason: Reason | None, placeholders: Mapping[PodKey, Placeholder]
) -> str:
    """Return a phrase that explains why a NodeClaim was launched.

    If ``planned_reason`` is None, as after a restart, or is only the generic "Provisioned", the phrase is inferred
    from the snapshot.
    """
    if names.ADOPTED_INSTANCE in claim.meta.annotations:
        return "adopted"
    if claim.is_test_node:
        return describe_test_node(ClusterState.of(snapshot), claim)
    if planned_reason is not None and planned_reason.code != "Provisioned":
        return planned_reason.message

    replaced_nodes = [
        other.node_name or other.name for other in snapshot.claims if claim.name in replacement_names_of(other)
    ]
    if replaced_nodes:
        return f"replaces {', '.join(replaced_nodes)}"
    if pods := pods_launched_for(claim):
        return f"for {describe_pods(pods, placeholders, 'pod')}"
    return "its NodePool has a fixed number of replicas"
