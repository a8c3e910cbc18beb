"""Taints nodes that will be disrupted once their pods have finished, to keep new pods off these nodes.

Nothing is evicted or launched in the meantime. So if the reason for the disruption ends, the taint is simply removed.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from agent.core.cluster import target
from agent.core.departures import policy_of
from agent.core.disruption.candidates import Candidate, finishing_reason
from agent.core.disruption.closing import Closed
from agent.core.disruption.drift import Drifted
from agent.core.disruption.emptiness import Empty
from agent.core.disruption.expiration import Expired
from agent.core.disruption.holds import OF_THE_POOL, HoldKind, hold_deadline, holds, opens_when_asked
from agent.core.disruption.interruption import Maintenance, Rebalance
from agent.core.disruption.method import Method
from agent.core.disruption.planning import Planning
from agent.core.disruption.simulation import SCARCE
from agent.core.disruption.static import Static
from agent.core.disruption.underutilization import Underutilized
from agent.core.lifecycle.delays import may_never_end, when_finished
from agent.model import names
from agent.model.actions import SetFinishing
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName, PoolName
from agent.model.reasons import Blocked, Reason, ReasonCode
from agent.model.resources import Resources

WAITING: Final[tuple[Method, ...]] = (
    Rebalance(),
    Expired(),
    Closed(),
    Static(),
    Maintenance(),
    Drifted(),
    Empty(),
    Underutilized(),
)
"""The reasons for which a node gets or keeps the taint, in order of precedence."""


def finishing_actions(planning: Planning) -> tuple[SetFinishing, ...]:
    """Return the actions that set or remove the finishing taint.

    The taint keeps new pods off a node that will be disrupted once its pods have finished. Also updates
    ``planning.blocked`` to say which pods each tainted node waits for.
    """
    cluster = planning.cluster
    wanted = {} if cluster.snapshot.approvals.paused else _nodes_to_taint(planning)
    ends = {one.node: one for one in reversed(planning.blocked) if one.kind == HoldKind.WORK and one.until is not None}
    working = ((c, why) for c, why in wanted.values() if c.unfinished)
    told = {c.node.name: _blocked_by_work(c, why, ends.get(c.node.name)) for c, why in working}
    reasons = {method.reason for method in WAITING}
    planning.blocked = [*told.values(), *(b for b in planning.blocked if b.node not in told or b.reason not in reasons)]
    planning.unconsolidatable = tuple(b for b in planning.unconsolidatable if b.node not in told)
    actions = []
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or claim.is_leaving or claim.name in planning.gone or claim.name in cluster.snapshot.busy:
            continue
        value = wanted[claim.name][1] if claim.name in wanted else ""
        # Earlier releases set the taint without its time.
        lacks_time = (
            bool(value) and not policy_of(value).is_saving and names.FINISHING_SINCE not in node.meta.annotations
        )
        if value == finishing_reason(node) and not lacks_time:
            continue
        if value and node.name in told:
            reason = Reason(
                value, f"node {node.name} takes no new pods, and {when_finished(wanted[claim.name][0].unfinished)}"
            )
        elif not value:
            reason = Reason("DisruptionBlocked", f"node {node.name} stays for now, and takes new pods again")
        else:
            continue
        actions.append(SetFinishing(reason, target(claim.meta), target(node.meta), value))
    return tuple(actions)


def _nodes_to_taint(planning: Planning) -> dict[ClaimName, tuple[Candidate, ReasonCode]]:
    """Return the nodes that should take no new pods, because they will be disrupted once their pods finish.

    The result maps each claim name to the node and its disruption reason. A node is left out in three cases:

    * Its pool's budgets allow no disruption, and the reason is not expiry.
    * The pool is short of capacity for pending pods, and the reason is a saving or one of them fits on the node.
    * The reason is drift, and the budget is used up by other drifted nodes.
    """
    short = _pods_without_capacity(planning)
    kept = {
        (b.node, b.reason)
        for b in (*planning.blocked, *planning.unconsolidatable)
        if b.until is None and b.kind not in OF_THE_POOL
    }
    wanted, drifted = dict[ClaimName, tuple[Candidate, ReasonCode]](), Counter[PoolName]()
    for c in sorted(_working_or_tainted_nodes(planning), key=lambda c: not c.is_finishing):
        for method in WAITING:
            size = planning.budgets.size(c.pool, method.reason) if method.is_voluntary else 1
            size -= drifted[c.pool.name] if method.reason == Drifted.reason else 0
            waiting = short.get(c.pool.name, ())
            is_needed = bool(waiting) and (policy_of(method.reason).is_saving or _has_room(planning, c, waiting))
            if size > 0 and not is_needed and _is_disrupted_later(planning, method, c, kept):
                wanted[c.claim.name] = c, method.reason
                drifted[c.pool.name] += method.reason == Drifted.reason
                break
    return wanted


def _pods_without_capacity(planning: Planning) -> dict[str, list[Pod]]:
    """Return, for each pool that cannot buy more, the pods that wait for it. A static pool never buys for pods."""
    static = {pool.name for pool in planning.cluster.snapshot.pools if pool.replicas is not None}
    pods = {pod.key: pod for pod in planning.pods if pod.node_name is None and pod.placeholder_for is None}
    short = defaultdict[str, list[Pod]](list)
    for refusal in planning.result.refusals:
        for pool, reason in refusal.reasons:
            if (reason.code in SCARCE or pool in static) and refusal.pod in pods:
                short[pool].append(pods[refusal.pod])
    return short


def _has_room(planning: Planning, c: Candidate, pods: Iterable[Pod]) -> bool:
    """Return whether the requests of one of the pods fit in what is free on the node."""
    there = planning.cluster.pods_on.get(c.node.name, ())
    free = c.node.allocatable - Resources.total(pod.requests for pod in there if not pod.is_finished)
    return any(pod.requests.fits_in(free) for pod in pods)


def _working_or_tainted_nodes(planning: Planning) -> Iterator[Candidate]:
    """Yield the nodes that have pods which must finish, and the nodes that have the finishing taint.

    Skips a node if this plan disrupts it, or if such a pod has run for so long that it may never end. That node is
    paid for anyway, so it takes new pods, unless a deadline is going to end it.
    """
    for c in planning.candidates:
        is_endless = may_never_end(c.unfinished, planning.cluster.snapshot.now) and not _has_deadline(planning, c)
        if (c.unfinished or c.is_finishing) and c.claim.name not in planning.gone and not is_endless:
            yield c


def _has_deadline(planning: Planning, c: Candidate) -> bool:
    cluster = planning.cluster
    return any(hold_deadline(cluster, c, method.reason) and method.why(cluster, c) for method in WAITING)


def _is_disrupted_later(
    planning: Planning, method: Method, c: Candidate, kept: Collection[tuple[str, ReasonCode]]
) -> bool:
    """Return whether ``method`` is going to disrupt this node once its pods have finished or a budget allows it.

    ``kept`` lists the (node name, reason) pairs for which this plan has ruled out a disruption.
    """
    if not method.why(planning.cluster, c):
        return False
    is_unchanged = c.is_finishing and (c.node.name, method.reason) not in kept
    found = holds(planning.cluster, c, method.reason)
    hold = next((hold for hold in found if not opens_when_asked(planning.cluster, c, hold, method.reason)), None)
    if hold is not None and hold.kind is HoldKind.WORK:
        return not policy_of(method.reason).is_saving or c.claim.name in planning.finishing or is_unchanged
    return is_unchanged and (hold is None or hold.passes or hold.kind is HoldKind.REPLICAS)


def _blocked_by_work(candidate: Candidate, reason: ReasonCode, ending: Blocked | None) -> Blocked:
    """Return why a tainted node stays. ``ending`` is the node's entry with the earliest deadline, if any has one."""
    sentence = f"it {when_finished(candidate.unfinished)}; until then it takes no new pods"
    until = ending.until if ending is not None else None
    if ending is not None:
        sentence += f"; {policy_of(ending.reason).deadline_name} lets its drain begin at {until:%Y-%m-%d %H:%M} UTC"
    return Blocked(candidate.node.name, reason, f"Pod {candidate.unfinished[0].key}", sentence, until, HoldKind.WORK)
