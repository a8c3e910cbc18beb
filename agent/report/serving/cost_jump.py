"""Detects a sudden rise in what the cluster costs, and names the workload behind it."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.model.plan import Snapshot
from agent.model.reasons import pluralize
from agent.report.formatting.money_and_units import cause_name, format_clock_time, usd
from agent.report.records.cause_grouping import grouped_by_namespace, largest_first
from agent.report.records.cost_causes import CostCauses
from agent.report.records.daily_costs import HOUR, TotalsByHour
from agent.report.records.history_record import HistoryLine
from agent.report.records.jsonl_file import MAX_LINE_GAP, compute_line_spans
from agent.report.status_document import FleetNode, Problem, StatusDocument

FACTOR: Final = 2
LEAST_RISE: Final = 2.0
"""A jump is more than ``FACTOR`` times the usual cost, and at least this many dollars per hour above it."""
USUAL_WITHIN: Final = timedelta(days=8)
"""What the cluster has cost in this period counts as usual, so that office hours and batches are reported only once."""
SETTLING: Final = timedelta(minutes=1)
"""A new record is compared with its state after this time, because its first entries may lack nodes or prices."""
FIRST_LINE_WITHIN: Final = timedelta(minutes=2)
"""A new daemon may buy nodes for this long before it writes its first entry."""

type BoughtFor = Mapping[str, Mapping[str, float]]


def cost_jump(
    snapshot: Snapshot,
    fleet: StatusDocument,
    entries: Sequence[HistoryLine],
    hours: TotalsByHour,
    bought_for: Callable[[], BoughtFor],
) -> Iterator[Problem]:
    """Yield one ``Problem`` if the cluster's hourly cost has jumped far above its usual cost.

    The usual cost is the higher of two figures: the cost an hour ago, and the dearest hour of the last eight days. A
    peak like an earlier, shorter one counts only once it has made the whole last hour that dear. The message names a
    workload, or else a namespace, only if the nodes that were launched for it explain most of the rise.
    """
    # A node that gets its price, as all do when the daemon gets its rights, has not become dearer.
    entries = [entry for entry in entries if entry.is_known and entry.unpriced_nodes <= fleet.money.unpriced_nodes]
    if not fleet.money.estimated_nodes:
        entries = [entry for entry in entries if not entry.is_estimate]
    if not entries:
        return
    since = fleet.at - HOUR
    settled = max(since, entries[0].at + SETTLING)
    earlier = next(entry for entry in reversed(entries) if entry.at <= settled)
    at_first = _bought_at_first(entries, earlier.at) if settled > since else 0
    before, then = max(0.0, earlier.per_hour - at_first), entries[0].at if at_first else earlier.at
    past = [hour for begin, hour in hours.items() if fleet.at - USUAL_WITHIN <= begin <= since - HOUR]
    usual = max((before, *(hour.cost * 3600 / hour.seconds for hour in past)))
    now, peak = fleet.money.per_hour, max((hour.peak_per_hour for hour in past), default=0)
    last_hour = sum(
        entry.per_hour * ((end - begin) / HOUR) for begin, end, entry in compute_line_spans(entries, since, fleet.at)
    )
    if not (_is_far_above(now, usual) and (_is_far_above(now, peak) or _is_far_above(last_hour, usual))):
        return
    when = "an hour ago" if since - MAX_LINE_GAP <= then <= since else f"at {format_clock_time(then, fleet.at)} UTC"
    first = then - FIRST_LINE_WITHIN if at_first else then
    bought = [n for n in fleet.nodes if n.node_claim and n.phase != "Launching" and (n.created_at or first) >= first]
    new_nodes = _prices_by_cause(bought, snapshot, bought_for())
    cause = _main_cause(_rise_by_cause(new_nodes, entries, first), now - before)
    blame = f": {_describe_nodes_of(cause, new_nodes)}" if cause else ""
    title = f"the cluster costs {usd(now)}/h, up from {usd(before)}/h {when}{blame}"
    message = f"{title}; to see what was bought: `joinery history`; to stop buying: `joinery pause`"
    yield Problem("Workload", cause.partition(" ")[2], "CostJump", message, title=title, topic="cost")


def _is_far_above(per_hour: float, usual: float) -> bool:
    return per_hour > FACTOR * usual and per_hour - usual >= LEAST_RISE


def _bought_at_first(entries: Sequence[HistoryLine], until: datetime) -> float:
    """Return the hourly price of the nodes that the record's first daemon had bought at ``until``, and still had."""
    changes = (change for entry in entries if entry.at <= until for change in entry.changes)
    began = entries[0].at - FIRST_LINE_WITHIN
    return sum(
        change.price_per_hour if change.action == "bought" else -change.price_per_hour
        for change in changes
        if (change.bought_at or change.at) >= began
    )


def _prices_by_cause(nodes: Iterable[FleetNode], snapshot: Snapshot, recorded: BoughtFor) -> list[dict[str, float]]:
    """Return each node's hourly price, split among the causes that it was launched for."""
    causes = CostCauses(snapshot)
    claims = {str(claim.name): claim for claim in snapshot.claims}
    prices: list[dict[str, float]] = []
    for node in nodes:
        shares = recorded.get(node.node_claim) or causes.bought_for(claims[node.node_claim])
        prices.append({cause: share * (node.price_per_hour or 0) for cause, share in shares.items()})
    return prices


def _rise_by_cause(
    new_nodes: Iterable[Mapping[str, float]], entries: Iterable[HistoryLine], since: datetime
) -> dict[str, float]:
    """Return how many dollars per hour each cause has added since a time."""
    rises: defaultdict[str, float] = defaultdict(float)
    for prices in new_nodes:
        for cause, price in prices.items():
            rises[cause] += price
    # A node that only replaces an older one adds nothing.
    for entry in entries:
        for change in entry.changes:
            if change.bought_at is not None and change.bought_at < since <= change.at:
                for cause, share in change.bought_for.items():
                    rises[cause] -= share * change.price_per_hour
    return rises


def _main_cause(rises: Mapping[str, float], total_rise: float) -> str:
    """Return the cause, or else the namespace, that explains more than half of the rise; "" if none does."""
    for candidates in (rises, grouped_by_namespace(rises)):
        for cause in largest_first(candidates):
            if candidates[cause] > total_rise / 2:
                return cause
    return ""


def _describe_nodes_of(cause: str, new_nodes: Iterable[Mapping[str, float]]) -> str:
    """Return a phrase with the hourly price and the number of the new nodes of a cause or a namespace."""
    prices: list[float] = []
    for prices_of_node in new_nodes:
        if price := grouped_by_namespace(prices_of_node, named={cause}).get(cause):
            prices.append(price)
    return f"{usd(sum(prices))}/h on {pluralize(len(prices), 'node')} bought for {cause_name(cause)}"
