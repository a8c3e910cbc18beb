"""Says how many more nodes of a NodePool a plan may disrupt.

That is what the pool's budgets allow (``nodepool_budgets``), less the nodes that count against them already
(``budget_usage``) and those that the plan has chosen so far.

One more limit is reported as if it were a budget: consolidation pauses in all pools while an evicted pod's replacement
has not been created yet.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.budget_usage import BudgetState, ignored_states, usage_by_pool
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.nodepool_budgets import Allowance, allowed_disruptions, next_budget_change
from agent.core.draining.workloads.awaited_replacements import consolidation_paused_until
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import Urgency, policy_of
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.model.reasons import ReasonCode

_CONSOLIDATION_PAUSED: Final = Allowance(
    0,
    "consolidation waits a few minutes for an evicted pod's replacement to be scheduled, because that pod may need the "
    "free capacity on other nodes",
)


class BudgetTracker:
    """Tracks how much of each NodePool's disruption budgets is in use while one plan is being built."""

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._usage_by_pool = usage_by_pool(cluster)

    def count_disruption(self, pool: NodePool) -> None:
        """Count one more node of the pool as disrupted by this plan."""
        self._usage_by_pool[pool.name].count_by_state[BudgetState.BEING_REMOVED] += 1

    def allowed(self, pool: NodePool, reason: ReasonCode, *, is_ready: bool = True) -> Allowance:
        """Return how many more nodes of the pool may be disrupted, by its budgets and the pause of consolidation.

        ``is_ready`` says whether the node in question is Ready. It matters only for the reason Empty.
        """
        allowance = self._left_of_budgets(pool, reason, is_ready=is_ready)
        if allowance.nodes and policy_of(reason).is_consolidation and self._cluster.once(consolidation_paused_until):
            return _CONSOLIDATION_PAUSED
        return allowance

    def _left_of_budgets(self, pool: NodePool, reason: ReasonCode, *, is_ready: bool) -> Allowance:
        policy = policy_of(reason)
        usage = self._usage_by_pool[pool.name]
        ignored_count = sum(usage.count_by_state[state] for state in ignored_states(reason, is_ready=is_ready))
        used_count = usage.count_by_state.total() - ignored_count
        # The stuck node may be one of those that were ignored, and must then not be blamed.
        may_blame_stuck_node = not ignored_count and policy.urgency is not Urgency.REPAIR
        stuck_node = usage.stuck_node if may_blame_stuck_node else ""
        now = self._cluster.snapshot.now
        return allowed_disruptions(pool, policy.budget_reason, now, usage.total, used_count, stuck_node)

    def find_blocker(self, pool: NodePool, reason: ReasonCode, *, is_ready: bool = True) -> DisruptionBlocker | None:
        """Return a blocker if no more nodes are ``allowed``, else None. Its ``until`` is the budgets' next change."""
        allowance = self.allowed(pool, reason, is_ready=is_ready)
        if allowance.nodes > 0:
            return None
        until = next_budget_change(pool, self._cluster.snapshot.now)
        return DisruptionBlocker(f"NodePool {pool.name}", allowance.message, BlockerKind.POOL_BUDGET, until)

    def size(self, pool: NodePool, reason: ReasonCode) -> int:
        """Return how many nodes the pool's active budgets allow to be disrupted at once, regardless of their use."""
        now = self._cluster.snapshot.now
        total = self._usage_by_pool[pool.name].total
        return allowed_disruptions(pool, policy_of(reason).budget_reason, now, total, used_count=0).nodes

    def select_within_budgets(self, candidates: Iterable[Candidate], reason: ReasonCode) -> list[Candidate]:
        """Return as many of the candidates as each pool's budgets allow, in the given order.

        This does not use up the budgets; ``count_disruption`` does that.
        """
        selected_counts: Counter[PoolName] = Counter()
        selected = []
        for candidate in candidates:
            if selected_counts[candidate.pool.name] < self.allowed(candidate.pool, reason).nodes:
                selected_counts[candidate.pool.name] += 1
                selected.append(candidate)
        return selected


def allowance_before_plan(cluster: ClusterState, pool: NodePool, reason: ReasonCode) -> Allowance:
    """Return how many nodes of the pool may be disrupted, without counting those that the current plan adds."""
    return cluster.once(BudgetTracker).allowed(pool, reason)
