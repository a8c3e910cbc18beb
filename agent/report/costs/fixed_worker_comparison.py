"""Compares the price of fixed nodes, which Joinery did not launch, with that of the nodes that would replace them.

`joinery cost` and `joinery replace` show the comparison as three lines: the price now, the price instead, and the
difference. Only the instances count, without disks and public addresses.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.report import status_document
from agent.report.formatting.json_output import nano_usd_to_dollars
from agent.report.formatting.money_and_units import usd
from agent.report.records.dry_run_totals import fixed_nodes


def fixed_prices(snapshot: Snapshot, fleet: status_document.StatusDocument) -> dict[str, int]:
    """Return each fixed node's price in nano-dollars per hour, by name. It is 0 if it is not known."""
    fixed_names = {node.name for node in fixed_nodes(snapshot)}
    nodes = (node for node in fleet.nodes if node.name in fixed_names and not node.node_pool)
    return {node.name: round((node.price_per_hour or 0) * 1e9) for node in nodes}


def format_comparison(
    fleet: status_document.StatusDocument, nodes: Sequence[str], launches: Sequence[Launch]
) -> list[str]:
    """Return indented lines that compare the price of these fixed nodes with that of the launches that replace them."""
    new_price = nano_usd_to_dollars(sum(launch.price_nano_usd for launch in launches))
    new_types = summarize_launches(launches) or "no new node"
    new_line = f"  instead  {format_rate(new_price)}  {new_types}"

    old_nodes = [node for node in fleet.nodes if node.name in nodes]
    unpriced = [node.name for node in old_nodes if node.price_per_hour is None]
    if unpriced:
        # No difference is shown, because the new nodes would wrongly seem more expensive.
        return [f"  now      not known, since no price was found for {', '.join(unpriced)}", new_line]

    old_price = sum(node.price_per_hour or 0 for node in old_nodes)
    old_types = _count_types(node.instance_type for node in old_nodes)
    label = "saving " if old_price >= new_price else "more   "
    lines = [
        f"  now      {format_rate(old_price)}  {old_types}",
        new_line,
        f"  {label}  {format_rate(abs(old_price - new_price))}",
    ]
    if fleet.money.prices_of:
        lines.append(f"  These are prices of {fleet.money.prices_of}; your region's prices are unknown.")
    return lines


def format_rate(per_hour: float) -> str:
    """Format a price in dollars per hour, followed by the price per month."""
    return f"{usd(per_hour)}/h  {usd(per_hour * status_document.HOURS_PER_MONTH)}/month"


def summarize_launches(launches: Iterable[Launch]) -> str:
    """Return how many launches there are of each type, such as ``1 t3.large spot, 2 t3.small``, or "" if none."""
    types = []
    for launch in launches:
        suffix = " spot" if launch.capacity_type == "spot" else ""
        types.append(f"{launch.instance_type}{suffix}")
    return _count_types(types)


def _count_types(types: Iterable[str]) -> str:
    return ", ".join(f"{number} {name}" for name, number in sorted(Counter(types).items()))
