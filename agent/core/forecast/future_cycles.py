"""Runs decisions one after the other until nothing more happens, and compares forecasts with and without an edit."""

from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.decide import decide
from agent.core.disruption.deleted_nodeclaims import kept_although_deleted
from agent.core.disruption.replica_separation import separated_pods
from agent.core.draining.deleted_pools import waiting_nodes
from agent.core.forecast.cluster_after_plan import simulate_plan
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState, target
from agent.model import names
from agent.model.actions import DisruptNode, Launch
from agent.model.kubernetes import NodeClaim, Placeholder
from agent.model.names import PodKey, PoolName
from agent.model.plan import Plan, Snapshot
from agent.model.reasons import Blocked, Reason, Refusal

CYCLE: Final = timedelta(minutes=3)
"""The simulated length of a cycle. After it, its machines have joined and its pods have moved."""
HORIZON: Final = timedelta(days=7)
"""How far ahead the forecast goes. The windows of most budgets repeat every week."""
MOST_DECISIONS: Final = 300


class Event(msgspec.Struct, frozen=True):
    """The launch or removal of a node."""

    at: datetime
    action: Launch | DisruptNode
    claim: NodeClaim | None = None
    """For a removal, the node's claim as it was before."""
    price_nano_usd: int = 0
    """The node's price per hour."""
    placeholders: dict[PodKey, Placeholder] = {}
    """Those of the plan that has the launch."""

    @property
    def alike(self) -> tuple[str, ...]:
        """A key that is equal for matching events in two forecasts. It ignores the node's name."""
        action = self.action
        if isinstance(action, Launch):
            return ("launch", action.draft.pool, action.instance_type, action.capacity_type, action.reason.code)
        labels = self.claim.meta.labels if self.claim is not None else {}
        kind, capacity_type = labels.get(names.INSTANCE_TYPE, ""), labels.get(names.CAPACITY_TYPE, "")
        return ("disrupt", action.pool, kind, capacity_type, action.reason.code)


class Forecast(msgspec.Struct, frozen=True):
    """The predicted changes to a cluster whose workloads stay as they are."""

    events: tuple[Event, ...]
    moved: frozenset[PodKey]
    """Pods that lose their node."""
    first: Plan
    """The plan for the present cycle."""
    last: Plan
    """The plan after which nothing more happens, or the last one computed."""
    price_nano_usd: int
    """The price per hour at the end."""
    types: tuple[str, ...]
    """The instance types of the nodes at the end."""
    rests: bool
    """False if the cluster still changes after ``MOST_DECISIONS`` decisions."""
    kept: tuple[Blocked, ...] = ()
    """The nodes that stay although their NodeClaim is deleted: for their data, or for pods that have no place."""
    staying_pods: frozenset[PodKey] = frozenset()
    """The pods on those nodes. They go on running there."""

    @property
    def blocked(self) -> tuple[Blocked, ...]:
        """The nodes whose disruption is still blocked at the end. Nodes not worth consolidating are left out."""
        well_packed = set(self.last.memory.unconsolidatable)
        return (*self.kept, *(blocked for blocked in self.last.blocked if blocked not in well_packed))

    @property
    def refusals(self) -> tuple[Refusal, ...]:
        """The pods that run nowhere at the end."""
        return tuple(refusal for refusal in self.last.refusals if refusal.pod not in self.staying_pods)


def forecast(snapshot: Snapshot, *, horizon: timedelta = HORIZON) -> Forecast:
    """Simulate cycle after cycle, until the cluster stops changing by itself or ``horizon`` has passed."""
    until, events, moved = snapshot.now + horizon, list[Event](), set[PodKey]()
    first: Plan | None = None
    for _ in range(MOST_DECISIONS):
        plan, cluster = decide(snapshot, tolerant=True), ClusterState.of(snapshot)
        first = first or plan
        actions = (*_deleted_claim_disruptions(cluster, plan), *plan.actions)
        begun = [_event(cluster, plan, action) for action in actions if isinstance(action, Launch | DisruptNode)]
        events += begun
        left = {action.node.name for e in begun if isinstance(action := e.action, DisruptNode) and action.node}
        moved |= {pod.key for pod in snapshot.pods if pod.node_name in left and not pod.goes_with_node}
        then = snapshot.now + CYCLE
        if not begun and not _has_pods_to_bind(snapshot, plan):
            then = max(then, plan.next_at) if plan.next_at is not None else until
        if then >= until:
            break
        snapshot = simulate_plan(snapshot, plan, then)
    cluster = ClusterState.of(snapshot)
    kept = {entry.node: entry for entry in _staying_although_deleted(cluster, plan).values()}
    return Forecast(
        events=tuple(events),
        moved=frozenset(moved),
        first=first or plan,
        last=plan,
        price_nano_usd=sum(price_of(cluster, claim) for claim in snapshot.claims),
        types=tuple(sorted(claim.meta.labels.get(names.INSTANCE_TYPE, "") for claim in snapshot.claims)),
        rests=then >= until,
        kept=tuple(kept.values()),
        staying_pods=frozenset(pod.key for pod in cluster.bound if pod.node_name in kept),
    )


def _has_pods_to_bind(snapshot: Snapshot, plan: Plan) -> bool:
    """Return whether the plan places any pod, other than placeholders on existing nodes. Those are never bound.

    A replica that is separated onto an existing node does not count either. Each would take a cycle of its own.
    """
    separated = separated_pods(ClusterState.of(snapshot), plan.placements) if plan.placements else []
    real = {pod.key for pod in snapshot.pods} - {pod.key for pod in separated}
    return any(placement.pod in real or placement.node is None for placement in plan.placements)


class Difference(msgspec.Struct, frozen=True):
    """The effects of an edit, without everything that would happen anyway."""

    added: tuple[Event, ...]
    """The events that happen only with the edit."""
    dropped: tuple[Event, ...]
    """The events that happen only without the edit."""
    blocked: tuple[Blocked, ...]
    """The disruptions that are blocked only with the edit."""
    refusals: tuple[Refusal, ...]
    """The pods that end up without a place because of the edit."""

    @property
    def is_empty(self) -> bool:
        """Whether the edit changes nothing at all."""
        return not (self.added or self.dropped or self.blocked or self.refusals)


def difference(before: Forecast, after: Forecast) -> Difference:
    """Compare the forecasts without an edit (``before``) and with it (``after``), and return what the edit changes."""
    held = {(b.node, b.reason) for b in before.blocked}
    waiting = {refusal.pod for refusal in before.refusals}
    return Difference(
        added=_unmatched_events(after.events, before.events),
        dropped=_unmatched_events(before.events, after.events),
        blocked=tuple(b for b in after.blocked if (b.node, b.reason) not in held),
        refusals=tuple(refusal for refusal in after.refusals if refusal.pod not in waiting),
    )


def _unmatched_events(events: Iterable[Event], others: Iterable[Event]) -> tuple[Event, ...]:
    """Return the events that have no equivalent in ``others``. Each event in ``others`` can match only once."""
    left, found = Counter(event.alike for event in others), []
    for event in events:
        if left[event.alike]:
            left[event.alike] -= 1
        else:
            found.append(event)
    return tuple(found)


def _staying_although_deleted(cluster: ClusterState, plan: Plan) -> dict[str, Blocked]:
    return waiting_nodes(cluster, plan.refusals) | kept_although_deleted(cluster)


def _deleted_claim_disruptions(cluster: ClusterState, plan: Plan) -> Iterator[DisruptNode]:
    """Yield a disruption action for each claim that is already being deleted, so that the forecast lists it."""
    kept = _staying_although_deleted(cluster, plan)
    for claim in cluster.snapshot.claims:
        if claim.meta.deleted_at is not None and claim.name not in kept:
            node, reason = cluster.node_of(claim), Reason("ClaimDeleted", f"NodeClaim {claim.name} is deleted")
            named = target(node.meta) if node is not None else None
            yield DisruptNode(reason, target(claim.meta), named, claim.pool or PoolName(""))


def _event(cluster: ClusterState, plan: Plan, action: Launch | DisruptNode) -> Event:
    """Return the event for a launch or a disruption, with the node's price."""
    now = cluster.snapshot.now
    if isinstance(action, Launch):
        return Event(now, action, price_nano_usd=action.price_nano_usd, placeholders=plan.placeholders)
    claim = next(claim for claim in cluster.snapshot.claims if claim.name == action.claim.name)
    return Event(now, action, claim, price_of(cluster, claim))
