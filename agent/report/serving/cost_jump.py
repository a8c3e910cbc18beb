"""Detects a sudden rise in what the cluster costs, and names the workload behind it.

An autoscaler launches whatever a mistaken deploy asks for. So the current hourly cost is compared with the cost an hour
ago and with the most expensive hour of the last eight days. For example, a cluster that usually costs $3/h is reported
once it costs more than $6/h.

A *cause* is what a node was launched for: a workload such as "Deployment shop/web", or spare capacity. The message
names a cause, or else a namespace, only if its new nodes explain most of the rise. All costs are in dollars per hour.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.model.inputs.snapshot import Snapshot
from agent.model.reasons import pluralize
from agent.report.formatting.causes import Cause, split_cause
from agent.report.formatting.money_and_units import cause_name, format_clock_time, usd
from agent.report.records.cause_grouping import grouped_by_namespace, largest_first
from agent.report.records.cost_causes import CostCauses, Shares
from agent.report.records.daily_costs import HOUR, TotalsByHour
from agent.report.records.history_record import HistoryLine
from agent.report.records.jsonl_file import MAX_LINE_GAP, compute_line_spans
from agent.report.status_document import FleetNode, Problem, StatusDocument

# A jump is more than this factor times the usual cost, and at least this many dollars per hour above it.
JUMP_FACTOR: Final = 2
MIN_RISE_PER_HOUR: Final = 2.0
USUAL_COST_PERIOD: Final = timedelta(days=8)
"""What the cluster has cost in this period counts as usual, so that office hours and batches are reported only once."""
SETTLING_TIME: Final = timedelta(minutes=1)
"""A new cost history is compared with its state after this time, as its first entries may lack nodes or prices."""
FIRST_ENTRY_DELAY: Final = timedelta(minutes=2)
"""A new daemon may launch nodes for this long before it writes the first entry of the cost history."""

type _SharesByClaim = Mapping[str, Shares]
"""What each node was launched for, by the name of its NodeClaim."""


class _EarlierCost(NamedTuple):
    """The cost from which the rise is measured."""

    per_hour: float
    at: datetime
    launches_since: datetime
    """Nodes that were created from this time on are part of the rise."""


def detect_cost_jump(
    snapshot: Snapshot,
    status: StatusDocument,
    entries: Sequence[HistoryLine],
    hours: TotalsByHour,
    read_causes: Callable[[], _SharesByClaim],
) -> Iterator[Problem]:
    """Yield one problem if the cluster's hourly cost has jumped far above its usual cost.

    Args:
        snapshot: The state of the cluster.
        status: The status document, which has the current cost.
        entries: The cost history of the last day, oldest first.
        hours: The totals of each hour of the last weeks.
        read_causes: Returns the recorded causes of the launched nodes. It is called only if there is a jump.
    """
    entries = _comparable_entries(entries, status)
    if not entries:
        return
    hour_ago = status.at - HOUR
    earlier = _earlier_cost(entries, hour_ago)
    if not _has_jumped(status, earlier, entries, hours):
        return

    current_cost = status.money.per_hour
    new_nodes = [node for node in status.nodes if _is_launched_since(node, earlier.launches_since)]
    new_node_prices = _prices_by_cause(new_nodes, snapshot, read_causes())
    rises = _rise_by_cause(new_node_prices, entries, earlier.launches_since)
    cause = _main_cause(rises, total_rise=current_cost - earlier.per_hour)

    is_about_an_hour_ago = hour_ago - MAX_LINE_GAP <= earlier.at <= hour_ago
    when = "an hour ago" if is_about_an_hour_ago else f"at {format_clock_time(earlier.at, status.at)} UTC"
    title = f"the cluster costs {usd(current_cost)}/h, up from {usd(earlier.per_hour)}/h {when}"
    if cause:
        title += f": {_describe_nodes_of(cause, new_node_prices)}"
    message = f"{title}; to see what was launched: `joinery history`; to stop launches: `joinery pause`"
    _, name_without_kind = split_cause(cause)
    yield Problem("Workload", name_without_kind, "CostJump", message, title=title, topic="cost")


def _comparable_entries(entries: Sequence[HistoryLine], status: StatusDocument) -> list[HistoryLine]:
    """Return the entries whose prices are at least as complete and exact as the current ones."""
    # A node whose price becomes known, as all do when the daemon gets its AWS permissions, costs no more than before.
    comparable = [entry for entry in entries if entry.is_known and entry.unpriced_nodes <= status.money.unpriced_nodes]
    if status.money.estimated_nodes:
        return comparable
    return [entry for entry in comparable if not entry.is_estimate]


def _earlier_cost(entries: Sequence[HistoryLine], hour_ago: datetime) -> _EarlierCost:
    """Return the cost an hour ago or, if the history is younger than that, at its beginning.

    For example, if a history began at 10:00 with $5/h, and $4/h of that was launched at 09:59, the result is $1/h.
    """
    first_at = entries[0].at
    reference_time = max(hour_ago, first_at + SETTLING_TIME)
    entry = next(entry for entry in reversed(entries) if entry.at <= reference_time)

    # What a new daemon launches at once is part of the rise, although its first entries already include it.
    is_young_history = reference_time > hour_ago
    initial_launches = _cost_of_initial_launches(entries, until=entry.at) if is_young_history else 0
    per_hour = max(0.0, entry.per_hour - initial_launches)
    if initial_launches:
        return _EarlierCost(per_hour, at=first_at, launches_since=first_at - FIRST_ENTRY_DELAY)
    return _EarlierCost(per_hour, at=entry.at, launches_since=entry.at)


def _cost_of_initial_launches(entries: Sequence[HistoryLine], until: datetime) -> float:
    """Return the cost of the nodes that were launched between the history's beginning and ``until``, and still ran."""
    daemon_started_at = entries[0].at - FIRST_ENTRY_DELAY
    cost_changes = []
    for entry in entries:
        if entry.at > until:
            continue
        for change in entry.changes:
            launched_at = change.launched_at or change.at  # only a removal has `launched_at`
            if launched_at >= daemon_started_at:
                cost_changes.append(change.price_per_hour if change.action == "bought" else -change.price_per_hour)
    return sum(cost_changes)


def _has_jumped(
    status: StatusDocument, earlier: _EarlierCost, entries: Sequence[HistoryLine], hours: TotalsByHour
) -> bool:
    """Return whether the cost is far above the usual cost, and is not just a short burst like earlier ones."""
    hour_ago = status.at - HOUR
    # Only hours that had ended an hour ago count as usual. Otherwise a jump would soon hide itself.
    past_hours = [hour for start, hour in hours.items() if status.at - USUAL_COST_PERIOD <= start <= hour_ago - HOUR]
    # An hour that was recorded only in part counts at its rate.
    past_rates = [hour.cost * 3600 / hour.seconds for hour in past_hours]
    usual_cost = max([earlier.per_hour, *past_rates])
    current_cost = status.money.per_hour
    if not _is_far_above(current_cost, usual_cost):
        return False

    past_peak = max((hour.peak_per_hour for hour in past_hours), default=0)
    if _is_far_above(current_cost, past_peak):
        return True

    # Other days had short bursts like this one. It counts only once it has made the whole last hour that expensive.
    last_hour_cost = sum(
        entry.per_hour * ((end - start) / HOUR)
        for start, end, entry in compute_line_spans(entries, hour_ago, status.at)
    )
    return _is_far_above(last_hour_cost, usual_cost)


def _is_far_above(cost: float, usual_cost: float) -> bool:
    return cost > JUMP_FACTOR * usual_cost and cost - usual_cost >= MIN_RISE_PER_HOUR


def _is_launched_since(node: FleetNode, since: datetime) -> bool:
    if not node.node_claim or node.phase == "Launching":
        return False  # not launched by Joinery, or has no instance yet
    return node.created_at is None or node.created_at >= since


def _prices_by_cause(
    nodes: Iterable[FleetNode], snapshot: Snapshot, recorded_causes: _SharesByClaim
) -> list[dict[Cause, float]]:
    """Return each node's hourly price, split among the causes that it was launched for."""
    current_causes = CostCauses(snapshot)
    claims = {str(claim.name): claim for claim in snapshot.claims}
    prices: list[dict[Cause, float]] = []
    for node in nodes:
        # The record still knows a workload that has ended since the launch.
        shares = recorded_causes.get(node.node_claim) or current_causes.launch_shares_of(claims[node.node_claim])
        prices.append({cause: share * (node.price_per_hour or 0) for cause, share in shares.items()})
    return prices


def _rise_by_cause(
    new_node_prices: Iterable[Mapping[Cause, float]], entries: Iterable[HistoryLine], since: datetime
) -> dict[Cause, float]:
    """Return how many dollars per hour each cause has added since a time."""
    rises: defaultdict[Cause, float] = defaultdict(float)
    for prices in new_node_prices:
        for cause, price in prices.items():
            rises[cause] += price

    # Subtract the older nodes that were removed meanwhile, so that a mere replacement adds nothing.
    for entry in entries:
        for change in entry.changes:
            removes_older_node = change.launched_at is not None and change.launched_at < since <= change.at
            if removes_older_node:
                for cause, share in change.launched_for.items():
                    rises[cause] -= share * change.price_per_hour
    return rises


def _main_cause(rises: Mapping[Cause, float], total_rise: float) -> str:
    """Return the cause, or else the namespace, that explains more than half of the rise; "" if none does."""
    for candidates in (rises, grouped_by_namespace(rises)):
        for cause in largest_first(candidates):
            if candidates[cause] > total_rise / 2:
                return cause
    return ""


def _describe_nodes_of(cause: Cause, new_node_prices: Iterable[Mapping[Cause, float]]) -> str:
    """Return a phrase with the hourly price and the number of the new nodes of a cause or a namespace."""
    prices: list[float] = []
    for prices_of_node in new_node_prices:
        # For a namespace, ``cause`` is the name of its group, such as ``Others ci/*``.
        if price := grouped_by_namespace(prices_of_node, named={cause}).get(cause):
            prices.append(price)
    return f"{usd(sum(prices))}/h on {pluralize(len(prices), 'node')} launched for {cause_name(cause)}"
