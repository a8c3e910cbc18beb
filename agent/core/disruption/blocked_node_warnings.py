"""Warns about nodes whose disruption is blocked, with the cause and what the user can do about it.

Most blockers end by themselves, so a warning for each would be noise. A node gets at most one warning, the first of:

1. *Dead:* it is not ready, and its data prevents its replacement. Reported after ``_DEAD_AFTER``.
2. *Urgent:* for example, EC2's maintenance is coming, and only the user can unblock the node. Reported at once.
3. *Long blocked:* it has been due for removal for ``BLOCKED_TOO_LONG`` (two days), or its Job ``may_never_finish``.
4. *Stalled:* it has drifted or expired, and only the user can unblock it. Reported after ``_STALLED_AFTER``.

Each NodePool also gets one warning if blocked consolidation wastes much money (``blocked_savings``). A *closed* pool is
one that runs no nodes at certain hours, by the annotation ``joinery.sh/closed``.

A blocker comes in two forms. ``find_blockers`` yields a ``DisruptionBlocker`` for each rule that protects the node.
``plan.blocked`` has a ``BlockedNode`` for what stopped a disruption method in this cycle, which may also be a budget or
a lack of capacity. The former's ``source`` is the latter's ``blocker``: the responsible object, "Kind namespace/name".

Reports parse these warnings: all node and waste warnings have the code NodeKept, and only those that are not urgent
(3, 4 and the waste) have a ``Reason.quoted``.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.disruption import data_at_closing
from agent.core.disruption.blocked_savings import find_wasteful_nodes, reported_waste_per_hour, waste_by_pool
from agent.core.disruption.blocking_workloads import (
    ACCEPT_DOWNTIME,
    CAUSES_WITH_PRINTED_EDITS,
    PRINT_EDITS_COMMAND,
    find_blocking_workloads,
)
from agent.core.disruption.methods.closed_hours import LONG_WEEKEND, ClosedHoursMethod
from agent.core.disruption.methods.emptiness import EmptinessMethod
from agent.core.disruption.methods.underutilization import UnderutilizationMethod
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.blocking_rules import find_blockers, find_data_blocker, find_first_blocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_rules import blocked_by_annotation
from agent.core.disruption_blockers.switchovers import has_pdb_with_unready_pods
from agent.core.draining.delay_warnings import BLOCKED_TOO_LONG, blocked_node_warning, may_never_finish
from agent.core.draining.failing_replacement_pods import stalled_move_warnings
from agent.core.draining.workloads.downtime_causes import belongs_to_operator, edits_to_unblock_pdb
from agent.core.draining.workloads.suggested_edits import SuggestedEdit, format_fixes
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import find_pdbs_of, pods_selected_by_pdb
from agent.core.state import backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.node_disruptions import POLICIES_BY_REASON, policy_of
from agent.model.commands import allow_eviction, delete_node_command, protect_nodes
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.plan import BlockedSavings, Notice
from agent.model.reasons import BlockedNode, Reason, ReasonCode, format_monthly_price, pluralize
from agent.model.resources import Resources
from agent.model.user_messages import shell_quote

_INTENDED_KINDS: Final = frozenset({BlockerKind.CONSOLIDATE_AFTER, BlockerKind.POOL_BUDGET})
"""The kinds of blockers that the user has configured on the pool on purpose."""
_KINDS_NEEDING_USER: Final = frozenset(
    {
        BlockerKind.DATA,
        BlockerKind.NO_CONTROLLER,
        BlockerKind.TIED_REPLICAS,
        BlockerKind.ANNOTATION,
        BlockerKind.NO_TARGET_NODE,
        BlockerKind.OVERLAP,
    }
)
"""The kinds of blockers that never end by themselves."""
_PDB_KINDS: Final = frozenset({BlockerKind.PDB, BlockerKind.NODE_POD_PDB})

_DEAD_AFTER: Final = timedelta(minutes=3)
"""A node that is not ready for this long is not just rebooting."""
_STALLED_AFTER: Final = timedelta(minutes=45)
"""The manual promises a warning within the hour."""
_POD_STARTUP_TIME: Final = timedelta(minutes=30)
"""An unready pod that is younger than this is *unsettled*: it may still become ready, and so end a blocker.

It is also how long a pool counts as just opened.
"""
_MAX_NODES_IN_COMMAND: Final = 5
_MAX_NODES_ANALYZED: Final = 100
"""The waste warning is rebuilt in every cycle, so it analyzes the workloads of only this many nodes."""


class _Due(NamedTuple):
    """Why a node should be removed, and since when."""

    reason: ReasonCode
    since: datetime


class _DeadNode(NamedTuple):
    """A node that has stopped working, and whose data prevents its replacement."""

    data_blocker: DisruptionBlocker
    warn_at: datetime


def blocked_node_warnings(plan: DisruptionPlanBuilder) -> Iterator[Notice]:
    """Yield the warnings about blocked nodes, about data in closed pools, and about each pool's waste.

    Also requests a cycle for when the warning about a dead node is due.
    """
    cluster = plan.cluster
    blocked_by_node: dict[str, list[BlockedNode]] = {}
    for entry in plan.blocked:
        blocked_by_node.setdefault(entry.node, []).append(entry)
    for candidate in plan.candidates:
        dead_node = _dead_node(cluster, candidate)
        if dead_node is not None:
            plan.recheck_times.append(dead_node.warn_at)
        if warning := _node_warning(plan, candidate, dead_node, blocked_by_node.get(candidate.node.name, [])):
            yield warning

    yield from data_at_closing.data_warnings(cluster)
    for waste in cluster.once(waste_by_pool).values():
        if waste.is_reported and (blocked_nodes := find_wasteful_nodes(cluster, waste)):
            yield _waste_warning(cluster, waste, blocked_nodes)


def _node_warning(
    plan: DisruptionPlanBuilder, candidate: Candidate, dead_node: _DeadNode | None, blocked: Sequence[BlockedNode]
) -> Notice | None:
    """Return the node's most serious warning, or None. ``blocked`` are the plan's entries for this node."""
    cluster = plan.cluster
    node = candidate.node
    if dead_node is not None and dead_node.warn_at <= cluster.snapshot.now:
        cause = dead_node.data_blocker.message
        message = f"node {node.name} is not ready. Fix its instance: the node is not replaced, because {cause}"
    else:
        message = _urgent_message(cluster, candidate, blocked)
    if message:
        return Notice("Node", node.name, Reason("NodeKept", message), uid=node.meta.uid)

    if node.name in plan.disrupted:
        return None
    if any(volume.is_unused for volume in cluster.local_volumes.get(node.name, ())):
        return None  # `local_data_tracking` warns about it
    if blocked_by_annotation(cluster, candidate) is not None:
        return None  # the user keeps it on purpose
    return _long_blocked_warning(cluster, candidate, blocked) or _stalled_warning(cluster, candidate, blocked)


def _dead_node(cluster: ClusterState, candidate: Candidate) -> _DeadNode | None:
    node = candidate.node
    if node.ready == "True" or node.ready_since is None:
        return None
    blocker = find_data_blocker(cluster, node, is_dead=True)
    instance = cluster.instance_of_claim(candidate.claim)
    is_stopped = instance is not None and instance.state == "stopped"
    if blocker is None or is_stopped:  # a stopped instance has its own warning
        return None
    return _DeadNode(blocker, warn_at=node.ready_since + _DEAD_AFTER)


def _urgent_message(cluster: ClusterState, candidate: Candidate, blocked: Sequence[BlockedNode]) -> str:
    """Return a message about the last of the node's ``blocked`` entries that is urgent, or "" if none is."""
    for entry in reversed(blocked):
        if not _is_urgent(cluster, candidate, entry):
            continue
        find_ec2_deadline = policy_of(entry.reason).ec2_deadline
        deadline = find_ec2_deadline(candidate.claim) if find_ec2_deadline is not None else None
        when = ""
        if deadline is not None:
            when = f" before {deadline.astimezone(UTC):%Y-%m-%d %H:%M} UTC, when EC2 may stop it with all its pods"
        cause = _describe_with_fix(cluster, candidate, entry)
        return f"node {entry.node} should be removed ({entry.reason}){when}, but {cause}"
    return ""


def _is_urgent(cluster: ClusterState, candidate: Candidate, entry: BlockedNode) -> bool:
    """Return whether the user should know about this blocker at once."""
    now = cluster.snapshot.now
    if entry.reason == ClosedHoursMethod.reason and entry.kind in {BlockerKind.PDB, BlockerKind.NO_TARGET_NODE}:
        # The node runs until its pool opens again. That is only worth a warning if the pool is closed for long.
        opens_at = launches_resume_at(candidate.pool, now) or now
        return opens_at - now > LONG_WEEKEND and not cluster.once(_pdb_has_unsettled_pod, _key_of(entry.blocker))

    policy = policy_of(entry.reason)
    if not policy.warns_immediately:
        return False  # drift, expiration and consolidation can wait; EC2's maintenance, for example, cannot
    if entry.kind in _KINDS_NEEDING_USER:
        return True
    has_ec2_deadline = policy.ec2_deadline is not None
    if not has_ec2_deadline:
        return False

    # EC2's deadline is going to override the following protections.
    if entry.kind in _PDB_KINDS:
        # A database operator first gets its chance to switch over. A back-off shows that this has failed.
        return backoffs.find_last(cluster.snapshot, backoffs.BackoffKind.SWITCHOVER, candidate.claim.name) is not None
    if entry.kind == BlockerKind.WORK:
        is_deadline_near = entry.until is not None and entry.until - now < BLOCKED_TOO_LONG
        return is_deadline_near or may_never_finish(candidate.pods_to_wait_for, now)
    return entry.kind == BlockerKind.PROTECTED_POD


def _long_blocked_warning(cluster: ClusterState, candidate: Candidate, blocked: Sequence[BlockedNode]) -> Notice | None:
    """Return a warning if the node should have been removed long ago, and is not blocked on purpose; else None."""
    oldest_job_start = min((pod.started_at for pod in candidate.pods_to_wait_for if pod.started_at), default=None)
    due = _due_by_drift_or_expiry(cluster, candidate) or _due_by_consolidation(cluster, candidate, oldest_job_start)
    if due is None:
        return None
    blocked_since = due.since if oldest_job_start is None else min(due.since, oldest_job_start)
    if cluster.snapshot.now - blocked_since < BLOCKED_TOO_LONG:
        return None

    causes = [
        blocker.as_blocked_node(candidate.node.name, due.reason)
        for blocker in find_blockers(cluster, candidate, due.reason)
    ]
    if not causes:
        # Only the plan knows of a disruption budget that is used up, or of a pod that fits nowhere else.
        causes = [entry for entry in blocked if entry.reason == due.reason][:1]
    causes = [cause for cause in causes if not _is_caused_by_closed_hours(cluster, candidate, cause)]
    if not causes or any(cause.kind in _INTENDED_KINDS for cause in causes):
        return None
    description = _describe_with_fix(cluster, candidate, causes[0])
    return _with_silencing_advice(
        blocked_node_warning(cluster, candidate.claim, candidate.node, due, description), due.reason
    )


def _stalled_warning(cluster: ClusterState, candidate: Candidate, blocked: Sequence[BlockedNode]) -> Notice | None:
    """Return a warning if the node drifted or expired a while ago, and only the user can unblock it; else None."""
    due = _due_by_drift_or_expiry(cluster, candidate)
    if due is None or cluster.snapshot.now < _stalled_at(candidate, due):
        return None

    node = candidate.node
    causes: list[BlockedNode] = []
    for blocker in find_blockers(cluster, candidate, due.reason):
        if _needs_user_action(cluster, candidate, blocker):
            causes.append(blocker.as_blocked_node(node.name, due.reason))
    for entry in blocked:  # only the plan knows of a pod that fits nowhere else
        if entry.reason == due.reason and entry.kind == BlockerKind.NO_TARGET_NODE and entry.until is None:
            causes.append(entry)
    causes = [cause for cause in causes if not _is_caused_by_closed_hours(cluster, candidate, cause)]
    if not causes:
        return None

    state = f"has been {due.reason} since {due.since.astimezone(UTC):%Y-%m-%d %H:%M} UTC"
    message = f"node {node.name} {state}, but {_describe_with_fix(cluster, candidate, causes[0])}"
    return _with_silencing_advice(Notice("Node", node.name, Reason("NodeKept", message), uid=node.meta.uid), due.reason)


def _stalled_at(candidate: Candidate, due: _Due) -> datetime:
    """Return when a drifted or expired node counts as stalled."""
    # A closed pool launches no replacement, so the time counts from its opening.
    return (launches_resume_at(candidate.pool, due.since) or due.since) + _STALLED_AFTER


def _due_by_drift_or_expiry(cluster: ClusterState, candidate: Candidate) -> _Due | None:
    """Return the earlier of the node's drift and its expiry, or None if neither has happened."""
    past: list[_Due] = []
    for reason, policy in POLICIES_BY_REASON.items():  # only Drifted and Expired have a `grace_period_start`
        since = policy.grace_period_start(candidate.claim) if policy.grace_period_start is not None else None
        if since is not None and since <= cluster.snapshot.now:
            past.append(_Due(reason, since))
    return min(past, key=lambda due: due.since, default=None)


def _due_by_consolidation(
    cluster: ClusterState, candidate: Candidate, oldest_job_start: datetime | None
) -> _Due | None:
    """Return since when the node has been empty, or has run only small Jobs. None if it has not."""
    if candidate.idle_since is None:
        return None
    if EmptinessMethod().why_disrupt(cluster, candidate):
        return _Due(EmptinessMethod.reason, candidate.idle_since)
    is_static_pool = candidate.pool.replicas is not None
    if oldest_job_start is not None and not is_static_pool and _runs_only_small_jobs(candidate):
        return _Due(UnderutilizationMethod.reason, max(oldest_job_start, candidate.idle_since))
    return None


def _runs_only_small_jobs(candidate: Candidate) -> bool:
    """Return whether the node has only pods that must finish, and they request under a quarter of each resource."""
    if len(candidate.pods_to_wait_for) != len(candidate.pods) or candidate.headroom:
        return False
    requests = Resources.total(pod.requests for pod in candidate.pods_to_wait_for)
    return all(4 * amount < candidate.node.allocatable.amount(name) for name, amount in requests.items() if amount)


def _is_caused_by_closed_hours(cluster: ClusterState, candidate: Candidate, cause: BlockedNode) -> bool:
    """Return whether the node's pool is closed or has just opened, and the cause is a lack of nodes or replicas.

    Such a lack is expected then, and gets no warning. ``launches_resume_at`` is None for a pool that is open.
    """
    now = cluster.snapshot.now
    pool = candidate.pool
    is_or_was_closed = launches_resume_at(pool, now) or launches_resume_at(pool, now - _POD_STARTUP_TIME)
    if not is_or_was_closed:
        return False

    due = _due_by_drift_or_expiry(cluster, candidate)
    if due is not None:
        stalled_at = _stalled_at(candidate, due)
        is_stalled_for_a_day = now - stalled_at > timedelta(days=1)
        if is_stalled_for_a_day and not launches_resume_at(pool, stalled_at):
            # It stalled while the pool was open. Its warning must not end each night, and be sent again each morning.
            return False

    if cause.kind == BlockerKind.PDB:
        return has_pdb_with_unready_pods(cluster, candidate)
    return cause.kind in {BlockerKind.NO_TARGET_NODE, BlockerKind.NO_REPLACEMENT, BlockerKind.REPLICAS}


def _needs_user_action(cluster: ClusterState, candidate: Candidate, blocker: DisruptionBlocker) -> bool:
    """Return whether only a user can end the blocker. Jobs, rollouts and other drains end by themselves."""
    ends_at_grace_period = blocker.until is not None and candidate.claim.termination_grace_seconds is not None
    if blocker.is_temporary or ends_at_grace_period:
        return False
    if blocker.kind in _PDB_KINDS:
        return not cluster.once(_pdb_has_unsettled_pod, _key_of(blocker.source))
    if blocker.kind is BlockerKind.REPLICAS:
        # This relies on the blocker having its source written as "Pod namespace/name".
        blocking_pods = (pod for pod in candidate.pods if f"Pod {pod.key}" == blocker.source)
        return any(_lacks_replicas_indefinitely(cluster, pod) for pod in blocking_pods)
    return blocker.kind in _KINDS_NEEDING_USER or blocker.kind is BlockerKind.PROTECTED_POD


def _lacks_replicas_indefinitely(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod's workload is short of ready replicas, with no recovery in sight and no other warning."""
    replicas = replicas_of(cluster, pod.owner_uid)
    if not replicas.shortage_message or _has_unsettled_pod(cluster, replicas.pods):
        return False
    return not any(replica.meta.uid in cluster.once(_pods_with_replacement_warning) for replica in replicas.pods)


def _pods_with_replacement_warning(cluster: ClusterState) -> set[str]:
    """Return the UIDs of the pods that have their own warning, because an evicted pod's replacement is not ready."""
    return {warning.uid for _, warning in stalled_move_warnings(cluster)}


def _key_of(blocking_object: str) -> str:
    """Return the ``namespace/name`` of an object that is written as ``Kind namespace/name``."""
    _kind, _, key = blocking_object.partition(" ")
    return key


def _pdb_has_unsettled_pod(cluster: ClusterState, pdb_key: str) -> bool:
    return _has_unsettled_pod(cluster, pods_selected_by_pdb(cluster, pdb_key))


def _has_unsettled_pod(cluster: ClusterState, pods: Iterable[Pod]) -> bool:
    """Return whether one of the pods has recently begun to terminate, or is new and not ready yet."""
    now = cluster.snapshot.now
    for pod in pods:
        is_serving = pod.ready and pod.meta.deleted_at is None
        if pod.is_finished or is_serving:
            continue
        changed_at = pod.meta.deleted_at or pod.meta.created_at or now
        if now - changed_at < _POD_STARTUP_TIME:
            return True
    return False


def _describe_with_fix(cluster: ClusterState, candidate: Candidate, cause: BlockedNode) -> str:
    """Return the cause's message with a fix. Never suggest destroying data: no user has asked to remove the node."""
    sentences = [cause.message]
    if cause.kind == BlockerKind.DATA:
        # `find_first_blocker` also names any further blocker, so that the user does not give up data in vain.
        detailed = find_first_blocker(cluster, candidate, cause.reason)
        if detailed is not None and detailed.kind is BlockerKind.DATA:
            sentences = [detailed.message]

    object_kind, _, key = cause.blocker.partition(" ")
    namespace, _, name = key.partition("/")
    if cause.kind == BlockerKind.NO_CONTROLLER:
        sentences.append(f"Delete the pod, or allow its eviction: {allow_eviction(namespace, name)}")
    elif cause.kind == BlockerKind.PDB and any(len(find_pdbs_of(cluster, pod)) > 1 for pod in candidate.pods):
        # The Eviction API rejects every pod that more than one PodDisruptionBudget selects.
        sentences.append(
            "Select each pod with only one PodDisruptionBudget. To list them: "
            f"`kubectl get pdb -n {shell_quote(namespace)}`"
        )
    elif cause.kind == BlockerKind.PDB and object_kind == "PodDisruptionBudget":
        sentences += [_pdb_fix(cluster, pdb) for pdb in cluster.pdbs_by_namespace.get(namespace, ()) if pdb.key == key]
    elif cause.kind == BlockerKind.TIED_REPLICAS:
        sentences.append(f"To remove it anyway: {delete_node_command('nodeclaim', candidate.claim.name)}")
    return ". ".join(sentences)


def _pdb_fix(cluster: ClusterState, pdb: PodDisruptionBudget) -> str:
    """Return a sentence on how to make the PodDisruptionBudget allow an eviction."""
    if belongs_to_operator(cluster, pdb):  # the operator would undo an edit
        return f"If all its pods are ready, {SuggestedEdit.ADD_DATABASE_INSTANCE}"
    edits = edits_to_unblock_pdb(cluster, pdb)
    verb = "edit" if SuggestedEdit.RELAX_PDB in edits else "describe"
    command = f"kubectl {verb} pdb -n {shell_quote(pdb.meta.namespace, pdb.meta.name)}"
    return f"To allow the eviction, {format_fixes([edits])}: `{command}`"


def _with_silencing_advice(warning: Notice, disruption_reason: ReasonCode) -> Notice:
    """Return the warning with the command that silences it.

    The original message is kept as ``quoted``, from which reports join such warnings into one for each pool.
    """
    message = f"{warning.reason}. {silencing_advice(warning.name)}"
    original = Reason(disruption_reason, warning.reason.message)
    return replace(warning, reason=Reason(warning.reason.code, message, quoted=original))


def silencing_advice(*node_names: str) -> str:
    """Return a sentence with the command that annotates the nodes do-not-disrupt, which ends their warnings."""
    return f"To only silence this warning: {protect_nodes(*node_names)}"


def _waste_warning(
    cluster: ClusterState, waste: BlockedSavings, blocked_nodes: Sequence[tuple[Candidate, DisruptionBlocker]]
) -> Notice:
    """Return the warning about a pool's waste: the amount, the fix for each workload, then those for the whole pool.

    ``blocked_nodes`` are the wasteful nodes with their blockers, the worst first.
    """
    nodes = [candidate for candidate, _ in blocked_nodes]
    pool = nodes[0].pool
    wasted_per_hour = reported_waste_per_hour(nodes, waste)
    title = (
        f"NodePool {pool.name} wastes about {format_monthly_price(wasted_per_hour)} on {pluralize(len(nodes), 'node')}"
    )
    parts = [title, f"its blocked nodes cost {format_monthly_price(sum(node.price for node in nodes))} in total"]

    workloads = find_blocking_workloads(cluster, nodes[:_MAX_NODES_ANALYZED])
    parts += workloads.describe()
    if len(nodes) > _MAX_NODES_ANALYZED:
        parts.append(f"these are the workloads of the {_MAX_NODES_ANALYZED} worst nodes; to see all: `joinery cost`")
    if not CAUSES_WITH_PRINTED_EDITS.isdisjoint(workloads.by_cause):
        parts.append(f"to print the edits: `{PRINT_EDITS_COMMAND}`")
    # Some blockers are not in the list of workloads, such as a volume that no pod uses. Show the worst node's.
    for candidate, blocker in blocked_nodes:
        if blocker.cause is None or blocker.kind is BlockerKind.WORK:
            parts.append(f"node {candidate.node.name} is not removed: {blocker.message}")
            break

    if waste.is_from_jobs:
        parts.append("to keep such pods off large nodes, give Jobs and CI runners a tainted NodePool of their own")
    if workloads.downtime_pools:
        parts.append(f"as a last resort, {ACCEPT_DOWNTIME}: {workloads.downtime_command}")
    if len(nodes) > 1:
        parts.append(f"to see each node: `joinery explain nodepool/{shell_quote(pool.name)}`")
    worst_node_names = [candidate.node.name for candidate in nodes[:_MAX_NODES_IN_COMMAND]]
    parts.append(silencing_advice(*worst_node_names))

    reason = Reason("NodeKept", "; ".join(parts), quoted=Reason(UnderutilizationMethod.reason, title))
    return Notice("NodePool", pool.name, reason, uid=pool.meta.uid, wasted_nano_usd=wasted_per_hour)
