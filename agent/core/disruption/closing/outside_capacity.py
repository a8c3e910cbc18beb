"""Makes the nodes of closed NodePools take turns if their pods need the capacity outside those pools.

A *closed* pool is shut down on a schedule, such as for the night. It launches nothing, so its evicted pods are pending
until it opens, unless they fit on other nodes.

A PodDisruptionBudget (PDB) may allow a node's drain only because some of its pods can start on nodes that stay. Such a
node, the *priority node*, is drained first and alone. Otherwise kube-scheduler could give the capacity to the pods of
other nodes. A node with a deadline (from terminationGracePeriod) does not wait, because its drain ends in any case.

For example, a PDB needs 1 of 2 replicas, and both are on node A. If one fits on a node that stays, A can get priority.
"""

from collections.abc import Collection, Iterable, Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime
from typing import Final

from agent.core.disruption.closing.pending_overnight import overnight_blocker
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.override_deadlines import blocker_override_deadline
from agent.core.scheduling.eviction_rules import find_violated_pdb, pods_counted_by_pdbs
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.disruption_policies import CLOSED
from agent.model.kubernetes import Pod
from agent.model.names import NodeName

_MAX_SIMULATIONS: Final = 8
"""In one cycle, outside capacity is sought for at most this many nodes."""


class EvictionTurns:
    """Decides which nodes may be drained together.

    The caller drains ``priority_node``, if there is one. For each other node it asks ``find_blocker``, and calls
    ``add`` if it drains the node. The priority node needs no ``add``: beside it, no PDB is checked here.
    """

    def __init__(
        self, plan: DisruptionPlanBuilder, draining_nodes: Iterable[NodeName], unblocked: Sequence[Candidate]
    ) -> None:
        """Choose ``priority_node`` from ``unblocked``, the nodes to close that have no blocker yet, by simulations."""
        cluster = self._cluster = plan.cluster
        draining_pods: list[Pod] = []
        for name in sorted(draining_nodes):
            draining_pods += filter(is_reschedulable, cluster.pods_by_node.get(name, ()))
        self._evicted_by_pdb = pods_counted_by_pdbs(cluster, draining_pods)

        # If a PDB cannot spare all of these pods at once, some must start elsewhere. One drain at a time may need that.
        earlier_drains_need_capacity = find_violated_pdb(cluster, draining_pods) is not None
        self.priority_node: Final = (
            None if earlier_drains_need_capacity else _find_priority_node(plan, unblocked, self._evicted_by_pdb.keys())
        )
        # `add` never changes this, because no node but the priority node relies on outside capacity.
        self._is_capacity_taken: Final = earlier_drains_need_capacity or self.priority_node is not None

    def add(self, pods: Collection[Pod]) -> None:
        """Count the eviction of these pods against their PDBs."""
        for pdb_key, pdb_pods in pods_counted_by_pdbs(self._cluster, pods).items():
            self._evicted_by_pdb.setdefault(pdb_key, []).extend(pdb_pods)

    def find_blocker(self, candidate: Candidate) -> DisruptionBlocker | None:
        """Return a blocker if the node has to wait for the pods of other nodes, else None."""
        must_wait = self._is_capacity_taken or find_violated_pdb(self._cluster, candidate.pods, self._evicted_by_pdb)
        if not must_wait:
            return None
        if blocker_override_deadline(self._cluster, candidate, CLOSED) is not None:
            return None  # its drain ends in any case
        message = "the pods of other nodes are evicted first"
        return DisruptionBlocker(f"NodePool {candidate.pool.name}", message, kind=BlockerKind.REPLICAS)


def _find_priority_node(
    plan: DisruptionPlanBuilder, unblocked: Sequence[Candidate], pdbs_of_drains: AbstractSet[str]
) -> Candidate | None:
    """Return a node that can be removed only because some of its pods fit on nodes that stay, or None."""
    cluster = plan.cluster
    closing_names = {c.node.name for c in unblocked}
    needing_capacity = (c for c in unblocked if not _can_stay_pending(cluster, c, c.pods))
    eligible = [c for c in needing_capacity if _may_become_priority_node(plan, c, pdbs_of_drains)]
    least_disturbing_first = sorted(eligible, key=lambda c: c.disturbance)
    for candidate in least_disturbing_first[:_MAX_SIMULATIONS]:
        simulation = plan.simulate([candidate], CLOSED, excluded_targets=closing_names)
        pending_pods = [pod for pod in candidate.pods if pod.key in simulation.unschedulable_pods]
        if _can_stay_pending(cluster, candidate, pending_pods):
            return candidate
    return None


def _can_stay_pending(cluster: ClusterState, candidate: Candidate, pods: Collection[Pod]) -> bool:
    """Return whether PDBs and the EBS CSI driver can spare these pods of the node until its pool opens."""
    return overnight_blocker(cluster, candidate, pending_pods=pods) is None


def _may_become_priority_node(
    plan: DisruptionPlanBuilder, candidate: Candidate, pdbs_of_drains: AbstractSet[str]
) -> bool:
    """Return whether the node can be drained at once. Its PDBs are checked for it alone, so no drain may share one."""
    shares_pdb_with_drain = not pdbs_of_drains.isdisjoint(pods_counted_by_pdbs(plan.cluster, candidate.pods))
    if shares_pdb_with_drain or _was_tried_tonight(candidate, plan.cluster.snapshot.now):
        return False
    return plan.budgets.find_blocker(candidate.pool, CLOSED) is None


def _was_tried_tonight(candidate: Candidate, now: datetime) -> bool:
    """Return whether the node has had its one try of the night: its NodeClaim dates from the present closed hours.

    A node whose drain is canceled gets a new NodeClaim (``returning_nodes``). If the pool is closed from 20:00 to
    07:00, a NodeClaim from 20:30 counts as tried until the morning, and one from 19:00 or from last night does not.
    """
    opening_after_creation = launches_resume_at(candidate.pool, candidate.claim.meta.created_at or now)
    return opening_after_creation is not None and opening_after_creation > now
