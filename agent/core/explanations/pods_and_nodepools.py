"""Explains why a pod is placed or refused, and what a NodePool may launch and disrupt.

All answers come from the real scheduler. A pod is explained by the plan of the whole cluster, and by scheduling it
alone in each pool as if every node were full. A pool is explained by what it would launch for the smallest pod.
"""

from collections.abc import Iterable
from typing import Final, Literal

import msgspec

from agent.core.disruption.replica_separation import separated_pods
from agent.core.disruption_blockers.nodepool_budgets import BudgetUse
from agent.core.draining.memory_leaks import CAPS, LEAK, leaks, naming_leak
from agent.core.draining.single_replica_hand_over import is_released, is_separating
from agent.core.lifecycle.scheduler_disagreements import scheduler_objections
from agent.core.memory_usage.effective_requests import use_and_request, with_used_memory
from agent.core.provisioning.limits import Usage
from agent.core.provisioning.node_templates import by_weight, why_unusable
from agent.core.provisioning.provisioner import scheduling_input
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.pod_classification import is_pending, preempting
from agent.core.state.cluster import ClusterState, StateNode
from agent.core.state.cron_windows import Window, window_open, windows
from agent.core.state.pod_owners import workload_key
from agent.model import names
from agent.model.actions import DisruptNode, Launch
from agent.model.kubernetes import Budget, Meta, NodePool, Pod, Toleration
from agent.model.names import PodKey, PoolName
from agent.model.plan import Placement, Plan, Snapshot
from agent.model.reasons import Blocked, Reason, Refusal
from agent.model.resources import ZERO

REASONS: Final = ("Empty", "Drifted", "Underutilized", "Unhealthy")
"""The disruption reasons that a budget can name."""
SMALLEST: Final = Pod(
    Meta("the-smallest-pod", namespace="joinery.sh"), unschedulable=True, tolerations=(Toleration(operator="Exists"),)
)
"""A pod that requests nothing and tolerates everything: a pool that has no node for it has none at all."""
State = Literal["Running", "Finished", "Placed", "Refused", "Waiting", "NotPending"]


class PoolAnswer(msgspec.Struct, frozen=True):
    """What one pool would launch for a pod, assuming that it is the only pool and that all nodes are full."""

    pool: PoolName
    weight: int
    launch: Launch | None = None
    reason: Reason | None = None
    """Why it would buy nothing."""


class PodExplained(msgspec.Struct, frozen=True):
    """Why one pod is running, placed, refused or waiting."""

    pod: PodKey
    state: State
    sentence: str
    """The explanation, or the empty string if the placement or the refusal says everything."""
    placement: Placement | None = None
    launch: Launch | None = None
    """What is to be bought for it."""
    refusal: Refusal | None = None
    pools: tuple[PoolAnswer, ...] = ()
    """In the order in which pools are asked."""
    launch_error: str = ""
    """EC2's last error message, if the pod waits for a NodeClaim that EC2 refused to launch."""
    used_memory: str = ""
    """A clause on the memory that it counts for, if that is more than it requests."""


class BudgetExplained(msgspec.Struct, frozen=True):
    """One disruption budget."""

    budget: Budget
    is_open: bool | None
    """Whether the budget applies now. None if its schedule or time zone is invalid, which blocks all disruption."""
    windows: tuple[Window, ...] = ()
    """The current and the next periods in which the budget applies. Empty if it always applies."""

    @property
    def overlaps(self) -> bool:
        """Whether the schedule fires again before a window has closed, or just as it closes."""
        return any(window.hits > 1 for window in self.windows)


class PoolExplained(msgspec.Struct, frozen=True):
    """What one NodePool may launch and disrupt now."""

    pool: PoolName
    time_zone: str
    answer: PoolAnswer
    """For the smallest of pods."""
    nodes: int
    """The number of its NodeClaims."""
    limits: tuple[tuple[str, int, int], ...]
    """Resource, what its claims use of it, and the limit."""
    budgets: tuple[BudgetExplained, ...]
    allowed: tuple[tuple[str, int, str], ...]
    """Per reason: how many more nodes may go now, and the sentence that says which budget decides."""
    blocked: tuple[Blocked, ...]
    """Its nodes whose disruption is blocked."""
    going: tuple[DisruptNode, ...]
    """The disruptions of its nodes in this plan."""
    faults: tuple[str, ...]
    notes: tuple[str, ...]


def explain_pod(snapshot: Snapshot, plan: Plan, key: PodKey) -> PodExplained | None:
    """Explain why the pod is running, placed, refused or waiting. Return None if there is no such pod.

    ``plan`` must have been made from ``snapshot``.
    """
    snapshot = with_used_memory(snapshot)
    pod = next((p for p in snapshot.pods if p.key == key), None)
    if pod is None:
        return None
    cluster = ClusterState.of(snapshot)
    placement = next((p for p in plan.placements if p.pod == key), None)
    refusal = next((r for r in plan.refusals if r.pod == key), None)
    state, sentence = _state(snapshot, pod, placement, refusal)
    if placement is not None and (words := scheduler_objections(cluster, (placement,)).get(key)):
        sentence = f'is not bound yet, and the scheduler last said "{words}"'
    if placement is not None and separated_pods(cluster, (placement,)):
        sentence = f"is moving from node {pod.node_name}, because all replicas of its Deployment run there"
    elif is_released(pod) and is_separating(cluster, pod):
        sentence += " until its replacement serves on another node, because all its replicas ran on this one"
    launch = placement.launch if placement is not None else None
    return PodExplained(
        key,
        state,
        sentence,
        placement,
        next((one for one in plan.launches if one.id == launch), None) if launch is not None else None,
        refusal,
        tuple(_pool_answers(cluster, plan, pod, snapshot.pools)) if not (pod.is_daemon or pod.is_mirror) else (),
        cluster.launch_error(placement.claim) if placement is not None else "",
        use_and_request(pod),
    )


def explain_pool(snapshot: Snapshot, plan: Plan, name: str) -> PoolExplained | None:
    """Explain what the NodePool may launch and disrupt now. Return None if there is no such pool.

    ``plan`` must have been made from ``snapshot``.
    """
    pool = next((p for p in snapshot.pools if p.name == name), None)
    if pool is None:
        return None
    cluster = ClusterState.of(snapshot)
    claims = [claim for claim in snapshot.claims if claim.pool == pool.name]
    nodes = {claim.name for claim in claims} | {n.name for claim in claims if (n := cluster.node_of(claim)) is not None}
    budgets = BudgetUse(cluster)
    used = Usage.of(scheduling_input(cluster, ())).used[pool.name]
    return PoolExplained(
        pool=pool.name,
        time_zone=pool.meta.annotations.get(names.TIME_ZONE, "") or "UTC",
        answer=next(iter(_pool_answers(cluster, plan, SMALLEST, (pool,)))),
        nodes=len(claims),
        limits=tuple((resource, used[resource], limit) for resource, limit in sorted(pool.limits.items())),
        budgets=tuple(_explain_budget(budget, pool, snapshot) for budget in pool.budgets),
        allowed=tuple((reason, *budgets.allowed(pool, reason)) for reason in REASONS),
        blocked=tuple(b for b in plan.blocked if b.node in nodes),
        going=tuple(a for a in plan.actions if isinstance(a, DisruptNode) and a.pool == pool.name),
        faults=pool.faults,
        notes=pool.notes,
    )


def _state(snapshot: Snapshot, pod: Pod, placement: Placement | None, refusal: Refusal | None) -> tuple[State, str]:
    """Return the pod's state, such as Running or Refused, and a phrase that explains it.

    The phrase is empty if ``placement`` or ``refusal`` already holds the explanation.
    """
    if pod.is_finished:
        return "Finished", f"has ended ({pod.phase}) and needs no node"
    if placement is not None:
        return "Placed", f"is leaving node {pod.node_name}, which is being removed" if pod.node_name else ""
    if refusal is not None:
        return "Refused", ""
    if pod.node_name is not None:
        return "Running", f"is on node {pod.node_name}"
    if pod.is_daemon or pod.is_mirror:
        return "NotPending", f"belongs to a {pod.owner_kind}, for whose pods no nodes are bought"
    if pod.meta.deleted_at is not None:
        return "NotPending", "is being deleted, so no node is bought for it"
    if is_pending(pod) and preempting(snapshot, (pod,)):
        return "NotPending", f"the scheduler is making room for it on node {pod.nominated_node} by preemption"
    if not is_pending(pod):
        sentence = "the scheduler has not reported that it finds no node for it (PodScheduled is not Unschedulable)"
        return "NotPending", f"{sentence}: it is being scheduled, or has a scheduling gate"
    return "Waiting", "no launch is planned at the moment, and no node has room for it"


def _pool_answers(cluster: ClusterState, plan: Plan, pod: Pod, pools: Iterable[NodePool]) -> Iterable[PoolAnswer]:
    """Yield what each pool would launch for this pod alone if all nodes were full, highest weight first.

    If a pool would launch nothing, its answer gives the reason. Like the plan, it advises no more room for a leak.
    """
    workload = workload_key(cluster.snapshot, pod)
    is_leak = workload in leaks(cluster.snapshot)
    of_leaks = {pool: why for refusal in plan.refusals for pool, why in refusal.reasons if why.code == LEAK.code}
    alone = msgspec.structs.replace(pod, node_name=None, phase="Pending", unschedulable=True)
    everything = scheduling_input(cluster, (alone,))
    inputs = msgspec.structs.replace(everything, nodes=tuple(map(_without_room, everything.nodes)))
    for pool in (pool for group in by_weight(pools) for pool in group):
        reason = why_unusable(pool, inputs)
        launch = None
        if reason is None:
            result = schedule(msgspec.structs.replace(inputs, pools=(pool,)))
            launch = next(iter(result.launches), None)
            reason = next((why for refusal in result.refusals for _, why in refusal.reasons), None)
        if reason is not None and is_leak:
            reason = naming_leak(reason, pool.name, workload)
        elif reason is not None and reason.code in CAPS and (named := of_leaks.get(pool.name)) and not named.mismatch:
            reason = named
        yield PoolAnswer(pool.name, pool.weight, launch, reason)


def _without_room(pair: StateNode) -> StateNode:
    """Return copies of the node and its claim that take no pods but still count against limits."""
    node = msgspec.structs.replace(pair.node, allocatable=ZERO) if pair.node is not None else None
    claim = pair.claim
    if claim is not None:
        claim = msgspec.structs.replace(claim, allocatable=ZERO, requests=ZERO)
    return StateNode(node, claim)


def _explain_budget(budget: Budget, pool: NodePool, snapshot: Snapshot) -> BudgetExplained:
    zone = pool.meta.annotations.get(names.TIME_ZONE, "")
    return BudgetExplained(budget, window_open(budget, snapshot.now, zone), windows(budget, snapshot.now, zone) or ())
