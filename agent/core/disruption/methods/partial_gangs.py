"""Removes the unused nodes of a gang that got only some of the nodes that it needs.

A gang is a group of pods that can only start together (a PodGroup). If EC2 delivers only some of its nodes, those cost
money and run nothing. That can happen to a pending gang (``provisioning.all_or_nothing_gangs``) and to the replacements
for a running one (``replacements``). Both modules then start a back-off for the gang, and this method removes the
nodes of gangs in back-off. The nodes have never run a pod, so disruption budgets and consolidateAfter do not apply.
"""

from collections.abc import Sequence

from agent.core import state_in_configmap
from agent.core.disruption.disrupt_actions import pods_needing_no_node
from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.nodes_awaiting_pods import pods_yet_to_move
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.scheduling.gangs import (
    GANG_INCOMPLETE,
    gang_name,
    unused_claims,
)
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model.actions import DisruptNode, object_ref
from agent.model.kubernetes import NodeClaim
from agent.model.names import PodKey, PoolName
from agent.model.reasons import Reason


class IncompleteGangMethod(DisruptionMethod):
    """Removes the unused nodes of gangs in back-off, including nodes that are still starting."""

    reason = GANG_INCOMPLETE
    waits_for_jobs = False

    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> None:
        """Return None: such a node is removed at once, so there is never a blocker to explain."""
        del cluster, candidate

    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Disrupt each unused node that was launched for a gang in back-off, unless the plan has other pods for it."""
        del candidates  # they lack the nodes that are still starting
        cluster = plan.cluster
        gang_by_pod = _pods_of_gangs_in_backoff(plan)
        if not gang_by_pod:
            return
        if state_in_configmap.STORED_STATE_BUSY_NAME in cluster.snapshot.busy:
            # The back-off is still being saved. If a crash lost it, the next process would launch the same nodes again.
            return

        moving = pods_yet_to_move(cluster)  # a replacement stays while the disruption that it serves goes on
        needed_names = {placement.node or placement.claim for placement in plan.scheduled.placements}
        needed_names.update(cluster.snapshot.busy)  # these have an action in progress
        for claim in unused_claims(cluster):
            intended_pods = pods_launched_for(claim)
            gang = next((gang_by_pod[key] for key in intended_pods if key in gang_by_pod), None)
            if gang is None:
                continue
            node = cluster.node_of(claim)
            own_names: set[str] = {claim.name} if node is None else {claim.name, node.name}
            if needed_names.isdisjoint(own_names) and moving.isdisjoint(intended_pods):
                plan.disrupt_without_simulation(_removal(cluster, claim, gang), uses_budget_of=None)


def _pods_of_gangs_in_backoff(plan: DisruptionPlanBuilder) -> dict[PodKey, str]:
    """Return the name of the gang for each pod whose gang has an active back-off."""
    snapshot = plan.cluster.snapshot
    if not backoffs.stored_in(snapshot):
        return {}
    gang_by_pod: dict[PodKey, str] = {}
    for pod in (*plan.pods_to_schedule, *plan.cluster.bound_pods):
        if not pod.gang:
            continue
        # A pending pod's gang could not start. A bound pod's gang is running, and could not be moved.
        kind = BackoffKind.GANG if pod.node_name is None else BackoffKind.GANG_REPLACEMENT
        if backoffs.find_active(snapshot, kind, gang_name(pod)):
            gang_by_pod[pod.key] = gang_name(pod)
    return gang_by_pod


def _removal(cluster: ClusterState, claim: NodeClaim, gang: str) -> DisruptNode:
    """Return the action that removes an unused NodeClaim, which may not have a node yet."""
    node = cluster.node_of(claim)
    subject = f"node {node.name}" if node is not None else f"NodeClaim {claim.name}"
    return DisruptNode(
        reason=Reason(
            GANG_INCOMPLETE,
            f"{subject} was launched for gang {gang} (pods that must start together), but is unused, because too "
            "few nodes could be launched for the whole gang",
        ),
        claim=object_ref(claim.meta),
        node=object_ref(node.meta) if node is not None else None,
        pool=claim.pool or PoolName(""),
        savings_nano_usd=price_of(cluster, claim),
        expendable=pods_needing_no_node(cluster, node.name) if node is not None else (),
    )
