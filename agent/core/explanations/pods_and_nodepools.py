"""Explains why a pod gets a node or not, and what a NodePool may launch and disrupt, for `joinery explain`.

An explanation must not contradict what Joinery does, so everything comes from the real scheduler:

* A pod is explained by the plan for the whole cluster. To show what each NodePool could do for it, the pod is also
  scheduled alone in each pool, as if every node were full.
* A NodePool is explained by what it would launch for the smallest possible pod, and by its limits and budgets.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, Literal

import msgspec

from agent.core.disruption.separation.reporting import separated_pods
from agent.core.disruption_blockers.budget_tracker import BudgetTracker
from agent.core.draining.hand_overs.released_pods import is_released, is_separating
from agent.core.draining.memory_leaks import LEAK_BACKOFF, LIMIT_CODES, find_leaks, reason_with_leak_advice
from agent.core.lifecycle.failed_launches import launch_error_message
from agent.core.lifecycle.scheduler_disagreements.unbound_pods import scheduler_objections
from agent.core.memory_usage.effective_requests import describe_effective_request, with_used_memory
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.node_templates import group_pools_by_weight, why_unusable
from agent.core.provisioning.scheduler import schedule
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.pod_classification import find_preemptors, is_pending
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import CronWindow, is_window_open, upcoming_windows
from agent.core.state.pod_owners import workload_key
from agent.core.state.state_nodes import StateNode
from agent.model import names
from agent.model.actions import DisruptNode, Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DisruptionBudget, Meta, NodePool, Pod, Toleration
from agent.model.names import PodKey, PoolName
from agent.model.plan import Placement, Plan
from agent.model.reasons import BlockedNode, Reason, SchedulingFailure
from agent.model.resources import ZERO

_BUDGET_REASONS: Final = ("Empty", "Drifted", "Underutilized", "Unhealthy")
"""The disruption reasons that a budget can name."""
_SMALLEST_POD: Final = Pod(
    Meta("the-smallest-pod", namespace="joinery.sh"), unschedulable=True, tolerations=(Toleration(operator="Exists"),)
)
"""A pod that requests nothing and tolerates everything. A pool that has no node for it has none for any pod."""

State = Literal["Running", "Finished", "Placed", "Refused", "Waiting", "NotPending"]
"""The state of a pod, as `joinery explain` prints it.

* Running: it is on a node, and the plan does not reschedule it.
* Finished: it has succeeded or failed.
* Placed: the plan has an existing or a new node for it.
* Refused: the plan has found that it can get no node.
* Waiting: it needs a node, but the plan has not decided on it, as while pending pods are being batched.
* NotPending: it has no node, but it is not a pod for which Joinery launches one.
"""


class PoolLaunchOption(msgspec.Struct, frozen=True):
    """What one pool would launch for a pod, assuming that it is the only pool and that all nodes are full."""

    pool: PoolName
    weight: int
    launch: Launch | None = None
    reason: Reason | None = None
    """Why the pool would launch nothing."""


class PodExplanation(msgspec.Struct, frozen=True):
    """The explanation for one pod."""

    pod: PodKey
    state: State
    message: str
    """A phrase about the pod, such as "is on node a". Empty if ``placement`` or ``failure`` says everything."""
    placement: Placement | None = None
    launch: Launch | None = None
    """The launch of the pod's new node, if this plan has one."""
    failure: SchedulingFailure | None = None
    """Why the pod is unschedulable, if it is."""
    pools: tuple[PoolLaunchOption, ...] = ()
    """In the order in which pools are tried. Empty for DaemonSet pods and static pods."""
    launch_error: str = ""
    """EC2's last error message, if the pod waits for a NodeClaim that EC2 has failed to launch."""
    used_memory: str = ""
    """A phrase about the memory that Joinery plans for the pod, if that is more than it requests."""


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
    limits: tuple[tuple[str, int, int], ...]
    """For each limit: the resource, how much of it the pool's NodeClaims use, and the limit."""
    budgets: tuple[BudgetExplanation, ...]
    allowed_disruptions: tuple[tuple[str, int, str], ...]
    """For each disruption reason: its name, how many more nodes may be disrupted now, and which budget decides."""
    blocked: tuple[BlockedNode, ...]
    """Its nodes whose disruption is blocked."""
    disruptions: tuple[DisruptNode, ...]
    """The disruptions of its nodes in this plan."""
    errors: tuple[str, ...]
    """The errors in its manifest, which make the pool unusable."""
    notes: tuple[str, ...]
    """Remarks on its manifest that are not errors."""


def explain_pod(snapshot: Snapshot, plan: Plan, key: PodKey) -> PodExplanation | None:
    """Explain why the pod has or gets a node, or does not. Return None if there is no such pod.

    ``plan`` must have been made from ``snapshot``.
    """
    # Like the decision, count each pod for the memory that it really uses.
    snapshot = with_used_memory(snapshot)
    pod = next((pod for pod in snapshot.pods if pod.key == key), None)
    if pod is None:
        return None
    cluster = ClusterState.of(snapshot)
    placement = next((placement for placement in plan.placements if placement.pod == key), None)
    failure = next((failure for failure in plan.scheduling_failures if failure.pod == key), None)
    state, state_phrase = _pod_state(snapshot, pod, placement, failure)

    launch = None
    if placement is not None and placement.launch is not None:
        launch = next((launch for launch in plan.launches if launch.id == placement.launch), None)
    pool_options: tuple[PoolLaunchOption, ...] = ()
    if not pod.is_daemonset_pod and not pod.is_mirror:
        pool_options = tuple(_launch_options(cluster, plan, pod, snapshot.pools))

    return PodExplanation(
        pod=key,
        state=state,
        message=_pod_message(cluster, pod, placement, state_phrase),
        placement=placement,
        launch=launch,
        failure=failure,
        pools=pool_options,
        launch_error=launch_error_message(cluster, placement.claim) if placement is not None else "",
        used_memory=describe_effective_request(pod),
    )


def explain_pool(snapshot: Snapshot, plan: Plan, name: str) -> NodePoolExplanation | None:
    """Explain what the NodePool may launch and disrupt now. Return None if there is no such pool.

    ``plan`` must have been made from ``snapshot``.
    """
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
    [launch_option] = _launch_options(cluster, plan, _SMALLEST_POD, (pool,))
    return NodePoolExplanation(
        pool=pool.name,
        time_zone=pool.meta.annotations.get(names.TIME_ZONE, "") or "UTC",
        launch_option=launch_option,
        node_count=len(claims),
        limits=tuple((resource, used[resource], limit) for resource, limit in sorted(pool.limits.items())),
        budgets=tuple(_explain_budget(budget, pool, snapshot) for budget in pool.budgets),
        allowed_disruptions=tuple((reason, *budget_tracker.allowed(pool, reason)) for reason in _BUDGET_REASONS),
        blocked=tuple(blocked for blocked in plan.blocked if blocked.node in own_names),
        disruptions=tuple(
            action for action in plan.actions if isinstance(action, DisruptNode) and action.pool == pool.name
        ),
        errors=pool.faults,
        notes=pool.notes,
    )


def _pod_state(
    snapshot: Snapshot, pod: Pod, placement: Placement | None, failure: SchedulingFailure | None
) -> tuple[State, str]:
    """Return the pod's state and a phrase that explains it, which is "" if ``placement`` or ``failure`` does that."""
    if pod.is_finished:
        return "Finished", f"has ended ({pod.phase}) and needs no node"
    if placement is not None:
        message = f"is leaving node {pod.node_name}, which is being removed" if pod.node_name else ""
        return "Placed", message
    if failure is not None:
        return "Refused", ""
    if pod.node_name is not None:
        return "Running", f"is on node {pod.node_name}"

    if pod.is_daemonset_pod or pod.is_mirror:
        return "NotPending", f"belongs to a {pod.owner_kind}, and Joinery launches no nodes for such pods"
    if pod.meta.deleted_at is not None:
        return "NotPending", "is being deleted, so no node is launched for it"
    if not is_pending(pod):
        cause = "the scheduler has not marked the pod as unschedulable (PodScheduled is not Unschedulable)"
        return "NotPending", f"{cause}: the pod is still being scheduled, or has a scheduling gate"
    if find_preemptors(snapshot, (pod,)):
        return "NotPending", f"the scheduler is preempting other pods for it on node {pod.nominated_node}"
    return "Waiting", "no node has capacity for the pod, and Joinery plans no launch for it at the moment"


def _pod_message(cluster: ClusterState, pod: Pod, placement: Placement | None, state_phrase: str) -> str:
    """Return where the pod is, such as "is on node a", and for how long if its replicas are being separated.

    Joinery separates the replicas of a Deployment if they all run on one node. It *releases* one pod from its
    ReplicaSet, and that pod keeps serving until its replacement is ready on another node.
    """
    if placement is not None and separated_pods(cluster, (placement,)):
        return f"is moving from node {pod.node_name}, because all replicas of its Deployment run there"
    objection = scheduler_objections(cluster, (placement,)).get(pod.key) if placement is not None else None
    where = f'is not bound yet, and the scheduler last reported "{objection}"' if objection else state_phrase
    if is_released(pod) and is_separating(cluster, pod):
        return (
            f"{where} until its replacement pod is ready on another node, because all replicas of its Deployment ran "
            "on this node"
        )
    return where


def _launch_options(
    cluster: ClusterState, plan: Plan, pod: Pod, pools: Iterable[NodePool]
) -> Iterator[PoolLaunchOption]:
    """Yield what each pool would launch for this pod alone if all nodes were full, highest weight first."""
    workload = workload_key(cluster.snapshot, pod)
    has_memory_leak = workload in find_leaks(cluster.snapshot)
    leak_reason_by_pool = _leak_reasons(plan)

    pending_pod = msgspec.structs.replace(pod, node_name=None, phase="Pending", unschedulable=True)
    inputs = build_scheduling_input(cluster, (pending_pod,))
    inputs = msgspec.structs.replace(inputs, nodes=tuple(_as_full_node(state_node) for state_node in inputs.nodes))

    for pool in chain.from_iterable(group_pools_by_weight(pools)):
        option = _schedule_in_pool(inputs, pool)
        # Like the plan, do not advise higher limits or larger nodes if a memory leak would only fill them.
        reason = option.reason
        if reason is not None and has_memory_leak:
            reason = reason_with_leak_advice(reason, pool.name, workload)
        elif reason is not None:
            reason = _blame_other_workload(reason, leak_reason_by_pool.get(pool.name))
        yield msgspec.structs.replace(option, reason=reason)


def _blame_other_workload(reason: Reason, leak_reason: Reason | None) -> Reason:
    """Return ``leak_reason`` instead of ``reason`` if the pool is at a limit because another workload leaks memory."""
    # A leak reason with a ``mismatch`` says that the leaking pod suits no instance type, which affects no other pod.
    if reason.code in LIMIT_CODES and leak_reason is not None and not leak_reason.mismatch:
        return leak_reason
    return reason


def _schedule_in_pool(inputs: SchedulingInput, pool: NodePool) -> PoolLaunchOption:
    """Schedule the input's one pod with this pool alone."""
    if (unusable_reason := why_unusable(pool, inputs)) is not None:
        return PoolLaunchOption(pool.name, pool.weight, reason=unusable_reason)
    result = schedule(msgspec.structs.replace(inputs, pools=(pool,)))
    launch = result.launches[0] if result.launches else None
    pools_and_reasons = chain.from_iterable(failure.reasons for failure in result.failures)
    first_reason = next((reason for _, reason in pools_and_reasons), None)
    return PoolLaunchOption(pool.name, pool.weight, launch, first_reason)


def _leak_reasons(plan: Plan) -> dict[str, Reason]:
    """Return the reasons in which the plan blames a memory leak for an unschedulable pod, by pool name."""
    reason_by_pool: dict[str, Reason] = {}
    for failure in plan.scheduling_failures:
        reason_by_pool |= {pool: reason for pool, reason in failure.reasons if reason.code == LEAK_BACKOFF.code}
    return reason_by_pool


def _as_full_node(state_node: StateNode) -> StateNode:
    """Return copies of the node and its NodeClaim that take no pods but still count against limits.

    A launched NodeClaim counts with its ``capacity``, which is left as it is.
    """
    node = state_node.node
    if node is not None:
        node = msgspec.structs.replace(node, allocatable=ZERO)
    claim = state_node.claim
    if claim is not None:
        claim = msgspec.structs.replace(claim, allocatable=ZERO, requests=ZERO)
    return StateNode(node, claim)


def _explain_budget(budget: DisruptionBudget, pool: NodePool, snapshot: Snapshot) -> BudgetExplanation:
    time_zone = pool.meta.annotations.get(names.TIME_ZONE, "")
    return BudgetExplanation(
        budget=budget,
        is_open=is_window_open(budget, snapshot.now, time_zone),
        windows=upcoming_windows(budget, snapshot.now, time_zone) or (),
    )
