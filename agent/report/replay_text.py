"""Formats what a past period would have cost with edited manifests, as text and as JSON."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.core.forecast.replay import Replay
from agent.model.reasons import count, duration
from agent.model.times import rfc3339
from agent.report.json_text import API_VERSION, Json, dollars

_DAY: Final = timedelta(days=1)


def comparison_table(before: Replay, after: Replay, fixed_per_hour: Sequence[int]) -> str:
    """Return a table that compares two replays of the same period, followed by the difference in cost.

    Args:
        before: The replay with the current manifests.
        after: The replay with the edited manifests.
        fixed_per_hour: What the nodes that Joinery did not launch cost, in nano-dollars per hour. The first value
            is without the edits, the second with them.
    """
    days, fixed = (after.ended - after.began) / _DAY, _period_costs(after, fixed_per_hour)
    lines = [f"The pods of {days:.1f} days, from {_time(after.began)} to {_time(after.ended)}, played again:"]
    rows = [
        ("", "as it is", "with the edits"),
        ("nodes that Joinery launches", _usd(before.nano_usd), _usd(after.nano_usd)),
        ("fixed nodes", _usd(fixed[0]), _usd(fixed[1])),
        ("together", _usd(before.nano_usd + fixed[0]), _usd(after.nano_usd + fixed[1])),
        ("launched", count(before.bought, "node"), count(after.bought, "node")),
        ("moved", count(before.moved, "pod"), count(after.moved, "pod")),
        ("median wait of a pod for its node", duration(before.median_wait), duration(after.median_wait)),
        ("without a node in the end", count(before.unserved, "pod"), count(after.unserved, "pod")),
    ]
    widths = [max(len(row[column]) for row in rows) for column in range(3)]
    lines += [
        f"  {what.ljust(widths[0])}  {before_text.rjust(widths[1])}  {after_text.rjust(widths[2])}".rstrip()
        for what, before_text, after_text in rows
    ]
    saved = before.nano_usd + fixed[0] - after.nano_usd - fixed[1]
    if saved:
        change, monthly = "cheaper" if saved > 0 else "dearer", round(abs(saved) / days * 30)
        lines.append(f"The edits make it {_usd(abs(saved))} {change}, which is {_usd(monthly)} a month.")
    else:
        lines.append("The edits do not change what it costs.")
    return "\n".join(lines) + "\n"


def comparison_json(before: Replay, after: Replay, fixed_per_hour: Sequence[int]) -> Json:
    """Return JSON that compares two replays of the same period.

    ``before`` used the current manifests, and ``after`` the edited ones. ``fixed_per_hour`` is as for ``comparison_table``.
    """
    fixed = _period_costs(after, fixed_per_hour)
    return {
        "apiVersion": API_VERSION,
        "kind": "Replay",
        "from": rfc3339(after.began),
        "to": rfc3339(after.ended),
        "without": _replay_json(before, fixed[0]),
        "with": _replay_json(after, fixed[1]),
    }


def _period_costs(replay: Replay, per_hour: Sequence[int]) -> list[int]:
    """Return the total cost over the replay's period for each of the hourly prices."""
    return [round(price * ((replay.ended - replay.began) / timedelta(hours=1))) for price in per_hour]


def _replay_json(replay: Replay, fixed: int) -> Json:
    """Return one replay as JSON.

    ``fixed`` is the total cost, in nano-dollars, of the nodes that Joinery did not launch.
    """
    return {
        "cost": dollars(replay.nano_usd),
        "fixedCost": dollars(fixed),
        "launched": replay.bought,
        "podsMoved": replay.moved,
        "medianWaitSeconds": replay.median_wait,
        "podsWithoutNode": replay.unserved,
        "pricePerHour": [{"at": rfc3339(at), "price": dollars(price)} for at, price in replay.prices],
    }


def _usd(nano_usd: int) -> str:
    return f"${dollars(nano_usd):.2f}"


def _time(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M} UTC"
