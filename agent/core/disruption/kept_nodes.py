"""Warns of nodes that should have gone, with what keeps them, what they have cost and the way out."""

from collections.abc import Iterator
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
    long_ago = cluster.snapshot.now - KEPT_TOO_LONG
    blocked = {(one.node, one.reason): one for one in reversed(planning.blocked)}
    endless = {c.node.name for c in planning.candidates if may_never_end(c.unfinished, cluster.snapshot.now)}
    urgent = {b.node: b for b in planning.blocked if _is_urgent(cluster, b, has_endless_work=b.node in endless)}
    for c in planning.candidates:
        name = c.node.name
        if sentence := _why_dead_node_stays(planning, c) or _why_it_should_go(name, urgent.get(name)):
            yield Notice("Node", name, Reason("NodeKept", sentence), uid=c.node.meta.uid)
            continue
        started = min(filter(None, (pod.started_at for pod in c.unfinished)), default=None)
        due = _due(cluster, c, started)
        if due is None or min(due[1], started or due[1]) > long_ago or name in planning.gone:
            continue
        found: list[Blocked | None] = [hold.of(name, due[0]) for hold in holds(cluster, c, due[0])]
        found = found or [blocked.get((name, due[0]))]
        if found[0] is None or held_by_annotation(cluster, c) or any(b and b.kind in _MEANT for b in found):
            continue
        remove = f"To remove it anyway: kubectl delete nodeclaim {c.claim.name}. " * (found[0].kind in _FOR_GOOD)
        silence = f"To end only this warning: kubectl annotate node {name} {names.DO_NOT_DISRUPT}=true"
        yield kept_notice(cluster, c.claim, c.node, due, f"{found[0].message}. {remove}{silence}")


def _is_urgent(cluster: ClusterState, blocked: Blocked, *, has_endless_work: bool) -> bool:
    """Return whether a person should know at once what keeps the node.

    That includes protections which EC2's deadline will override. A PodDisruptionBudget first gets its switchover, and
    work has until the deadline is near, unless it may never end.
    """
    policy = policy_of(blocked.reason)
    claim = cluster.claim_of(blocked.node)
    is_asked = claim is not None and backoffs.last(cluster.snapshot, backoffs.BackoffKind.SWITCHOVER, claim.name)
    is_near = blocked.until is not None and blocked.until - cluster.snapshot.now < KEPT_TOO_LONG
    is_protected = blocked.kind == HoldKind.PROTECTED_POD or (blocked.kind in _BUDGETS and bool(is_asked))
    is_protected |= blocked.kind == HoldKind.WORK and (is_near or has_endless_work)
    return policy.is_told_at_once and (blocked.kind in _URGENT or (is_protected and policy.ends_at is not None))


def _why_dead_node_stays(planning: Planning, c: Candidate) -> str:
    """Return a sentence if the node has stopped working and its data keeps it from being replaced, else ""."""
    if c.node.ready == "True" or c.node.ready_since is None:
        return ""
    hold = lasting_hold(planning.cluster, c.node)
    machine = planning.cluster.machine_of(c.claim)
    if hold is None or (machine is not None and machine.state == "stopped"):  # a stopped one has its own warning
        return ""
    planning.times.append(c.node.ready_since + _DEAD_AFTER)
    if planning.cluster.snapshot.now < c.node.ready_since + _DEAD_AFTER:
        return ""
    return f"node {c.node.name} is not ready. Mend its machine: it is not replaced, because {hold.message}"


def _why_it_should_go(node: str, blocked: Blocked | None) -> str:
    return f"node {node} should go ({blocked.reason}), but {blocked.message}" if blocked is not None else ""


def _due(cluster: ClusterState, c: Candidate, started: datetime | None) -> tuple[ReasonCode, datetime] | None:
    """Return why and since when the node should be gone, or None. ``started`` is when its oldest work started."""
    times = {reason: policy.due_at(c.claim) for reason, policy in REASONS.items() if policy.due_at is not None}
    past = [(reason, time) for reason, time in times.items() if time is not None and time <= cluster.snapshot.now]
    if past or c.idle_since is None:
        return min(past, key=lambda due: due[1], default=None)
    if Empty().why(cluster, c):
        return Empty.reason, c.idle_since
    if started is not None and c.pool.replicas is None and _has_only_little_work(c):
        return Underutilized.reason, max(started, c.idle_since)
    return None


def _has_only_little_work(c: Candidate) -> bool:
    """Return whether the node runs nothing but work, which asks for less than a quarter of each of its resources."""
    requests = Resources.total(pod.requests for pod in c.unfinished)
    is_little = all(4 * amount < c.node.allocatable.amount(name) for name, amount in requests.items() if amount)
    return is_little and len(c.unfinished) == len(c.pods) and not c.headroom
