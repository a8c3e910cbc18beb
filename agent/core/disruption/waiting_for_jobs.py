"""Taints nodes that will be disrupted once their Jobs have finished, so that no new pods land on them.

Some pods, such as CI runners, lose their work when they are evicted, so a disruption waits for them. If new ones kept
arriving, it would wait forever. So the node gets the taint ``joinery.sh/finishing``, with the disruption's reason as
its value. Nothing is evicted or launched in the meantime. If the reason ends, the taint is simply removed.

The same taint, with a special value, also keeps long-running pods off nodes that run only Jobs. ``job_node_taints``
chooses those nodes, and this module writes both kinds.

``disrupt`` calls this module after the disruption methods have run, because it reads the blockers that they recorded.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from agent.core.disruption.job_node_taints import nodes_to_reserve_for_jobs
from agent.core.disruption.methods.drift import DriftMethod
from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.stuck_nodes import CAPACITY_SHORTAGE_CODES
from agent.core.disruption_blockers.blocker import POOL_LEVEL_KINDS, BlockerKind
from agent.core.disruption_blockers.candidates import Candidate, finishing_reason
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.disruption_blockers.override_deadlines import blocker_override_deadline
from agent.core.disruption_blockers.switchovers import should_try_switchover
from agent.core.draining.delay_warnings import describe_unfinished_work, may_never_finish
from agent.core.provisioning.dedicated_job_nodes import has_job_node_taint
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.state.cluster import object_ref
from agent.core.state.disruption_policies import policy_of
from agent.model import names
from agent.model.actions import SetFinishing
from agent.model.kubernetes import Node, Pod
from agent.model.names import ClaimName, PoolName
from agent.model.reasons import BlockedNode, Reason, ReasonCode

_REMOVE_TAINT: Final = ""
"""The value of a ``SetFinishing`` action that removes the taint."""


class _FinishingNode(NamedTuple):
    """A node that should have the taint, and the reason for its coming disruption."""

    candidate: Candidate
    reason: ReasonCode


class _TaintChange(NamedTuple):
    value: str
    reason: Reason


def taint_and_report_finishing_nodes(
    plan: DisruptionPlanBuilder, methods: Sequence[DisruptionMethod]
) -> tuple[SetFinishing, ...]:
    """Return the actions that set or remove the taint, and rewrite ``plan.findings.blocked`` to name the awaited pods.

    Of the ``methods`` that wait for Jobs, the first that applies to a node supplies the taint's value. While Joinery is
    paused, all such taints are removed.
    """
    is_paused = plan.cluster.snapshot.configmap.paused
    waiting_methods = [method for method in methods if method.waits_for_jobs]
    # This must precede ``_report_awaited_pods``, which replaces the entries that ``_blocked_indefinitely`` reads.
    finishing = {} if is_paused else _nodes_to_taint(plan, waiting_methods)
    _report_awaited_pods(plan, finishing.values(), {method.reason for method in waiting_methods})
    reserved_for_jobs = set() if is_paused else nodes_to_reserve_for_jobs(plan)

    actions = []
    for claim, node in plan.taintable_nodes():
        if claim.name in finishing:
            change = _taint_for_disruption(node, finishing[claim.name])
        elif claim.name in reserved_for_jobs:
            change = _taint_for_jobs_only(node)
        else:
            change = _remove_taint(node)
        if change is not None:
            actions.append(SetFinishing(change.reason, object_ref(claim.meta), object_ref(node.meta), change.value))
    return tuple(actions)


def _taint_for_disruption(node: Node, finishing: _FinishingNode) -> _TaintChange | None:
    """Return the change that taints the node, or None if it is tainted already or has no pod to wait for."""
    awaited_pods = finishing.candidate.pods_to_wait_for
    if not awaited_pods or _is_tainted_for(node, finishing.reason):
        return None
    message = f"node {node.name} accepts no new pods, and {describe_unfinished_work(awaited_pods)}"
    return _TaintChange(finishing.reason, Reason(finishing.reason, message))


def _taint_for_jobs_only(node: Node) -> _TaintChange | None:
    if has_job_node_taint(node):
        return None
    reason = Reason(
        "StatusChanged", f"node {node.name} runs only Jobs, so Joinery taints the node to keep long-running pods off it"
    )
    return _TaintChange(names.FINISHING_JOBS_ONLY, reason)


def _remove_taint(node: Node) -> _TaintChange | None:
    if has_job_node_taint(node):
        return _TaintChange(_REMOVE_TAINT, Reason("StatusChanged", f"node {node.name} accepts new pods again"))
    if finishing_reason(node):
        reason = Reason(
            "DisruptionBlocked",
            f"the planned removal of node {node.name} is postponed or canceled, so the node accepts new pods again",
        )
        return _TaintChange(_REMOVE_TAINT, reason)
    return None


def _is_tainted_for(node: Node, reason: ReasonCode) -> bool:
    """Return whether the node has the taint with this reason, so that nothing has to be written."""
    # Except for consolidation, the taint's time decides which pods are awaited (``arrived_after_finishing_taint``).
    # Earlier releases did not record that time, so their taints are written again.
    lacks_time = not policy_of(reason).is_consolidation and names.FINISHING_SINCE not in node.meta.annotations
    return finishing_reason(node) == reason and not lacks_time


def _nodes_to_taint(
    plan: DisruptionPlanBuilder, methods: Sequence[DisruptionMethod]
) -> dict[ClaimName, _FinishingNode]:
    """Return the nodes that will be disrupted once their pods finish, by NodeClaim name."""
    pending_by_pool = _pods_pending_for_capacity(plan)
    blocked_indefinitely = _blocked_indefinitely(plan)
    finishing: dict[ClaimName, _FinishingNode] = {}
    tainted_counts: Counter[tuple[PoolName, ReasonCode]] = Counter()
    # Nodes that already have the taint come first, so that it does not wander from node to node.
    for candidate in sorted(_nodes_to_consider(plan, methods), key=lambda c: not c.is_finishing):
        pool = candidate.pool
        pending_pods = pending_by_pool.get(pool.name, ())
        for method in methods:
            # All nodes of a pool drift at once, so only as many are tainted for that as may be disrupted at a time.
            # For other reasons, only a budget of zero prevents the taint.
            budget_used = tainted_counts[pool.name, method.reason] if method.reason == DriftMethod.reason else 0
            if method.is_voluntary and plan.budgets.size(pool, method.reason) <= budget_used:
                continue
            # Pods for which the pool cannot launch a node need the existing nodes. Consolidation then taints none of
            # them. Other reasons skip only the nodes on which such a pod fits.
            if pending_pods and (
                policy_of(method.reason).is_consolidation or _could_take_any(plan, candidate, pending_pods)
            ):
                continue
            if _is_disrupted_later(plan, method, candidate, blocked_indefinitely):
                finishing[candidate.claim.name] = _FinishingNode(candidate, method.reason)
                tainted_counts[pool.name, method.reason] += 1
                break
    return finishing


def _blocked_indefinitely(plan: DisruptionPlanBuilder) -> set[tuple[str, ReasonCode]]:
    """Return (node name, reason) for each blocker without an end time, except those of the pool, such as a budget."""
    entries = (*plan.findings.blocked, *plan.findings.consolidation.unconsolidatable)
    return {(e.node, e.reason) for e in entries if e.until is None and e.kind not in POOL_LEVEL_KINDS}


def _pods_pending_for_capacity(plan: DisruptionPlanBuilder) -> dict[str, list[Pod]]:
    """Return the pending pods that each pool cannot launch a node for, because it lacks capacity or is static."""
    static_pools = {pool.name for pool in plan.cluster.snapshot.pools if pool.replicas is not None}
    pending_by_key = {
        pod.key: pod for pod in plan.pods_to_schedule if pod.node_name is None and pod.placeholder_for is None
    }
    pending_by_pool: defaultdict[str, list[Pod]] = defaultdict(list)
    for failure in plan.scheduled.failures:
        if failure.pod not in pending_by_key:
            continue
        for pool_name, reason in failure.reasons:
            if reason.code in CAPACITY_SHORTAGE_CODES or pool_name in static_pools:
                pending_by_pool[pool_name].append(pending_by_key[failure.pod])
    return pending_by_pool


def _could_take_any(plan: DisruptionPlanBuilder, candidate: Candidate, pods: Iterable[Pod]) -> bool:
    """Return whether one of the pods would fit on the node without the finishing taint."""
    # Only the NodeClaim's own taints count, so that the finishing taint does not flap with the node's temporary ones.
    return any(pod_fits_node(plan.cluster, pod, candidate.node, candidate.claim.taints) for pod in pods)


def _nodes_to_consider(plan: DisruptionPlanBuilder, methods: Sequence[DisruptionMethod]) -> Iterator[Candidate]:
    """Yield the nodes that have pods which must finish or already have the taint, unless this plan disrupts them."""
    for candidate in plan.candidates:
        has_work_or_taint = bool(candidate.pods_to_wait_for) or candidate.is_finishing
        if not has_work_or_taint or candidate.claim.name in plan.disrupted:
            continue
        # A node whose Job has run for days may never be removed. It is paid for anyway, so it should take new pods.
        has_endless_job = may_never_finish(candidate.pods_to_wait_for, plan.cluster.snapshot.now)
        if has_endless_job and not _has_deadline(plan, candidate, methods):
            continue
        yield candidate


def _has_deadline(plan: DisruptionPlanBuilder, candidate: Candidate, methods: Sequence[DisruptionMethod]) -> bool:
    """Return whether terminationGracePeriod or EC2's maintenance will end the wait for the node's pods."""
    for method in methods:
        deadline = blocker_override_deadline(plan.cluster, candidate, method.reason)
        if deadline and method.why_disrupt(plan.cluster, candidate):
            return True
    return False


def _is_disrupted_later(
    plan: DisruptionPlanBuilder,
    method: DisruptionMethod,
    candidate: Candidate,
    blocked_indefinitely: Collection[tuple[str, ReasonCode]],
) -> bool:
    """Return whether the method is going to disrupt this node once its pods have finished or a budget allows it."""
    cluster = plan.cluster
    if not method.why_disrupt(cluster, candidate):
        return False
    may_keep_taint = candidate.is_finishing and (candidate.node.name, method.reason) not in blocked_indefinitely

    # A PodDisruptionBudget that an operator lifts after a cordon does not count as a blocker here.
    all_blockers = find_blockers(cluster, candidate, method.reason)
    blocker = next((b for b in all_blockers if not should_try_switchover(cluster, candidate, b, method.reason)), None)
    # Only the first blocker counts, so the rules that follow ``WORK`` in ``blocking_rules.RULES`` prevent no taint.
    if blocker is not None and blocker.kind is BlockerKind.WORK:
        if not policy_of(method.reason).is_consolidation:
            return True
        # Only the consolidation search knows whether the node is worth removing, and it does not run in every cycle.
        return candidate.claim.name in plan.findings.consolidation.finishing or may_keep_taint

    # Unfinished work is not the first blocker, so no taint is added. An existing one stays if the wait will end.
    is_unblocked_soon = blocker is None or blocker.is_temporary or blocker.kind is BlockerKind.REPLICAS
    return may_keep_taint and is_unblocked_soon


def _report_awaited_pods(
    plan: DisruptionPlanBuilder, finishing: Iterable[_FinishingNode], reasons_that_wait: Collection[ReasonCode]
) -> None:
    """Replace the plan's entries about each tainted node by a single one, which names the pods that it waits for."""
    # `run_methods` has sorted `plan.findings.blocked`, so that a blocker's earliest deadline comes first.
    deadline_entries: dict[str, BlockedNode] = {}
    for entry in plan.findings.blocked:
        if entry.kind == BlockerKind.WORK and entry.until is not None:
            deadline_entries.setdefault(entry.node, entry)

    new_entries: dict[str, BlockedNode] = {}
    for candidate, reason in finishing:
        if candidate.pods_to_wait_for:
            name = candidate.node.name
            new_entries[name] = _waiting_entry(candidate, reason, deadline_entries.get(name))
    plan.findings.replace_blockers(new_entries, reasons_that_wait)


def _waiting_entry(candidate: Candidate, reason: ReasonCode, deadline_entry: BlockedNode | None) -> BlockedNode:
    """Return the plan's entry for a tainted node. ``deadline_entry`` says when the wait ends, if it has a deadline."""
    message = f"it {describe_unfinished_work(candidate.pods_to_wait_for)}; until then it accepts no new pods"
    until = None
    if deadline_entry is not None:
        until = deadline_entry.until
        deadline_name = policy_of(deadline_entry.reason).deadline_name
        message += (
            f"; because of {deadline_name}, the drain can begin anyway at {until:%Y-%m-%d %H:%M} UTC, even if pods "
            "have not finished"
        )
    return BlockedNode(
        candidate.node.name, reason, f"Pod {candidate.pods_to_wait_for[0].key}", message, until, BlockerKind.WORK
    )
