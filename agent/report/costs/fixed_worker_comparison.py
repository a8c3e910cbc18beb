"""Sets what fixed nodes cost against the nodes that would replace them."""

from collections import Counter
from collections.abc import Iterable, Sequence

from agent.model.actions import Launch
from agent.model.plan import Snapshot
from agent.report import status_document as f
from agent.report.formatting.json_output import dollars
from agent.report.formatting.money_and_units import usd
from agent.report.records.dry_run_totals import fixed_nodes


def fixed_prices(snapshot: Snapshot, fleet: f.Fleet) -> dict[str, int]:
    """Return each fixed node's price in the cluster's bill, in nano-dollars per hour; 0 if it is not known."""
    fixed = {node.name for node in fixed_nodes(snapshot)}
    return {n.name: round((n.price_per_hour or 0) * 1e9) for n in fleet.nodes if n.name in fixed and not n.node_pool}


def comparison(fleet: f.Fleet, nodes: Sequence[str], launches: Sequence[Launch]) -> list[str]:
    """Return lines that set what these fixed nodes cost against the launches that replace them."""
    old = [node for node in fleet.nodes if node.name in nodes]
    unpriced = [node.name for node in old if node.price_per_hour is None]
    before, after = sum(node.price_per_hour or 0 for node in old), dollars(sum(x.price_nano_usd for x in launches))
    new = counted_launches(launches)
    lines = [f"  instead  {rate(after)}  {new or 'no new node'}"]
    if unpriced:
        return [f"  now      not known, since no price was found for {', '.join(unpriced)}", *lines]
    lines.insert(0, f"  now      {rate(before)}  {_counted(node.instance_type for node in old)}")
    lines.append(f"  {'saving ' if before >= after else 'more   '}  {rate(abs(before - after))}")
    if fleet.money.prices_of:
        lines.append(f"  These are prices of {fleet.money.prices_of}; those of your region are not known.")
    return lines


def rate(per_hour: float) -> str:
    """Format an hourly price with what it makes in a month."""
    return f"{usd(per_hour)}/h  {usd(per_hour * f.HOURS_PER_MONTH)}/month"


def counted_launches(launches: Iterable[Launch]) -> str:
    """Return how many launches there are of each type: ``2 t3.small, 1 t3.large spot``."""
    return _counted(f"{x.instance_type}{' spot' * (x.capacity_type == 'spot')}" for x in launches)


def _counted(types: Iterable[str]) -> str:
    return ", ".join(f"{number} {name}" for name, number in sorted(Counter(types).items()))
