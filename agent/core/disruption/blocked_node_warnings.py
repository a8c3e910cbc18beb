"""Warns of nodes that should have gone, with what keeps them, what they have cost and the way out."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Final

from msgspec.structs import replace

from agent.core.disruption import data_at_closing
from agent.core.disruption.blocked_savings import kept_nodes, waste_by_pool, wasted_on
from agent.core.disruption.blocking_workloads import ACCEPT_DOWNTIME, EDITED, PRINT_EDITS, staying_workloads
from agent.core.disruption.methods.closed_hours import LONG_WEEKEND, Closed
from agent.core.disruption.methods.emptiness import Empty
from agent.core.disruption.methods.underutilization import Underutilized
from agent.core.disruption.plan_builder import Planning
from agent.core.disruption_blockers.blocking_rules import (
    Hold,
    HoldKind,
    first_hold,
    held_by_annotation,
    holds,
    lasting_hold,
    waits_for_other_pods,
)
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.delay_warnings import KEPT_TOO_LONG, kept_notice, may_never_end
from agent.core.draining.failing_replacement_pods import halted_moves
from agent.core.draining.workloads.downtime_causes import belongs_to_operator, edits_to_open
from agent.core.draining.workloads.suggested_edits import Edit, worded
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import budgets_of, pods_of_budget
from agent.core.state import backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import next_buying_time
from agent.core.state.leaving_nodes import REASONS, policy_of
from agent.model.commands import allow_eviction, delete_machine, protect_nodes
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.plan import Notice, Waste
from agent.model.reasons import Blocked, Reason, ReasonCode, count, monthly
from agent.model.resources import Resources
from agent.model.user_messages import shell

_MEANT: Final = frozenset({HoldKind.CONSOLIDATE_AFTER, HoldKind.POOL_BUDGET})
"""The kinds of holds by which a pool's settings keep nodes on purpose."""
_URGENT: Final = frozenset(
    {
        HoldKind.DATA,
        HoldKind.NO_CONTROLLER,
        HoldKind.TIED_REPLICAS,
        HoldKind.ANNOTATION,
        HoldKind.NO_PLACE,
        HoldKind.OVERLAP,
    }
)
"""The kinds of holds that only a person ends."""
_BUDGETS: Final = frozenset({HoldKind.POD_BUDGET, HoldKind.NODE_POD_BUDGET})
STALLED_AFTER: Final = timedelta(minutes=45)
"""A drift or an expiry that only a person can continue is told after this long, which is within the hour."""
_STARTS_WITHIN: Final = timedelta(minutes=30)
"""A pod that is not ready, and younger than this, may yet open the budget or end the shortage of its workload."""
_MOST_NAMED: Final = 5
_MOST_ADVISED: Final = 100
"""The warning of waste is written in each cycle, so it looks at the workloads of only so many nodes."""
_DEAD_AFTER: Final = timedelta(minutes=3)
"""A node that is not ready for this long is not just rebooting."""


def kept_node_warnings(planning: Planning) -> Iterator[Notice]:
    """Yield a warning for each node that has been kept for ``KEPT_TOO_LONG``, or by a pod that has run for that long.

    A node that is annotated do-not-disrupt is kept on purpose, and gets none. Some reasons are told at once, and a
    drift after ``STALLED_AFTER`` if only a person can continue it. The warnings that are not urgent quote their
    cause, and reports join them into one message for each pool. A pool's waste gets one warning too.
    """
    cluster = planning.cluster
    by_node = dict[str, list[Blocked]]()
    for entry in planning.blocked:
        by_node.setdefault(entry.node, []).append(entry)
    for candidate in planning.candidates:
        name = candidate.node.name
        blocked = by_node.get(name, [])
        sentence = _why_dead_node_stays(planning, candidate) or _why_urgent(cluster, candidate, blocked)
        if sentence:
            yield Notice("Node", name, Reason("NodeKept", sentence), uid=candidate.node.meta.uid)
        elif name not in planning.gone and not _is_told_or_meant(cluster, candidate):
            found = (find(cluster, candidate, blocked) for find in (_kept_for_long, _stalled))
            yield from islice(filter(None, found), 1)
    yield from data_at_closing.notices(cluster)
    for waste in cluster.once(waste_by_pool).values():
        if waste.is_told and (kept := kept_nodes(cluster, waste)):
            yield _waste_notice(cluster, waste, kept)


def _is_told_or_meant(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether ``local_data_tracking`` has warned of the node already, or an annotation keeps it on purpose."""
    has_unused_data = any(data.is_unused for data in cluster.local_volumes.get(candidate.node.name, ()))
    return has_unused_data or held_by_annotation(cluster, candidate) is not None


def _kept_for_long(cluster: ClusterState, candidate: Candidate, blocked: Sequence[Blocked]) -> Notice | None:
    """Return a warning if the node should have gone long ago, and is not kept on purpose; else None."""
    name = candidate.node.name
    started = min(filter(None, (pod.started_at for pod in candidate.unfinished)), default=None)
    due = _due(cluster, candidate, started)
    if due is None:
        return None
    reason, since = due
    if cluster.snapshot.now - min(since, started or since) < KEPT_TOO_LONG:
        return None
    causes = [hold.of(name, reason) for hold in holds(cluster, candidate, reason)]
    if not causes:
        # Only the plan knows of a budget that is used up, or a pod that has no place.
        causes = [entry for entry in blocked if entry.reason == reason][:1]
    causes = [cause for cause in causes if not _is_due_to_closing(cluster, candidate, cause)]
    if not causes or any(cause.kind in _MEANT for cause in causes):
        return None
    notice = kept_notice(cluster, candidate.claim, candidate.node, due, _with_way_out(cluster, candidate, causes[0]))
    return _with_last_resort(notice, reason)


def _stalled(cluster: ClusterState, candidate: Candidate, blocked: Sequence[Blocked]) -> Notice | None:
    """Return a warning if the node has drifted or expired a while ago, and only a person can free it; else None."""
    due = _overdue(cluster, candidate)
    # A closed pool buys no replacement, so the time counts from its opening.
    if due is None or cluster.snapshot.now - (next_buying_time(candidate.pool, due[1]) or due[1]) < STALLED_AFTER:
        return None
    name, (reason, since) = candidate.node.name, due
    causes = [h.of(name, reason) for h in holds(cluster, candidate, reason) if _needs_person(cluster, candidate, h)]
    # Only the plan knows of a pod that has no place.
    causes += (one for one in blocked if (one.reason, one.kind, one.until) == (reason, HoldKind.NO_PLACE, None))
    causes = [cause for cause in causes if not _is_due_to_closing(cluster, candidate, cause)]
    if not causes:
        return None
    return _notice(cluster, candidate, f"is {reason} since {since.astimezone(UTC):%Y-%m-%d %H:%M} UTC", causes[0])


def _is_due_to_closing(cluster: ClusterState, candidate: Candidate, cause: Blocked) -> bool:
    """Return whether the node's pool is closed or has just opened, and the cause is a lack of nodes or replicas.

    Returns False for a node that has been stalled for a day. Its warning would otherwise end each night.
    """
    now, pool = cluster.snapshot.now, candidate.pool
    if not any(next_buying_time(pool, time) for time in (now, now - _STARTS_WITHIN)):
        return False
    if (due := _overdue(cluster, candidate)) is not None:
        stalled_at = (next_buying_time(pool, due[1]) or due[1]) + STALLED_AFTER
        if now - stalled_at > timedelta(days=1) and not next_buying_time(pool, stalled_at):
            return False
    if cause.kind == HoldKind.POD_BUDGET:
        return waits_for_other_pods(cluster, candidate)
    return cause.kind in {HoldKind.NO_PLACE, HoldKind.NO_REPLACEMENT, HoldKind.REPLICAS}


def _needs_person(cluster: ClusterState, candidate: Candidate, hold: Hold) -> bool:
    """Return whether nothing but a person will end the hold. Work ends, and so do rollouts and moves."""
    if hold.passes or (hold.until is not None and candidate.claim.termination_grace_seconds is not None):
        return False
    if hold.kind in _BUDGETS:
        return not cluster.once(_budget_has_starting_pod, hold.blocker.partition(" ")[2])
    if hold.kind is HoldKind.REPLICAS:
        held = (replicas_of(cluster, pod.owner_uid) for pod in candidate.pods if f"Pod {pod.key}" == hold.blocker)
        short = (one for one in held if one.shortage and not _has_starting_pod(cluster, one.pods))
        return any(not _has_halted_move(cluster, one.pods) for one in short)
    return hold.kind in _URGENT or hold.kind is HoldKind.PROTECTED_POD


def _budget_has_starting_pod(cluster: ClusterState, budget_key: str) -> bool:
    return _has_starting_pod(cluster, pods_of_budget(cluster, budget_key))


def _has_starting_pod(cluster: ClusterState, pods: Iterable[Pod]) -> bool:
    """Return whether one of the pods is ending, or is new and not ready yet."""
    now = cluster.snapshot.now
    unsettled = (pod for pod in pods if not pod.is_finished and (not pod.ready or pod.meta.deleted_at is not None))
    return any(now - (pod.meta.deleted_at or pod.meta.created_at or now) < _STARTS_WITHIN for pod in unsettled)


def _has_halted_move(cluster: ClusterState, pods: Iterable[Pod]) -> bool:
    """Return whether the move of the pods' workload has halted. That has a warning of its own."""
    return any(pod.meta.uid in cluster.once(_pods_of_halted_moves) for pod in pods)


def _pods_of_halted_moves(cluster: ClusterState) -> set[str]:
    """Return the UIDs of the pods that the warnings of halted moves name."""
    return {notice.uid for _, notice in halted_moves(cluster)}


def _waste_notice(cluster: ClusterState, waste: Waste, kept: Sequence[tuple[Candidate, Hold]]) -> Notice:
    """Return the warning of a pool's waste: its sum, the remedy of each workload, and then those for the whole pool."""
    nodes = [candidate for candidate, _ in kept]
    pool = nodes[0].pool
    wasted = wasted_on(nodes, waste)
    title = f"NodePool {pool.name} wastes about {monthly(wasted)} on {count(len(kept), 'node')}"
    staying = staying_workloads(cluster, nodes[:_MOST_ADVISED])
    clauses = [title, f"its kept nodes cost {monthly(sum(node.price for node in nodes))} in all", *staying.clauses()]
    if len(nodes) > _MOST_ADVISED:
        clauses.append(f"these are the workloads of the {_MOST_ADVISED} worst nodes; to see all: `joinery cost`")
    if not EDITED.isdisjoint(staying.by_cause):
        clauses.append(f"to print the edits: `{PRINT_EDITS}`")
    # What no workload explains has a message and a command of its own, such as a volume that no pod uses.
    unexplained = (pair for pair in kept if pair[1].cause is None or pair[1].kind is HoldKind.WORK)
    for worst, hold in islice(unexplained, 1):
        clauses.append(f"node {worst.node.name} stays: {hold.message}")
    if waste.is_from_jobs:
        clauses.append("to keep such pods off large nodes, give Jobs and CI runners a tainted NodePool of their own")
    if staying.pools:
        clauses.append(f"as a last resort, {ACCEPT_DOWNTIME}: {staying.downtime_command}")
    if len(kept) > 1:
        clauses.append(f"to see each node: `joinery explain nodepool/{shell(pool.name)}`")
    clauses.append(silencing(*(candidate.node.name for candidate, _ in kept[:_MOST_NAMED])))
    reason = Reason("NodeKept", "; ".join(clauses), quoted=Reason(Underutilized.reason, title))
    return Notice("NodePool", pool.name, reason, uid=pool.meta.uid, wasted_nano_usd=wasted)


def _notice(cluster: ClusterState, candidate: Candidate, state: str, cause: Blocked) -> Notice:
    node = candidate.node
    sentence = f"node {node.name} {state}, but {_with_way_out(cluster, candidate, cause)}"
    return _with_last_resort(Notice("Node", node.name, Reason("NodeKept", sentence), uid=node.meta.uid), cause.reason)


def _with_last_resort(notice: Notice, reason: ReasonCode) -> Notice:
    """Return the notice with the way to end it. It quotes the rest, under the node's ``reason`` to go."""
    sentence = f"{notice.reason}. {silencing(notice.name)}"
    return replace(notice, reason=Reason(notice.reason.code, sentence, quoted=Reason(reason, notice.reason.message)))


def silencing(*nodes: str) -> str:
    """Return the sentence on how to keep the nodes on purpose, which ends their warnings."""
    return f"To end only this warning: {protect_nodes(*nodes)}"


def _with_way_out(cluster: ClusterState, candidate: Candidate, cause: Blocked) -> str:
    """Return the cause with what to do. Nobody has asked to remove the node, so no command destroys its data."""
    whole = first_hold(cluster, candidate, cause.reason) if cause.kind == HoldKind.DATA else None
    sentences = [whole.message if whole is not None and whole.kind is HoldKind.DATA else cause.message]
    kind, _, key = cause.blocker.partition(" ")
    namespace, _, name = key.partition("/")
    if cause.kind == HoldKind.NO_CONTROLLER:
        sentences.append(f"Delete it, or let it be evicted: {allow_eviction(namespace, name)}")
    elif cause.kind == HoldKind.POD_BUDGET and any(len(budgets_of(cluster, pod)) > 1 for pod in candidate.pods):
        sentences.append(f"Let only one budget select each pod. To list them: `kubectl get pdb -n {shell(namespace)}`")
    elif kind == "PodDisruptionBudget" and cause.kind == HoldKind.POD_BUDGET:
        named = (budget for budget in cluster.budgets.get(namespace, ()) if budget.key == key)
        sentences += (_how_to_open(cluster, budget) for budget in named)
    elif cause.kind == HoldKind.TIED_REPLICAS:
        sentences.append(f"To remove it anyway: {delete_machine('nodeclaim', candidate.claim.name)}")
    return ". ".join(sentences)


def _how_to_open(cluster: ClusterState, budget: PodDisruptionBudget) -> str:
    """Return a sentence on how to open a closed PodDisruptionBudget. An operator would undo an edit of its own."""
    if belongs_to_operator(cluster, budget):
        return f"If all its pods are ready, {Edit.INSTANCE}"
    edits = edits_to_open(cluster, budget)
    verb = "edit" if Edit.OPEN_BUDGET in edits else "describe"
    command = f"kubectl {verb} pdb -n {shell(budget.meta.namespace, budget.meta.name)}"
    return f"To let the pod go, {worded([edits])}: `{command}`"


def _why_urgent(cluster: ClusterState, candidate: Candidate, blocked: Sequence[Blocked]) -> str:
    """Return a sentence about the last of the node's ``blocked`` entries that a person should know at once, or ""."""
    for entry in reversed(blocked):
        if not _is_urgent(cluster, candidate, entry):
            continue
        ends_at = policy_of(entry.reason).ends_at
        deadline = ends_at(candidate.claim) if ends_at is not None else None
        when = ""
        if deadline is not None:
            when = f" before {deadline.astimezone(UTC):%Y-%m-%d %H:%M} UTC, when EC2 may stop it with all its pods"
        return f"node {entry.node} should go ({entry.reason}){when}, but {_with_way_out(cluster, candidate, entry)}"
    return ""


def _is_urgent(cluster: ClusterState, candidate: Candidate, blocked: Blocked) -> bool:
    """Return whether a person should know at once what keeps the node."""
    now = cluster.snapshot.now
    if blocked.reason == Closed.reason and blocked.kind in {HoldKind.POD_BUDGET, HoldKind.NO_PLACE}:
        is_long = (next_buying_time(candidate.pool, now) or now) - now > LONG_WEEKEND
        return is_long and not cluster.once(_budget_has_starting_pod, blocked.blocker.partition(" ")[2])
    policy = policy_of(blocked.reason)
    if not policy.is_told_at_once:
        return False
    if blocked.kind in _URGENT:
        return True
    if policy.ends_at is None:
        return False
    # EC2's deadline is going to override the following protections.
    if blocked.kind in _BUDGETS:
        # An operator first gets its chance to switch over.
        return backoffs.last(cluster.snapshot, backoffs.BackoffKind.SWITCHOVER, candidate.claim.name) is not None
    if blocked.kind == HoldKind.WORK:
        is_near = blocked.until is not None and blocked.until - now < KEPT_TOO_LONG
        return is_near or may_never_end(candidate.unfinished, now)
    return blocked.kind == HoldKind.PROTECTED_POD


def _why_dead_node_stays(planning: Planning, candidate: Candidate) -> str:
    """Return a sentence if the node has stopped working and its data keeps it from being replaced, else ""."""
    if candidate.node.ready == "True" or candidate.node.ready_since is None:
        return ""
    hold = lasting_hold(planning.cluster, candidate.node, is_dead=True)
    machine = planning.cluster.machine_of(candidate.claim)
    if hold is None or (machine is not None and machine.state == "stopped"):  # a stopped one has its own warning
        return ""
    planning.times.append(candidate.node.ready_since + _DEAD_AFTER)
    if planning.cluster.snapshot.now < candidate.node.ready_since + _DEAD_AFTER:
        return ""
    return f"node {candidate.node.name} is not ready. Fix its machine: it is not replaced, because {hold.message}"


def _due(cluster: ClusterState, candidate: Candidate, started: datetime | None) -> tuple[ReasonCode, datetime] | None:
    """Return why and since when the node should be gone, or None. ``started`` is when its oldest work started."""
    if (overdue := _overdue(cluster, candidate)) or candidate.idle_since is None:
        return overdue
    if Empty().why(cluster, candidate):
        return Empty.reason, candidate.idle_since
    if started is not None and candidate.pool.replicas is None and _has_only_little_work(candidate):
        return Underutilized.reason, max(started, candidate.idle_since)
    return None


def _overdue(cluster: ClusterState, candidate: Candidate) -> tuple[ReasonCode, datetime] | None:
    """Return the earlier of the node's drift and its expiry, with its time; None if neither has come."""
    times = {reason: policy.due_at(candidate.claim) for reason, policy in REASONS.items() if policy.due_at is not None}
    past = [(reason, time) for reason, time in times.items() if time is not None and time <= cluster.snapshot.now]
    return min(past, key=lambda due: due[1], default=None)


def _has_only_little_work(candidate: Candidate) -> bool:
    """Return whether the node runs nothing but work, which asks for less than a quarter of each of its resources."""
    requests = Resources.total(pod.requests for pod in candidate.unfinished)
    is_little = all(4 * amount < candidate.node.allocatable.amount(name) for name, amount in requests.items() if amount)
    return is_little and len(candidate.unfinished) == len(candidate.pods) and not candidate.headroom
