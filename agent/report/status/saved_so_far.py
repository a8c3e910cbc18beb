"""The sentences on what Joinery has saved, which `joinery cost`, `joinery status` and the page share."""

from collections.abc import Iterator

from agent.report.formatting.money_and_units import format_short_duration
from agent.report.status_document import HOURS_PER_MONTH, StatusDocument


def saved_so_far(fleet: StatusDocument) -> Iterator[str]:
    """Yield the average saving over the daemon's record, if that is known.

    The present rate follows if it differs, because the average takes weeks to show that a machine has gone.
    """
    if (saved := fleet.saved) is None:
        return
    average, fixed = _a_month(saved.per_hour), f"the fixed ones of {saved.fixed_at:%Y-%m-%d}"
    over = f"on average over {format_short_duration(saved.seconds)}"
    if average > 0:
        text = f"Saved so far: ${average:,} a month on machines, {over}, against {fixed}."
    else:
        text = f"Saved so far: nothing. The machines have cost {_compared(average)} {fixed}, {over}."
    now = _a_month(saved.fixed_per_hour - fleet.money.per_hour)
    if now != average and saved.fixed_unpriced_nodes == fleet.money.unpriced_nodes and not fleet.money.estimated_nodes:
        text += f" At this moment they cost {_compared(now)} those."
    yield text


def _a_month(per_hour: float) -> int:
    return round(per_hour * HOURS_PER_MONTH)


def _compared(less: int) -> str:
    return f"${abs(less):,} a month {'less' if less > 0 else 'more'} than" if less else "as much as"
