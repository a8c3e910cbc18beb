"""Describes how much Joinery has saved, in the same words for `joinery cost`, `joinery status` and the status page.

The saving is measured against the fixed workers (nodes that Joinery did not launch) that the cluster had before Joinery
launched its first node.
"""

from collections.abc import Iterator

from agent.report.formatting.money_and_units import format_short_duration
from agent.report.status_document import HOURS_PER_MONTH, StatusDocument


def describe_savings_so_far(status: StatusDocument) -> Iterator[str]:
    """Yield one paragraph on the average saving over the daemon's cost history, or nothing if that is not known."""
    saved = status.saved
    if saved is None:
        return

    average_saving = _dollars_per_month(saved.per_hour)
    baseline = f"the fixed nodes of {saved.fixed_at:%Y-%m-%d}"
    period = f"on average over {format_short_duration(saved.seconds)}"
    if average_saving > 0:
        text = f"Saved so far: ${average_saving:,} a month on instances, {period}, compared with {baseline}."
    else:
        text = f"Saved so far: nothing. The instances have cost {_comparison(average_saving)} {baseline}, {period}."

    # The current saving is added because the average takes weeks to show that an instance has been terminated.
    current_saving = _dollars_per_month(saved.fixed_per_hour - status.money.per_hour)
    are_costs_comparable = (
        saved.fixed_unpriced_nodes == status.money.unpriced_nodes and not status.money.estimated_nodes
    )
    if current_saving != average_saving and are_costs_comparable:
        text += f" They now cost {_comparison(current_saving)} those."
    yield text


def _dollars_per_month(per_hour: float) -> int:
    return round(per_hour * HOURS_PER_MONTH)


def _comparison(monthly_saving: int) -> str:
    """Return a phrase such as "$120 a month less than". A negative saving gives "more than"."""
    if not monthly_saving:
        return "as much as"
    direction = "less" if monthly_saving > 0 else "more"
    return f"${abs(monthly_saving):,} a month {direction} than"
