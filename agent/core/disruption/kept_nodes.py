"""Warns of nodes that should have gone, with what keeps them, what they have cost and the way out."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.core import backoffs
from agent.core.cluster import ClusterState
from agent.core.departures import REASONS, policy_of
from agent.core.disruption.candidates import Candidate
from agent.core.disruption.emptiness import Empty
from agent.core.disruption.holds import HoldKind, held_by_annotation, holds, lasting_hold
from agent.core.disruption.planning import Planning
from agent.core.disruption.underutilization import Underutilized
from agent.core.lifecycle.delays import KEPT_TOO_LONG, kept_notice, may_never_end
from agent.model import names
from agent.model.plan import Notice
from agent.model.reasons import Blocked, Reason, ReasonCode
from agent.model.resources import Resources

_MEANT: Final = frozenset({HoldKind.CONSOLIDATE_AFTER, HoldKind.POOL_BUDGET})
"""The kinds of holds by which a pool's settings keep nodes on purpose."""
_FOR_GOOD: Final = frozenset({HoldKind.DATA, HoldKind.NO_CONTROLLER, HoldKind.TIED_REPLICAS, HoldKind.ANNOTATION})
"""The kinds of holds that only a person ends, and that deleting the NodeClaim overrides."""
_URGENT: Final = _FOR_GOOD | {HoldKind.NO_PLACE}
_BUDGETS: Final = frozenset({HoldKind.POD_BUDGET, HoldKind.NODE_POD_BUDGET})
_DEAD_AFTER: Final = timedelta(minutes=3)
"""A node that is not ready for this long is not just rebooting."""


def kept_node_warnings(planning: Planning) -> Iterator[Notice]:
    """Yield a warning for each node that has been kept for ``KEPT_TOO_LONG``, or by a pod that has run for that long.

    A node that is annotated do-not-disrupt is kept on purpose, and gets none. Some reasons are told at once.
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
        elif name not in planning.gone and (notice := _kept_for_long(cluster, candidate, blocked)):
            yield notice


def _kept_for_long(cluster: ClusterState, candidate: Candidate, blocked: Sequence[Blocked]) -> Notice | None:
    """Return a warning if the node should have gone long ago, and is not kept on purpose; else None."""
    name = candidate.node.name
    if any(data.is_unused for data in cluster.local_volumes.get(name, ())):
        return None  # ``data_records`` has warned of it from the start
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
    if not causes or held_by_annotation(cluster, candidate) or any(cause.kind in _MEANT for cause in causes):
        return None
    sentences = [causes[0].message]
    if causes[0].kind in _FOR_GOOD:
        sentences.append(f"To remove it anyway: kubectl delete nodeclaim {candidate.claim.name}")
    sentences.append(f"To end only this warning: kubectl annotate node {name} {names.DO_NOT_DISRUPT}=true")
    return kept_notice(cluster, candidate.claim, candidate.node, due, ". ".join(sentences))


def _why_urgent(cluster: ClusterState, candidate: Candidate, blocked: Sequence[Blocked]) -> str:
    """Return a sentence about the last of the node's ``blocked`` entries that a person should know at once, or ""."""
    for entry in reversed(blocked):
        if _is_urgent(cluster, candidate, entry):
            return f"node {entry.node} should go ({entry.reason}), but {entry.message}"
    return ""


def _is_urgent(cluster: ClusterState, candidate: Candidate, blocked: Blocked) -> bool:
    """Return whether a person should know at once what keeps the node."""
    now = cluster.snapshot.now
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
    hold = lasting_hold(planning.cluster, candidate.node)
    machine = planning.cluster.machine_of(candidate.claim)
    if hold is None or (machine is not None and machine.state == "stopped"):  # a stopped one has its own warning
        return ""
    planning.times.append(candidate.node.ready_since + _DEAD_AFTER)
    if planning.cluster.snapshot.now < candidate.node.ready_since + _DEAD_AFTER:
        return ""
    return f"node {candidate.node.name} is not ready. Mend its machine: it is not replaced, because {hold.message}"


def _due(cluster: ClusterState, candidate: Candidate, started: datetime | None) -> tuple[ReasonCode, datetime] | None:
    """Return why and since when the node should be gone, or None. ``started`` is when its oldest work started."""
    times = {reason: policy.due_at(candidate.claim) for reason, policy in REASONS.items() if policy.due_at is not None}
    past = [(reason, time) for reason, time in times.items() if time is not None and time <= cluster.snapshot.now]
    if past or candidate.idle_since is None:
        return min(past, key=lambda due: due[1], default=None)
    if Empty().why(cluster, candidate):
        return Empty.reason, candidate.idle_since
    if started is not None and candidate.pool.replicas is None and _has_only_little_work(candidate):
        return Underutilized.reason, max(started, candidate.idle_since)
    return None


def _has_only_little_work(candidate: Candidate) -> bool:
    """Return whether the node runs nothing but work, which asks for less than a quarter of each of its resources."""
    requests = Resources.total(pod.requests for pod in candidate.unfinished)
    is_little = all(4 * amount < candidate.node.allocatable.amount(name) for name, amount in requests.items() if amount)
    return is_little and len(candidate.unfinished) == len(candidate.pods) and not candidate.headroom
