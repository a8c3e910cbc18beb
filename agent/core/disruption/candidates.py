"""Finds the nodes that may be disrupted (candidates), and what blocks their disruption (holds).

A hold comes from an annotation, a pod, a PodDisruptionBudget, a disruption budget or consolidateAfter, for example.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from math import inf
from typing import Final

import msgspec

from agent.core.cluster import ClusterState, waits_for
from agent.core.disruption.budgets import allowed_disruptions, next_change
from agent.core.disruption.recent_moves import rests_until
from agent.core.disruption.stranded import first_lost_pod
from agent.core.lifecycle import draining
from agent.core.lifecycle.delays import when_finished
from agent.core.lifecycle.draining import STUCK_AFTER, is_waited_for
from agent.core.provisioning.headroom import headroom
from agent.core.scheduling.gangs import gang_name, running_gangs
from agent.core.scheduling.marks import KEEPS_NODE, kept_by, mark_of
from agent.core.scheduling.must_finish import must_finish
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pods import (
    budgets_refusing_eviction,
    eviction_cost,
    is_active,
    is_expendable,
    is_reschedulable,
    protected_until,
)
from agent.core.scheduling.taints import tolerates
from agent.model import names
from agent.model.kubernetes import DISRUPTED, Node, NodeClaim, NodePool, Pod
from agent.model.names import NodeName, PodKey, PoolName
from agent.model.plan import Placement
from agent.model.reasons import Blocked, ReasonCode

STARTS_WITHIN: Final = timedelta(minutes=10)
"""A Pending pod younger than this is treated as running: its PodDisruptionBudget will guard it by the drain."""
LONG: Final = timedelta(minutes=15)
"""After draining or being not ready for this long, a node is named as the cause of a used-up budget."""


class Candidate(msgspec.Struct, frozen=True, eq=False):
    """A node that is considered for disruption, with the pods that would have to move."""

    claim: NodeClaim
    node: Node
    pool: NodePool
    pods: tuple[Pod, ...]
    price: int
    """Nano-dollars per hour."""
    idle_since: datetime | None
    """The start of consolidateAfter: the node's last pod event or its initialisation, whichever is later."""
    headroom: tuple[PodKey, ...] = ()
    """The placeholder pods that reserve spare room on this node. They exist only in the plan."""
    work: tuple[Pod, ...] = ()
    """The ``pods`` whose work cannot be repeated, so that they have to finish on this node."""
    gangs: dict[str, frozenset[NodeName]] = {}
    """The gangs that run both here and on other nodes, by name, each with all of its nodes."""

    @property
    def is_finishing(self) -> bool:
        """Whether the node has the taint that keeps new pods off it while its work finishes."""
        return bool(finishing_reason(self.node))

    @property
    def job_rank(self) -> float:
        """A sort key: nodes without Job pods come first, and the node with the longest-running Job pod comes last."""
        return max((-_start_timestamp(pod) for pod in self.pods if pod.owner_kind == "Job"), default=-inf)

    @property
    def disturbance(self) -> tuple[int, int, float, str]:
        """A sort key that breaks ties between equal savings: smaller pod requests first, then younger pods."""
        cpu, memory = sum(p.requests.cpu_milli for p in self.pods), sum(p.requests.memory_bytes for p in self.pods)
        return cpu, memory, -min(map(_start_timestamp, self.pods), default=0.0), self.claim.name

    @property
    def cost(self) -> float:
        """The cost of moving its pods, where a pod of usual priority costs 1 and the node itself adds 1."""
        return 1.0 + sum(max(0.0, eviction_cost(pod)) for pod in self.pods)


def _start_timestamp(pod: Pod) -> float:
    """Return when the pod started, in seconds since 1970; 0 if that is not known."""
    moment = pod.started_at or pod.meta.created_at
    return moment.timestamp() if moment is not None else 0.0


def finishing_reason(node: Node) -> ReasonCode:
    """Return the value of the node's taint ``joinery.sh/finishing``, or the empty string if it has none."""
    return next((taint.value or "Unknown" for taint in node.taints if taint.key == names.FINISHING_TAINT), "")


class Hold(msgspec.Struct, frozen=True):
    """Something that blocks the disruption of a node. If it ends by itself, ``until`` says when."""

    blocker: str
    message: str
    until: datetime | None = None
    is_work: bool = False
    """Whether the only obstacle is pods that have to finish."""

    def of(self, node: str, reason: ReasonCode) -> Blocked:
        """Return this hold as an entry for the plan's list of blocked nodes."""
        return Blocked(node, reason, self.blocker, self.message, self.until)


def candidates(
    cluster: ClusterState, placements: Iterable[Placement], events: Mapping[str, datetime]
) -> tuple[Candidate, ...]:
    """Return the nodes that may be considered for disruption now, sorted by pool and name.

    Candidates are the initialized nodes of valid NodePools. Nodes that are already leaving or being changed are left
    out. So are nodes that are about to receive a pending pod, unless EC2 is interrupting them.

    Args:
        cluster: The current state.
        placements: Where this plan has put pods.
        events: When a pod last arrived on a node or left it, by claim name. Only this cycle's new events are included.
    """
    nominated = {p.nominated_node for p in cluster.snapshot.pods if p.nominated_node is not None and not p.node_name}
    virtual, occupied, room = {pod.key for pod in headroom(cluster)}, set[str | None](), dict[str, list[PodKey]]()
    for placement in placements:
        if placement.pod not in virtual:
            occupied |= {placement.node, placement.claim}
        elif placement.node is not None:
            room.setdefault(placement.node, []).append(placement.pod)
    found, running = [], running_gangs(cluster)
    for claim in cluster.snapshot.claims:
        node, pool = cluster.node_of(claim), cluster.pool.get(claim.pool) if claim.pool is not None else None
        if node is None or pool is None or node.meta.deleted_at is not None or cluster.is_control_plane(node):
            continue
        if claim.is_leaving or claim.name in cluster.snapshot.busy or not claim.is_true("Initialized"):
            continue
        needed = node.name in occupied or claim.name in occupied or node.name in nominated
        if claim.interruption is None and (needed or pool.faults or pool.meta.deleted_at is not None):
            continue
        moving = filter(is_reschedulable, cluster.pods_on.get(node.name, ()))
        pods = tuple(pod for pod in moving if not is_expendable(cluster.snapshot, pod))
        work = tuple(pod for pod in pods if must_finish(cluster.snapshot, pod))
        since, kept = idle_since(claim, events), tuple(room.get(node.name, ()))
        gangs = {name: running[name] for pod in pods if pod.gang and (name := gang_name(pod)) in running}
        found.append(Candidate(claim, node, pool, pods, price_of(cluster, claim), since, kept, work, gangs))
    return tuple(sorted(found, key=lambda c: (c.pool.name, c.claim.name)))


def held_by_owner(cluster: ClusterState, candidate: Candidate) -> Hold | None:
    """Return what blocks every voluntary disruption of the node, or None.

    There are three causes: a protective annotation on the node or its claim, a pod that no controller would create
    again, and a replacement that has just failed.
    """
    node = candidate.node
    mark = kept_by(node.meta, KEEPS_NODE) or kept_by(candidate.claim.meta, KEEPS_NODE)
    if mark is not None:
        value = node.meta.annotations.get(mark) or candidate.claim.meta.annotations.get(mark)
        return Hold(f"Node {node.name}", f'node {node.name} is annotated {mark}: "{value}"')
    if (pod := first_lost_pod(candidate.pods)) is not None:
        return Hold(f"Pod {pod.key}", f"pod {pod.key} has no controller, so nothing would bring it back")
    return held_by_failed_replacement(cluster, candidate)


def held_by_failed_replacement(cluster: ClusterState, candidate: Candidate) -> Hold | None:
    """Return what blocks the node's disruption during the pause after a failed replacement, else None.

    The pause ends early if all the replacement nodes have become ready after all.
    """
    node, failed = candidate.node, cluster.snapshot.memory.failed_replacements.get(candidate.claim.uid)
    late = [cluster.claim.get(name) for name in waits_for(candidate.claim)] if failed is not None else []
    has_come = bool(late) and all(c is not None and c.is_true("Initialized") and not c.is_leaving for c in late)
    if failed is not None and cluster.snapshot.now < failed and not has_come:
        sentence = f"the last replacement for node {node.name} failed; the next attempt is after {failed:%H:%M:%S} UTC"
        return Hold(f"NodeClaim {candidate.claim.name}", sentence, failed)
    return None


def held_by_work(cluster: ClusterState, candidate: Candidate) -> Hold | None:
    """Return an obstacle to disruption if the node has pods whose work cannot be repeated, else None."""
    del cluster
    if not candidate.work:
        return None
    sentence = f"it {when_finished(candidate.work)}: an eviction would end that work for good"
    return Hold(f"Pod {candidate.work[0].key}", sentence, is_work=True)


def held_by_recent_move(cluster: ClusterState, candidate: Candidate) -> Hold | None:
    """Return an obstacle to disruption if a pod on the node has moved too recently to move again, else None."""
    resting = [(until, pod.key) for pod in candidate.pods if (until := rests_until(cluster, pod)) is not None]
    if not resting:
        return None
    until, key = max(resting)
    again = f"is not moved again before {_format_time(until, cluster.snapshot.now)} (moveAgainAfterSeconds)"
    return Hold(f"Pod {key}", f"pod {key} has just moved, and {again}", until)


def held_by_other_pods(cluster: ClusterState, candidate: Candidate) -> Hold | None:
    """Return an obstacle to disruption if a pod that would be evicted is protected, else None.

    Like ``held_by_pods``, but ignores the pods that are left to finish on the node.
    """
    return held_by_pods(cluster, candidate, {pod.key for pod in candidate.work})


def held_by_pods(cluster: ClusterState, candidate: Candidate, ignored: Collection[PodKey] = ()) -> Hold | None:
    """Return an obstacle to disruption if a pod on the node is protected now, else None.

    A pod is protected by do-not-disrupt or by a PodDisruptionBudget. The ``ignored`` pods are not checked.
    """
    now, pods = cluster.snapshot.now, cluster.pods_on.get(candidate.node.name, ())
    pods = tuple(pod for pod in pods if pod.key not in ignored) if ignored else pods
    for pod in pods:
        until = protected_until(pod, now)
        if until is not None:
            ends = None if until == datetime.max.replace(tzinfo=now.tzinfo) else until
            time = f", which protects it until {_format_time(ends, now)}" if ends is not None else ""
            mark = mark_of(pod) or names.DO_NOT_DISRUPT
            said = f'{mark}: "{pod.meta.annotations.get(mark)}"'
            return Hold(f"Pod {pod.key}", f"pod {pod.key} is annotated {said}{time}", ends)
    return next(_pod_budget_holds(cluster, filter(is_reschedulable, pods)), None)


def _pod_budget_holds(cluster: ClusterState, pods: Iterable[Pod]) -> Iterator[Hold]:
    """Yield a hold for each of these pods whose eviction a PodDisruptionBudget would refuse."""
    for pod in pods:
        if not is_active(pod) or tolerates(pod.tolerations, (DISRUPTED,)):
            continue
        created = pod.meta.created_at
        starts = pod.phase == "Pending" and created is not None and cluster.snapshot.now - created < STARTS_WITHIN
        budgets = budgets_refusing_eviction(cluster, msgspec.structs.replace(pod, phase="Running") if starts else pod)
        if not budgets:
            continue
        name = f"PodDisruptionBudget {budgets[0].meta.namespace}/{budgets[0].meta.name}"
        listed = ", ".join(sorted(budget.meta.name for budget in budgets))
        several = f"pod {pod.key} has several PodDisruptionBudgets ({listed}), so it cannot be evicted"
        yield Hold(name, several if len(budgets) > 1 else f"{name} does not allow pod {pod.key} to be evicted")


def held_by_ending_pods(cluster: ClusterState, candidate: Candidate) -> Hold | None:
    """Return an obstacle to disruption if a pod on the node is still terminating, else None.

    That pod's room will be free in a moment. Deciding now could launch nodes for pods that will soon fit there.
    """
    for pod in cluster.pods_on.get(candidate.node.name, ()):
        if pod.meta.deleted_at is not None and is_waited_for(pod, cluster.snapshot.now):
            return Hold(f"Pod {pod.key}", f"pod {pod.key} is still ending", pod.meta.deleted_at + STUCK_AFTER)
    return None


def held_by_time(cluster: ClusterState, candidate: Candidate) -> Hold | None:
    """Return an obstacle to disruption while the pool's consolidateAfter has not passed for this node, else None.

    With ``consolidateAfter: Never`` the obstacle is permanent. A node that was tainted to let its pods finish does not
    have to wait for consolidateAfter again.
    """
    pool, now, since = candidate.pool, cluster.snapshot.now, candidate.idle_since
    if pool.consolidate_after_seconds is None:
        return Hold(f"NodePool {pool.name}", f"NodePool {pool.name} has consolidateAfter: Never")
    ends = since + timedelta(seconds=pool.consolidate_after_seconds) if since is not None else None
    if ends is not None and now < ends and not candidate.is_finishing:
        wait = f"consolidateAfter of NodePool {pool.name} keeps it until {_format_time(ends, now)}"
        return Hold(f"NodePool {pool.name}", wait, ends)
    return None


def _format_time(moment: datetime, now: datetime) -> str:
    """Format a time in UTC, with the date unless it is today."""
    day = f"{moment:%Y-%m-%d} " if moment.date() != now.date() else ""
    return f"{day}{moment:%H:%M:%S} UTC"


class BudgetUse:
    """Tracks the use of each pool's disruption budgets, including the nodes that this plan disrupts."""

    def __init__(self, cluster: ClusterState) -> None:
        """Count the nodes of each pool, and those that are already leaving or not ready."""
        self._cluster = cluster
        self.total, self._going = Counter[PoolName](), Counter[PoolName]()
        self._unready = Counter[PoolName]()
        """Nodes that are not ready and not leaving. They count against every budget except the one for repairs."""
        self._stuck = dict[PoolName, str]()
        """A node that has used up the budget of its pool for long."""
        for claim in cluster.snapshot.claims:
            if claim.pool is not None and claim.is_true("Initialized") and not claim.is_true("InstanceTerminating"):
                self.total[claim.pool] += 1
                if _waits_for_work(cluster, claim):
                    continue
                node, is_going = cluster.node_of(claim), _is_going(cluster, claim)
                self._going[claim.pool] += is_going
                self._unready[claim.pool] += not is_going and node is not None and node.ready != "True"
                if _is_stuck(cluster, claim):
                    self._stuck.setdefault(claim.pool, node.name if node is not None else claim.name)

    def hold(self, pool: NodePool, reason: str) -> Hold | None:
        """Return an obstacle to disruption if the pool's budgets are used up for this reason, else None."""
        count, sentence = self.allowed(pool, reason)
        if count > 0:
            return None
        return Hold(f"NodePool {pool.name}", sentence, next_change(pool, self._cluster.snapshot.now))

    def allowed(self, pool: NodePool, reason: str) -> tuple[int, str]:
        """Return how many more nodes of the pool may be disrupted, and a sentence that names the deciding budget."""
        now, name = self._cluster.snapshot.now, pool.name
        if reason == "Unhealthy":
            return allowed_disruptions(pool, reason, now, self.total[name], self._going[name])
        going = self._going[name] + self._unready[name]
        return allowed_disruptions(pool, reason, now, self.total[name], going, self._stuck.get(name, ""))

    def size(self, pool: NodePool, reason: str) -> int:
        """Return how many nodes the pool's budgets now allow to be disrupted at once, as if none were leaving yet."""
        return allowed_disruptions(pool, reason, self._cluster.snapshot.now, self.total[pool.name], 0)[0]

    def within(self, candidates: Iterable[Candidate], reason: str) -> list[Candidate]:
        """Return as many of the candidates as each pool's budgets allow, in the given order.

        The budgets are not used up by this call; ``take`` does that.
        """
        taken, kept = Counter[PoolName](), []
        for c in candidates:
            if taken[c.pool.name] < self.allowed(c.pool, reason)[0]:
                taken[c.pool.name] += 1
                kept.append(c)
        return kept

    def take(self, pool: NodePool) -> None:
        """Count one more node of the pool as disrupted by this plan."""
        self._going[pool.name] += 1


def _is_going(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the claim's node is leaving, interrupted, missing, or being changed by an action in progress."""
    # An action in progress counts although the cluster does not show it yet: it may be this very disruption.
    if claim.is_leaving or claim.interruption is not None or claim.name in cluster.snapshot.busy:
        return True
    node = cluster.node_of(claim)
    return node is None or node.has_taint(names.DISRUPTED_TAINT)


def _waits_for_work(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the node's drain has no deadline and only waits for pods to finish their work.

    Such a drain evicts no pod, so it does not count against disruption budgets.
    """
    node = cluster.node_of(claim)
    if claim.meta.deleted_at is None or node is None or draining.deadline_of(claim) is not None:
        return False
    work = draining.finishing(cluster, claim)
    return bool(work) and all(pod in work for pod in draining.next_to_leave(draining.waiting(cluster, node, work)))


def _is_stuck(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the claim has been terminating, or its node has been not ready, for at least ``LONG``."""
    node = cluster.node_of(claim)
    since = claim.meta.deleted_at or (node.ready_since if node is not None and node.ready != "True" else None)
    return since is not None and cluster.snapshot.now - since >= LONG


def idle_since(claim: NodeClaim, events: Mapping[str, datetime]) -> datetime | None:
    """Return when the claim's consolidateAfter starts, or None if that is unknown.

    That is the time of its last pod event or of its initialisation, whichever is later.
    """
    times = (events.get(claim.name), claim.last_pod_event_at, claim.changed_at("Initialized"))
    return max((t for t in times if t is not None), default=None)
