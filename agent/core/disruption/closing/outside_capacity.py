"""Makes the nodes of closed NodePools take turns if their pods need the capacity outside those pools.

A *closed* pool is shut down on a schedule, such as for the night. It launches nothing, so its evicted pods are pending
until it opens, unless they fit on other nodes.

A PodDisruptionBudget (PDB) may allow a node's drain only because some of its pods can start on nodes that stay. Such a
node, the *priority node*, is drained first and alone. Otherwise kube-scheduler could give the capacity to the pods of
other nodes. A node with a deadline (from terminationGracePeriod) does not wait, because its drain ends in any case.
"""

from collections.abc import Collection, Iterable, Sequence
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
"""In one cycle, outside capacity is sought for at most this many nodes, smallest pod requests first."""


class OngoingEvictions:
    """Tracks the pods that are about to be evicted anywhere in the cluster."""

    def __init__(self, cluster: ClusterState, draining_nodes: Iterable[NodeName]) -> None:
        self._cluster = cluster
        pods: list[Pod] = []
        for name in sorted(draining_nodes):
            pods += filter(is_reschedulable, cluster.pods_by_node.get(name, ()))

        self.drains_need_outside_capacity: Final = find_violated_pdb(cluster, pods) is not None
        """Whether a PDB cannot spare all pods of the ``draining_nodes`` at once, so that some must start elsewhere."""
        self.pods_by_pdb: dict[str, list[Pod]] = {}
        """The pods whose eviction counts against a PDB, by the PDB's key."""
        self.add(pods)

    def add(self, pods: Collection[Pod]) -> None:
        """Count these pods against their PDBs."""
        for pdb_key, pdb_pods in pods_counted_by_pdbs(self._cluster, pods).items():
            self.pods_by_pdb.setdefault(pdb_key, []).extend(pdb_pods)

    def find_blocker(self, candidate: Candidate, *, has_priority_node: bool) -> DisruptionBlocker | None:
        """Return a blocker if the node has to wait for the pods of other nodes, else None."""
        conflicts_with_others = (
            has_priority_node
            or self.drains_need_outside_capacity
            or find_violated_pdb(self._cluster, candidate.pods, self.pods_by_pdb) is not None
        )
        if conflicts_with_others and blocker_override_deadline(self._cluster, candidate, CLOSED) is None:
            message = "the pods of other nodes are evicted first"
            return DisruptionBlocker(f"NodePool {candidate.pool.name}", message, kind=BlockerKind.REPLICAS)
        return None


def find_priority_node(
    plan: DisruptionPlanBuilder, unblocked: Sequence[Candidate], evictions: OngoingEvictions
) -> Candidate | None:
    """Return a node that can be removed only because some of its pods fit on nodes that stay, or None."""
    if evictions.drains_need_outside_capacity:
        return None  # only one node at a time may depend on it
    cluster = plan.cluster
    closing_names = {c.node.name for c in unblocked}
    needing_capacity = (c for c in unblocked if not _can_stay_pending(cluster, c, c.pods))
    eligible = [c for c in needing_capacity if _may_become_priority_node(plan, c, evictions)]
    for candidate in sorted(eligible, key=lambda c: c.disturbance)[:_MAX_SIMULATIONS]:
        simulation = plan.simulate([candidate], CLOSED, excluded_targets=closing_names)
        pending_pods = [pod for pod in candidate.pods if pod.key in simulation.unschedulable_pods]
        if _can_stay_pending(cluster, candidate, pending_pods):
            return candidate
    return None


def _can_stay_pending(cluster: ClusterState, candidate: Candidate, pods: Collection[Pod]) -> bool:
    return overnight_blocker(cluster, candidate, pending_pods=pods) is None


def _may_become_priority_node(plan: DisruptionPlanBuilder, candidate: Candidate, evictions: OngoingEvictions) -> bool:
    own_pdbs = pods_counted_by_pdbs(plan.cluster, candidate.pods)
    shares_pdb_with_drain = not evictions.pods_by_pdb.keys().isdisjoint(own_pdbs)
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
