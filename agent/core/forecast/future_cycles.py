"""Predicts everything that follows from a cluster's state or from an edit, for `joinery plan` and `joinery cost`.

One plan shows only the first step: with a budget of one node, an edit that makes ten nodes drift disrupts just one. So
``run_forecast`` makes a decision, simulates its outcome, and decides again, until nothing more happens.
``compare_forecasts`` compares the forecasts with and without an edit, to leave out what would have happened anyway.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.decide import decide
from agent.core.disruption.separation.reporting import separated_pods
from agent.core.forecast.cluster_after_plan import BlockedDeletions, simulate_plan
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DisruptNode, Launch, object_ref
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodeClaim, Placeholder
from agent.model.names import PodKey, PoolName
from agent.model.plan import Plan
from agent.model.reasons import BlockedNode, Reason, SchedulingFailure

CYCLE_DURATION: Final = timedelta(minutes=3)
"""The simulated length of a cycle. After it, its instances have joined and its pods have been rescheduled."""
HORIZON: Final = timedelta(days=7)
"""How far ahead the forecast goes. The schedules of most disruption budgets repeat every week."""
_MAX_DECISIONS: Final = 300
"""Ends the forecast of a cluster that never stops changing."""


class ForecastEvent(msgspec.Struct, frozen=True):
    """The predicted launch or removal of a node."""

    at: datetime
    action: Launch | DisruptNode
    claim: NodeClaim | None = None
    """For a removal, the NodeClaim as it was before."""
    price_nano_usd: int = 0
    """The node's price per hour."""
    placeholders: dict[PodKey, Placeholder] = {}
    """For a launch, the pods that exist only in its plan, to reserve capacity."""

    @property
    def match_key(self) -> tuple[str, ...]:
        """A key that is equal for equivalent events in two forecasts. It ignores the time and the node's name."""
        action = self.action
        if isinstance(action, Launch):
            return ("launch", action.draft.pool, action.instance_type, action.capacity_type, action.reason.code)
        labels = self.claim.meta.labels if self.claim is not None else {}
        instance_type = labels.get(names.INSTANCE_TYPE, "")
        capacity_type = labels.get(names.CAPACITY_TYPE, "")
        return ("disrupt", action.pool, instance_type, capacity_type, action.reason.code)


class Forecast(msgspec.Struct, frozen=True):
    """The predicted changes to a cluster whose workloads stay as they are."""

    events: tuple[ForecastEvent, ...]
    evicted_pods: frozenset[PodKey]
    """The pods that are evicted because their node is removed."""
    first_plan: Plan
    """The plan for the present cycle."""
    last_plan: Plan
    """The plan after which nothing more happens, or the last one computed."""
    price_nano_usd: int
    """The price per hour of all NodeClaims at the end."""
    instance_types: tuple[str, ...]
    """The instance type of each NodeClaim at the end, sorted."""
    has_settled: bool
    """False if ``_MAX_DECISIONS`` decisions did not reach the end. Reaching the horizon counts as settled."""
    blocked_deletions: tuple[BlockedNode, ...] = ()
    """The nodes that remain although their NodeClaim is deleted: for their data, or for pods with nowhere to go."""
    pods_on_blocked_nodes: frozenset[PodKey] = frozenset()
    """The pods on those nodes, which keep running there."""

    @property
    def blocked(self) -> tuple[BlockedNode, ...]:
        """The nodes whose disruption is still blocked at the end. Nodes not worth consolidating are left out."""
        not_worth_consolidating = set(self.last_plan.in_process_state.unconsolidatable)
        blocked_nodes = [node for node in self.last_plan.blocked if node not in not_worth_consolidating]
        return (*self.blocked_deletions, *blocked_nodes)

    @property
    def scheduling_failures(self) -> tuple[SchedulingFailure, ...]:
        """The scheduling failures of the pods that run nowhere at the end."""
        return tuple(
            failure for failure in self.last_plan.scheduling_failures if failure.pod not in self.pods_on_blocked_nodes
        )


def run_forecast(snapshot: Snapshot, *, horizon: timedelta = HORIZON) -> Forecast:
    """Simulate cycle after cycle, until the cluster stops changing by itself or ``horizon`` has passed."""
    end_time = snapshot.now + horizon
    events: list[ForecastEvent] = []
    evicted_pods: set[PodKey] = set()
    first_plan: Plan | None = None
    has_settled = False

    for _ in range(_MAX_DECISIONS):
        plan = decide(snapshot, tolerant=True)  # a part that raises is recorded in the plan, and skipped
        if first_plan is None:
            first_plan = plan
        new_events = _events_of(ClusterState.of(snapshot), plan)
        events += new_events
        evicted_pods |= _evicted_pods(snapshot, new_events)

        next_time = _next_decision_time(snapshot, plan, new_events)
        if next_time is None or next_time >= end_time:
            has_settled = True
            break
        snapshot = simulate_plan(snapshot, plan, next_time)

    assert first_plan is not None
    # If the cluster has settled, ``plan`` was made from ``snapshot``. Otherwise ``snapshot`` is the result of ``plan``.
    cluster = ClusterState.of(snapshot)
    blocked_by_node = {blocked.node: blocked for blocked in BlockedDeletions.after(cluster, plan).by_claim.values()}
    return Forecast(
        events=tuple(events),
        evicted_pods=frozenset(evicted_pods),
        first_plan=first_plan,
        last_plan=plan,
        price_nano_usd=sum(price_of(cluster, claim) for claim in snapshot.claims),
        instance_types=tuple(sorted(claim.meta.labels.get(names.INSTANCE_TYPE, "") for claim in snapshot.claims)),
        has_settled=has_settled,
        blocked_deletions=tuple(blocked_by_node.values()),
        pods_on_blocked_nodes=frozenset(pod.key for pod in cluster.bound_pods if pod.node_name in blocked_by_node),
    )


def _next_decision_time(snapshot: Snapshot, plan: Plan, events: Sequence[ForecastEvent]) -> datetime | None:
    """Return when the next decision may differ from this plan, or None if the cluster never changes by itself."""
    next_cycle = snapshot.now + CYCLE_DURATION
    if events or _has_pods_to_bind(snapshot, plan):
        return next_cycle
    # Nothing is in progress, so skip to when time alone changes the decision, such as a budget's schedule.
    return max(next_cycle, plan.next_at) if plan.next_at is not None else None


def _events_of(cluster: ClusterState, plan: Plan) -> list[ForecastEvent]:
    """Return the launches and removals of one cycle, including those of NodeClaims that were already deleted."""
    now = cluster.snapshot.now
    events: list[ForecastEvent] = []
    for action in (*_deleted_claim_disruptions(cluster, plan), *plan.actions):
        if isinstance(action, Launch):
            events.append(
                ForecastEvent(now, action, price_nano_usd=action.price_nano_usd, placeholders=plan.placeholders)
            )
        elif isinstance(action, DisruptNode):
            claim = next(claim for claim in cluster.snapshot.claims if claim.name == action.claim.name)
            events.append(ForecastEvent(now, action, claim, price_of(cluster, claim)))
    return events


def _deleted_claim_disruptions(cluster: ClusterState, plan: Plan) -> Iterator[DisruptNode]:
    """Yield a made-up disruption for each NodeClaim that is already being deleted, so that the forecast lists it."""
    blocked_claims = BlockedDeletions.after(cluster, plan).by_claim
    for claim in cluster.snapshot.claims:
        if claim.meta.deleted_at is not None and claim.name not in blocked_claims:
            reason = Reason("ClaimDeleted", f"NodeClaim {claim.name} is deleted")
            node = cluster.node_of(claim)
            node_ref = object_ref(node.meta) if node is not None else None
            yield DisruptNode(reason, object_ref(claim.meta), node_ref, claim.pool or PoolName(""))


def _evicted_pods(snapshot: Snapshot, events: Iterable[ForecastEvent]) -> set[PodKey]:
    """Return the pods on the nodes that these events remove, except DaemonSet pods and the like."""
    removed_nodes: set[str] = set()
    for event in events:
        if isinstance(event.action, DisruptNode) and event.action.node is not None:
            removed_nodes.add(event.action.node.name)
    return {pod.key for pod in snapshot.pods if pod.node_name in removed_nodes and not pod.is_tied_to_node}


def _has_pods_to_bind(snapshot: Snapshot, plan: Plan) -> bool:
    """Return whether the plan places a pod that is worth simulating another cycle for.

    Every placement on a node that does not exist yet counts. On an existing node, two kinds of pods do not count:
    placeholders, which only reserve capacity and are never bound, and replicas that only move away from their other
    replicas, each of which would take a cycle of its own.
    """
    if not plan.placements:
        return False
    separated_replicas = separated_pods(ClusterState.of(snapshot), plan.placements)
    ordinary_pods = {pod.key for pod in snapshot.pods} - {pod.key for pod in separated_replicas}
    return any(placement.pod in ordinary_pods or placement.node is None for placement in plan.placements)


class ForecastDifference(msgspec.Struct, frozen=True):
    """The effects of an edit, without everything that would happen anyway."""

    added: tuple[ForecastEvent, ...]
    """The events that happen only with the edit."""
    dropped: tuple[ForecastEvent, ...]
    """The events that happen only without the edit."""
    blocked: tuple[BlockedNode, ...]
    """The disruptions that are blocked only with the edit."""
    scheduling_failures: tuple[SchedulingFailure, ...]
    """The pods that end up unschedulable only with the edit."""

    @property
    def is_empty(self) -> bool:
        """Whether the edit changes nothing at all."""
        return not (self.added or self.dropped or self.blocked or self.scheduling_failures)


def compare_forecasts(before: Forecast, after: Forecast) -> ForecastDifference:
    """Compare the forecasts without an edit (``before``) and with it (``after``), and return what the edit changes."""
    blocked_anyway = {(blocked.node, blocked.reason) for blocked in before.blocked}
    unschedulable_anyway = {failure.pod for failure in before.scheduling_failures}
    return ForecastDifference(
        added=_unmatched_events(after.events, before.events),
        dropped=_unmatched_events(before.events, after.events),
        blocked=tuple(blocked for blocked in after.blocked if (blocked.node, blocked.reason) not in blocked_anyway),
        scheduling_failures=tuple(
            failure for failure in after.scheduling_failures if failure.pod not in unschedulable_anyway
        ),
    )


def _unmatched_events(
    events: Iterable[ForecastEvent], other_events: Iterable[ForecastEvent]
) -> tuple[ForecastEvent, ...]:
    """Return the events that have no equivalent in ``other_events``, each of which can match only once."""
    available_matches = Counter(event.match_key for event in other_events)
    unmatched: list[ForecastEvent] = []
    for event in events:
        if available_matches[event.match_key]:
            available_matches[event.match_key] -= 1
        else:
            unmatched.append(event)
    return tuple(unmatched)
