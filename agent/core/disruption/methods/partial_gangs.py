"""Gives back the nodes of a gang that got only some of the nodes that it needs.

That happens to a pending gang (``provisioning.all_or_nothing_gangs``) and to the replacements for a running one
(``replacement_queue``). Both record a pause for the gang. The nodes have never run a pod, so neither budgets nor
consolidateAfter keep them.
"""

from collections.abc import Sequence

from agent.core import state_in_configmap
from agent.core.disruption.methods.method import Method
from agent.core.disruption.plan_builder import Planning, moving_pods, needing_no_node
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.scheduling.gangs import (
    INCOMPLETE,
    gang_name,
    unused_claims,
)
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pod_classification import promised_pods
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind
from agent.core.state.cluster import ClusterState, target
from agent.model.actions import DisruptNode
from agent.model.kubernetes import NodeClaim
from agent.model.names import PodKey, PoolName
from agent.model.reasons import Reason


class GangIncomplete(Method):
    """Gives back the unused nodes of paused gangs, including those that are still starting."""

    reason = INCOMPLETE

    def why(self, cluster: ClusterState, candidate: Candidate) -> None:
        """Return None: such a node goes at once, so there is never a hold to explain."""
        del cluster, candidate

    def disrupt(self, planning: Planning, candidates: Sequence[Candidate]) -> None:
        """Disrupt each unused node that was bought for a paused gang, unless the plan has other pods for it.

        Waits while the pause is being written. Otherwise a crash could lose the pause, and the next process would buy
        the same nodes again at once.
        """
        del candidates
        cluster = planning.cluster
        paused = _paused_pods(planning)
        if not paused or state_in_configmap.OBJECT in cluster.snapshot.busy:
            return
        moving = moving_pods(cluster)
        kept = {place.node or place.claim for place in planning.result.placements} | {*cluster.snapshot.busy}
        for claim in unused_claims(cluster):
            pods = promised_pods(claim)
            node = cluster.node_of(claim)
            names = {claim.name, node.name if node is not None else claim.name}
            gang = next((paused[key] for key in pods if key in paused), None)
            if gang is not None and kept.isdisjoint(names) and moving.isdisjoint(pods):
                planning.actions.append(_give_back(cluster, claim, gang))
                planning.gone |= names


def _paused_pods(planning: Planning) -> dict[PodKey, str]:
    """Return the pods of paused gangs, each with the name of its gang."""
    snapshot = planning.cluster.snapshot
    if not backoffs.stored(snapshot):
        return {}
    paused = dict[PodKey, str]()
    for pod in (*planning.pods, *planning.cluster.bound):
        if not pod.gang:
            continue
        kind = BackoffKind.GANG if pod.node_name is None else BackoffKind.GANG_REPLACEMENT
        if backoffs.active(snapshot, kind, gang_name(pod)):
            paused[pod.key] = gang_name(pod)
    return paused


def _give_back(cluster: ClusterState, claim: NodeClaim, gang: str) -> DisruptNode:
    """Return the action that removes an unused node, because the gang that it was bought for cannot start."""
    node = cluster.node_of(claim)
    name = f"node {node.name}" if node is not None else f"NodeClaim {claim.name}"
    return DisruptNode(
        reason=Reason(INCOMPLETE, f"{name} was bought for gang {gang}, which cannot start on the nodes that it got"),
        claim=target(claim.meta),
        node=target(node.meta) if node is not None else None,
        pool=claim.pool or PoolName(""),
        savings_nano_usd=price_of(cluster, claim),
        expendable=needing_no_node(cluster, node.name) if node is not None else (),
    )
