"""Explains what a NodePool may launch and disrupt now, for `joinery explain`.

An explanation must not contradict what Joinery does, so it comes from the code that decides: what the scheduler would
launch for the smallest possible pod, and how much of the pool's limits and budgets is left.
"""

from typing import Final, NamedTuple

import msgspec

from agent.core.disruption_blockers.budget_tracker import BudgetTracker
from agent.core.explanations.launch_options import PoolLaunchOption, launch_options
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import CronWindow, is_window_open, upcoming_windows
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DisruptionBudget, Meta, NodePool, Pod, Toleration
from agent.model.names import PoolName
from agent.model.plan import Plan
from agent.model.reasons import BlockedNode, ReasonCode

_BUDGET_REASONS: Final = ("Empty", "Drifted", "Underutilized", "Unhealthy")
"""The disruption reasons that a budget can name."""
_SMALLEST_POD: Final = Pod(
    Meta("the-smallest-pod", namespace="joinery.sh"), unschedulable=True, tolerations=(Toleration(operator="Exists"),)
)
"""A pod that requests nothing and tolerates everything. A pool that has no node for it has none for any pod."""


class LimitUsage(NamedTuple):
    """One of a NodePool's limits, and how much of it the pool's NodeClaims use."""

    resource: str
    used: int
    limit: int


class AllowedDisruptions(NamedTuple):
    """How many more of a NodePool's nodes may be disrupted now for one reason."""

    reason: str
    node_count: int
    message: str
    """Says which budget decides."""


class BudgetExplanation(msgspec.Struct, frozen=True):
    """One disruption budget of a NodePool, and when it applies."""

    budget: DisruptionBudget
    is_open: bool | None
    """Whether the budget applies now. None if its schedule or time zone is invalid, which blocks all disruption."""
    windows: tuple[CronWindow, ...] = ()
    """The current and the next periods in which the budget applies. Empty if it always applies."""

    @property
    def overlaps(self) -> bool:
        """Whether the schedule fires again before a window has closed, or just as it closes."""
        return any(window.hit_count > 1 for window in self.windows)


class NodePoolExplanation(msgspec.Struct, frozen=True):
    """What one NodePool may launch and disrupt now."""

    pool: PoolName
    time_zone: str
    """The time zone of the pool's schedules."""
    launch_option: PoolLaunchOption
    """What the pool would launch for the smallest possible pod."""
    node_count: int
    """The number of its NodeClaims."""
    limits: tuple[LimitUsage, ...]
    budgets: tuple[BudgetExplanation, ...]
    allowed_disruptions: tuple[AllowedDisruptions, ...]
    blocked: tuple[BlockedNode, ...]
    """Its nodes whose disruption is blocked."""
    disruptions: tuple[DisruptNode, ...]
    """The disruptions of its nodes in this plan."""
    errors: tuple[str, ...]
    """The errors in its manifest, which make the pool unusable."""
    notes: tuple[str, ...]
    """Remarks on its manifest that are not errors."""


def explain_pool(snapshot: Snapshot, plan: Plan, name: str) -> NodePoolExplanation | None:
    """Explain what the NodePool may launch and disrupt now. Return None if there is no such pool.

    ``plan`` must have been made from ``snapshot``.
    """
    snapshot = with_used_memory(snapshot)  # a new node needs capacity for what the DaemonSets really use
    pool = next((pool for pool in snapshot.pools if pool.name == name), None)
    if pool is None:
        return None
    cluster = ClusterState.of(snapshot)
    claims = [claim for claim in snapshot.claims if claim.pool == pool.name]
    # The plan refers to a blocked node by the name of its Node or of its NodeClaim.
    own_names: set[str] = {claim.name for claim in claims}
    for claim in claims:
        if (node := cluster.node_of(claim)) is not None:
            own_names.add(node.name)

    budget_tracker = BudgetTracker(cluster)
    used = LimitTracker.of(build_scheduling_input(cluster, ())).usage_of(pool.name)
    [launch_option] = launch_options(cluster, plan, _SMALLEST_POD, (pool,))
    return NodePoolExplanation(
        pool=pool.name,
        time_zone=pool.meta.annotations.get(names.TIME_ZONE, "") or "UTC",
        launch_option=launch_option,
        node_count=len(claims),
        limits=tuple(LimitUsage(resource, used[resource], limit) for resource, limit in sorted(pool.limits.items())),
        budgets=tuple(_explain_budget(budget, pool, snapshot) for budget in pool.budgets),
        allowed_disruptions=tuple(_allowed_disruptions(budget_tracker, pool, reason) for reason in _BUDGET_REASONS),
        blocked=tuple(blocked for blocked in plan.blocked if blocked.node in own_names),
        disruptions=tuple(
            action for action in plan.actions if isinstance(action, DisruptNode) and action.pool == pool.name
        ),
        errors=pool.faults,
        notes=pool.notes,
    )


def _allowed_disruptions(budget_tracker: BudgetTracker, pool: NodePool, reason: ReasonCode) -> AllowedDisruptions:
    allowance = budget_tracker.allowed(pool, reason)
    return AllowedDisruptions(reason, allowance.nodes, allowance.message)


def _explain_budget(budget: DisruptionBudget, pool: NodePool, snapshot: Snapshot) -> BudgetExplanation:
    time_zone = pool.meta.annotations.get(names.TIME_ZONE, "")
    return BudgetExplanation(
        budget=budget,
        is_open=is_window_open(budget, snapshot.now, time_zone),
        windows=upcoming_windows(budget, snapshot.now, time_zone) or (),
    )
